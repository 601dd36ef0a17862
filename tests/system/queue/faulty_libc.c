/* Faults for all processes of one machine, by LD_PRELOAD. The test switches them in the file SWITCHES (see machines.py).
 *
 * Only clock_gettime is stepped. bash takes $EPOCHREALTIME from gettimeofday, so the records of commands stay true.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

static volatile struct {
    int64_t clock_step, store_fails, store_errors, no_sockets;
} *switches;
static int (*true_clock)(clockid_t, struct timespec *);
/* As on NFS, a descriptor that has failed once stays useless until it is closed. */
static char is_broken[1024];

__attribute__((constructor)) static void begin(void) {
    true_clock = dlsym(RTLD_NEXT, "clock_gettime");
    int file = open(SWITCHES, O_RDWR);
    if (file >= 0) {
        switches = mmap(NULL, sizeof *switches, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
        close(file);
    }
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    if (!true_clock) begin();
    int code = true_clock(clock, now);
    if (switches && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += switches->clock_step;
    return code;
}

/* A Python that was built for an old libc waits for a lock until a time of the wall clock. The kernel's is not stepped. */
int sem_timedwait(sem_t *semaphore, const struct timespec *until) {
    struct timespec true_until = {until->tv_sec - (switches ? switches->clock_step : 0), until->tv_nsec};
    return sem_clockwait(semaphore, CLOCK_REALTIME, &true_until);
}

static int is_store(int file) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/shoal/jobs/") && strstr(path, "/jobs.sqlite");
}

/* The first two pages stay readable. SQLite then opens the store, and calls the next error a corrupt file. */
static int fails(int file, off_t at) {
    if (!switches || file < 0 || file >= (int)sizeof is_broken) return 0;
    if (switches->store_fails && at >= 8192 && is_store(file)) is_broken[file] = 1;
    if (!is_broken[file]) return 0;
    switches->store_errors++;
    errno = EIO;
    return 1;
}

ssize_t pread(int file, void *to, size_t size, off_t at) {
    return fails(file, at) ? -1 : syscall(SYS_pread64, file, to, size, at);
}

ssize_t pwrite(int file, const void *from, size_t size, off_t at) {
    return fails(file, at) ? -1 : syscall(SYS_pwrite64, file, from, size, at);
}

ssize_t pread64(int file, void *to, size_t size, off64_t at) { return pread(file, to, size, at); }

ssize_t pwrite64(int file, const void *from, size_t size, off64_t at) { return pwrite(file, from, size, at); }

int close(int file) {
    if (file >= 0 && file < (int)sizeof is_broken) is_broken[file] = 0;
    return syscall(SYS_close, file);
}

/* The home holds no socket, as on sshfs. /tmp still does. */
int bind(int socket, const struct sockaddr_un *address, unsigned length) {
    if (switches && switches->no_sockets && address->sun_family == 1 /* AF_UNIX */) {
        char path[sizeof address->sun_path + 1] = "";
        memcpy(path, address->sun_path, length - sizeof address->sun_family);
        if (strstr(path, "/queue.sock") && !strstr(path, "/shoal-queue-")) {
            errno = EPERM;
            return -1;
        }
    }
    return syscall(SYS_bind, socket, address, length);
}
