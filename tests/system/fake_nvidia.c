/* Stands in for libnvidia-ml.so.1, libcuda.so.1 and libamdhip64.so, with the structures and codes of their headers.
 *
 * The machine is in the file $FAKE_NVIDIA, which `fake_nvidia.py` writes: one `OWNER.KEY VALUE` a line. The owner is
 * 0 for the driver, the number of a card plus 1, or 100 times that plus the place of a slice. It is also the handle.
 */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef uintptr_t Gpu;
typedef unsigned long long Bytes;
enum { UNINITIALIZED = 1, INVALID = 2, UNSUPPORTED = 3, FORBIDDEN = 4, NOT_FOUND = 6, TOO_SMALL = 7, MISMATCH = 18 };

static const char *_Atomic machine = "";
static _Atomic int sessions;

/* Old texts are never freed, because other threads may still read them. */
static void load(void) {
    char text[1 << 16];
    FILE *file = fopen(getenv("FAKE_NVIDIA"), "r");
    text[fread(text, 1, sizeof text - 1, file)] = 0;
    fclose(file);
    if (strcmp(text, machine)) machine = strdup(text);
}

static const char *value(Gpu owner, const char *key) {
    char start[96];
    int length = sprintf(start, "\n%d.%s ", (int)owner, key);
    const char *line = strstr(machine, start);
    return line ? line + length : NULL;
}

static long number(Gpu owner, const char *key) { return value(owner, key) ? atol(value(owner, key)) : 0; }

static int text(Gpu owner, const char *key, char *to, unsigned size) {
    const char *from = value(owner, key);
    return from ? (snprintf(to, size, "%.*s", (int)strcspn(from, "\n"), from), 0) : UNSUPPORTED;
}

static int known(Gpu owner, const char *key, unsigned *to) {
    return value(owner, key) ? (*to = number(owner, key), 0) : UNSUPPORTED;
}

/* The driver's key with the name of a function is its error code, or -1 while it hangs. */
static int trouble(Gpu gpu, const char *function) {
    while (number(0, function) < 0) usleep(20000), load();
    return !sessions ? UNINITIALIZED : number(0, function) ? number(0, function) : number(gpu, "error");
}
#define CHECK(gpu) do { int code = trouble(gpu, __func__); if (code) return code; } while (0)

int nvmlInitWithFlags(unsigned flags) {
    load();
    if (!sessions && number(0, "open_ms")) usleep(1000 * number(0, "open_ms")), load();
    if (number(0, "error")) return number(0, "error");
    if (number(0, "kernel") != VERSION) return MISMATCH;
    return sessions++, 0;
}

int nvmlShutdown(void) { return sessions ? (sessions--, 0) : UNINITIALIZED; }
const char *nvmlErrorString(int code) { return "an error of the fake driver"; }
int nvmlSystemGetDriverVersion(char *to, unsigned size) { return snprintf(to, size, "%d.124.06", VERSION), 0; }
int nvmlSystemGetCudaDriverVersion_v2(int *to) { return *to = 12080, 0; }
int nvmlDeviceGetCount_v2(unsigned *to) { CHECK(0); return known(0, "count", to); }
int nvmlDeviceGetHandleByIndex_v2(unsigned at, Gpu *to) { CHECK(at + 1); return *to = at + 1, 0; }
int nvmlDeviceGetName(Gpu gpu, char *to, unsigned size) { CHECK(gpu); return text(gpu, "name", to, size); }
int nvmlDeviceGetUUID(Gpu gpu, char *to, unsigned size) { CHECK(gpu); return text(gpu, "uuid", to, size); }
int nvmlDeviceGetBrand(Gpu gpu, unsigned *to) { CHECK(gpu); return known(gpu, "brand", to); }
int nvmlDeviceGetCudaComputeCapability(Gpu gpu, int *major, int *minor) {
    CHECK(gpu);
    return *major = value(gpu, "fabric") ? 9 : 8, *minor = 0;
}
int nvmlDeviceGetMaxMigDeviceCount(Gpu gpu, unsigned *to) { CHECK(gpu); return *to = 7, 0; }
int nvmlDeviceGetGpuInstanceId(Gpu gpu, unsigned *to) { CHECK(gpu); return known(gpu, "instance", to); }
int nvmlDeviceGetUtilizationRates(Gpu gpu, unsigned *to) { CHECK(gpu); return known(gpu, "utilisation", to); }
int nvmlDeviceGetComputeMode(Gpu gpu, unsigned *to) { CHECK(gpu); return *to = number(gpu, "mode"), 0; }
int nvmlDeviceGetDisplayActive(Gpu gpu, unsigned *to) { CHECK(gpu); return known(gpu, "display", to); }
int nvmlDeviceGetRetiredPagesPendingStatus(Gpu gpu, unsigned *to) { CHECK(gpu); return known(gpu, "retiring", to); }

