/* Injects machine faults into one process: a wall clock that jumps, and a disk that is slow or fails. Loaded with LD_PRELOAD.
 * UPSET_FILE names a file of four 64-bit numbers that may change at any time: the wall clock offset in nanoseconds, the delay
 * of each sync in microseconds, whether syncs fail, and the nanoseconds that the monotonic clock has missed in a suspension. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const int64_t calm[4];
static const volatile int64_t *upset = calm;

__attribute__((constructor)) static void attach(void) {
    const char *path = getenv("UPSET_FILE");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0)
        return;
    void *page = mmap(NULL, sizeof calm, PROT_READ, MAP_SHARED, file, 0);
    if (page != MAP_FAILED)
        upset = page;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC)) {
        int64_t ns = time->tv_sec * INT64_C(1000000000) + time->tv_nsec + (clock == CLOCK_REALTIME ? upset[0] : -upset[3]);
        time->tv_sec = ns / 1000000000;
        time->tv_nsec = ns % 1000000000;
    }
    return result;
}

static int sync_by(long call, int file) {
    if (upset[1] > 0)
        usleep(upset[1]);
    if (upset[2]) {
        errno = EIO;
        return -1;
    }
    return syscall(call, file);
}

int fsync(int file) {
    return sync_by(SYS_fsync, file);
}

int fdatasync(int file) {
    return sync_by(SYS_fdatasync, file);
}
