/* Preloaded into llama-server, this gives a tiny model the pace of a large one, without the CPU time. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <unistd.h>

enum { LOAD_SECONDS = 3, TOKEN_MICROSECONDS = 100000 };

void llama_backend_init(void) {
    void (*real)(void) = dlsym(RTLD_NEXT, __func__);
    sleep(LOAD_SECONDS);
    real();
}

int ggml_backend_sched_graph_compute_async(void *scheduler, void *graph) {
    int (*real)(void *, void *) = dlsym(RTLD_NEXT, __func__);
    usleep(TOKEN_MICROSECONDS);
    return real(scheduler, graph);
}