int nvmlDeviceGetMigMode(Gpu gpu, unsigned *now, unsigned *next) {
    CHECK(gpu);
    return *now = *next = number(gpu, "mig"), 0;
}

int nvmlDeviceGetMigDeviceHandleByIndex(Gpu gpu, unsigned at, Gpu *to) {
    CHECK(gpu);
    return at < number(gpu, "slices") ? (*to = 100 * gpu + at, 0) : NOT_FOUND;
}

typedef struct { char legacy[16]; unsigned numbers[5]; char bus_id[32]; } PciInfo;
int nvmlDeviceGetPciInfo_v3(Gpu gpu, PciInfo *to) { CHECK(gpu); return text(gpu, "address", to->bus_id, 32); }

typedef struct { unsigned version; Bytes total, reserved, free, used; } Memory;
int nvmlDeviceGetMemoryInfo_v2(Gpu gpu, Memory *to) {
    CHECK(gpu);
    if (to->version != (2 << 24 | sizeof *to)) return 25;
    if (number(gpu, "mig")) return FORBIDDEN;
    to->total = number(gpu, "mb") << 20, to->reserved = number(gpu, "reserved") << 20;
    to->used = number(gpu, "used") << 20, to->free = to->total - to->reserved - to->used;
    return 0;
}

typedef struct { unsigned pid; Bytes used; unsigned instances[2]; } Process;
static int processes(Gpu gpu, const char *key, unsigned *count, Process *to) {
    char list[1024] = "", *rest = list;
    unsigned room = *count;
    text(gpu, key, list, sizeof list);
    for (*count = 0; *rest; ++*count) {
        long pid = strtol(rest, &rest, 10), mb = strtol(rest, &rest, 10);
        if (*count < room) to[*count] = (Process){pid, mb < 0 ? ~0ULL : (Bytes)mb << 20};
    }
    return *count > room ? TOO_SMALL : 0;
}

int nvmlDeviceGetComputeRunningProcesses_v3(Gpu gpu, unsigned *count, Process *to) {
    CHECK(gpu);
    return processes(gpu, "processes", count, to);
}

int nvmlDeviceGetComputeRunningProcesses_v2(Gpu gpu, unsigned *count, Process *to) {
    return number(0, "is_old") ? processes(gpu, "processes", count, to) : 13;
}

int nvmlDeviceGetGraphicsRunningProcesses_v3(Gpu gpu, unsigned *count, Process *to) {
    CHECK(gpu);
    return processes(gpu, "drawing", count, to);
}

/* The first call asks for the size. A process without load is left out. */
typedef struct { unsigned pid; Bytes time; unsigned sm, others[3]; } Load;
int nvmlDeviceGetProcessUtilization(Gpu gpu, Load *to, unsigned *count, Bytes since) {
    char list[1024] = "", *rest = list;
    CHECK(gpu);
    if (!to) return *count = 100, TOO_SMALL;
    text(gpu, "loads", list, sizeof list);
    for (*count = 0; *rest; ++*count) {
        long pid = strtol(rest, &rest, 10), percent = strtol(rest, &rest, 10);
        to[*count] = (Load){pid, since + 1, percent};
    }
    return *count ? 0 : NOT_FOUND;
}

typedef struct { unsigned char cluster[16]; int status; unsigned clique; unsigned char state; } Fabric;
static int fabric(Gpu gpu, Fabric *to) { return to->status = number(gpu, "fabric_status"), to->state = number(gpu, "fabric"), 0; }
int nvmlDeviceGetGpuFabricInfo(Gpu gpu, Fabric *to) { CHECK(gpu); return fabric(gpu, to); }
int nvmlDeviceGetGpuFabricInfoV(Gpu gpu, unsigned *to) { CHECK(gpu); return *to == 0x02000024 ? fabric(gpu, (Fabric *)(to + 1)) : 25; }

typedef struct { unsigned id, scope; long long time, latency; int type, code; Bytes value; } Field;
int nvmlDeviceGetFieldValues(Gpu gpu, int count, Field *to) {
    CHECK(gpu);
    for (; count--; to++) to->type = 1, to->value = number(gpu, "recovery"), to->code = to->id == 230 ? 0 : UNSUPPORTED;
    return 0;
}

