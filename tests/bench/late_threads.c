/* A preloaded library that acts as a busy machine: each thread begins late, and the process ends late. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

#define DELAY_MICROSECONDS 150000

struct start {
    void *(*run)(void *);
    void *argument;
};

static void *begin_late(void *given) {
    struct start start = *(struct start *)given;
    free(given);
    usleep(rand() % DELAY_MICROSECONDS);
    return start.run(start.argument);
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*run)(void *), void *argument) {
    __typeof__(&pthread_create) create = dlsym(RTLD_NEXT, "pthread_create");
    struct start *start = malloc(sizeof *start);
    *start = (struct start){run, argument};
    return create(thread, attributes, begin_late, start);
}

__attribute__((constructor)) static void seed(void) { srand(getpid()); }

/* Lets the late threads begin after Python has freed their state. */
__attribute__((destructor)) static void end_late(void) { usleep(DELAY_MICROSECONDS); }
