/* Simulates a host with a slow disk and a wrong clock. Loaded before the C library with LD_PRELOAD.
 *
 * The environment variable ODD_MACHINE names a file with four 64-bit numbers:
 * - additional duration of each sync, in milliseconds
 * - offset of the wall clock, in seconds
 * - number of calls that these settings have affected, counted by this library
 * - offset by which the monotonic clock is behind, in milliseconds, to simulate a suspended host */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

struct machine {
    _Atomic int64_t sync_ms, ahead_s, felt, suspended_ms;
};

static struct machine *machine;
static int (*real_fsync)(int);
static int (*real_fdatasync)(int);
static int (*real_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void begin(void) {
    real_fsync = dlsym(RTLD_NEXT, "fsync");
    real_fdatasync = dlsym(RTLD_NEXT, "fdatasync");
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    int file = open(getenv("ODD_MACHINE"), O_RDWR);
    void *mapped = mmap(NULL, sizeof *machine, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (file < 0 || mapped == MAP_FAILED || !real_fsync || !real_fdatasync || !real_clock_gettime)
        abort();
    machine = mapped;
}

static void drag(void) {
    int64_t ms = machine->sync_ms;
    if (ms == 0)
        return;
    machine->felt++;
    struct timespec pause = {ms / 1000, ms % 1000 * 1000000};
    nanosleep(&pause, NULL);
}

int fsync(int file) {
    drag();
    return real_fsync(file);
}

int fdatasync(int file) {
    drag();
    return real_fdatasync(file);
}

int clock_gettime(clockid_t id, struct timespec *now) {
    if (!machine) {
        if (!real_clock_gettime)
            real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
        return real_clock_gettime(id, now);
    }
    int result = real_clock_gettime(id, now);
    int64_t ahead = machine->ahead_s;
    if (result == 0 && id == CLOCK_REALTIME && ahead != 0) {
        machine->felt++;
        now->tv_sec += ahead;
    }
    int64_t suspended = machine->suspended_ms;
    if (result == 0 && id == CLOCK_MONOTONIC && suspended != 0) {
        int64_t ns = now->tv_sec * 1000000000 + now->tv_nsec - suspended * 1000000;
        now->tv_sec = ns / 1000000000;
        now->tv_nsec = ns % 1000000000;
    }
    return result;
}