int nvmlDeviceGetRemappedRows(Gpu gpu, unsigned *corrected, unsigned *uncorrected, unsigned *pending, unsigned *failed) {
    CHECK(gpu);
    return *pending = number(gpu, "remap_pending"), *failed = number(gpu, "remap_failed"), 0;
}

/* Every card has corrected errors, and uncorrected ones from before its last reset. */
int nvmlDeviceGetTotalEccErrors(Gpu gpu, int is_uncorrected, int is_aggregate, Bytes *to) {
    CHECK(gpu);
    return *to = is_uncorrected && !is_aggregate ? number(gpu, "ecc_errors") : 5, 0;
}

static Gpu far_end(Gpu gpu, unsigned link) {
    char key[16];
    sprintf(key, "link%u", link);
    return number(gpu, key);
}

int nvmlDeviceGetNvLinkState(Gpu gpu, unsigned link, unsigned *to) {
    CHECK(gpu);
    return far_end(gpu, link) ? (*to = 1, 0) : far_end(gpu, 0) ? INVALID : UNSUPPORTED;
}

int nvmlDeviceGetNvLinkRemotePciInfo_v2(Gpu gpu, unsigned link, PciInfo *to) {
    CHECK(gpu);
    return text(far_end(gpu, link), "address", to->bus_id, 32);
}

int nvmlDeviceGetP2PStatus(Gpu gpu, Gpu other, int kind, unsigned *to) {
    CHECK(gpu);
    return *to = kind != 2 || (number(gpu, "nvswitch") && number(other, "nvswitch")) ? 0 : 5, 0;
}

int nvmlDeviceGetTopologyCommonAncestor(Gpu gpu, Gpu other, unsigned *to) {
    CHECK(gpu);
    return *to = number(gpu, "switch") && number(gpu, "switch") == number(other, "switch") ? 10 : 50, 0;
}

/* CUDA and HIP. Numbers count in the order of the bus only if that is asked for, and else from the last card. */
static Gpu visible[64];
static int visible_count;

static int select_by(const char *variable, const char *order) {
    char list[1024];
    load();
    snprintf(list, sizeof list, "%s", number(0, "ignores_variables") ? "0,1" : getenv(variable));
    for (char *entry = strtok(list, ","); entry; entry = strtok(NULL, ","))
        for (Gpu gpu = 1; gpu <= number(0, "count"); gpu++) {
            int place = order && !strcmp(order, "PCI_BUS_ID") ? number(gpu, "place") : number(0, "count") - gpu;
            if (*entry == 'G' ? !strncmp(entry, value(gpu, "uuid"), strlen(entry)) : atoi(entry) == place)
                visible[visible_count++] = gpu;
        }
    return visible_count ? 0 : 100;
}

int cuInit(unsigned flags) { return select_by("CUDA_VISIBLE_DEVICES", getenv("CUDA_DEVICE_ORDER")); }
int cuGetErrorName(int code, const char **to) { return *to = "CUDA_ERROR_DEVICE_UNAVAILABLE", code != 46; }
int cuDeviceGetCount(int *to) { return *to = visible_count, 0; }
int cuDeviceGet(int *to, int ordinal) { return *to = ordinal, 0; }
int cuDeviceGetPCIBusId(char *to, int size, int device) { return text(visible[device], "bus_id", to, size); }

int cuDevicePrimaryCtxRetain(void **to, int device) {
    if (number(visible[device], "context_error") < 0) _exit(139);
    return number(visible[device], "context_error");
}

int cuDeviceGetUuid_v2(unsigned char *to, int device) {
    const char *digits = value(visible[device], "uuid") + 4;
    for (int at = 0; at < 16; at++, digits += 2) digits += *digits == '-', sscanf(digits, "%2hhx", to + at);
    return 0;
}

int hipInit(unsigned flags) { return puts("a warning"), select_by("ROCR_VISIBLE_DEVICES", "PCI_BUS_ID"); }
int hipGetDeviceCount(int *to) { return cuDeviceGetCount(to); }
int hipDeviceGet(int *to, int ordinal) { return cuDeviceGet(to, ordinal); }
int hipDeviceGetPCIBusId(char *to, int size, int device) { return cuDeviceGetPCIBusId(to, size, device); }
int hipDevicePrimaryCtxRetain(void **to, int device) { return cuDevicePrimaryCtxRetain(to, device); }
int hipDeviceGetUuid(char *to, int device) { return memcpy(to, value(visible[device], "uuid") + 4, 16), 0; }
