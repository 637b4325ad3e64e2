/* Keeps the sleeps on the monotonic clock away from libfaketime, before which it must be preloaded.
 *
 * libfaketime 0.9.10 shifts their deadlines even with FAKETIME_DONT_FAKE_MONOTONIC. Every call of
 * Python's time.sleep then fails with EINVAL.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *rest) {
    if (clock != CLOCK_MONOTONIC) {
        __typeof__(clock_nanosleep) *faked = dlsym(RTLD_NEXT, "clock_nanosleep");
        return faked(clock, flags, time, rest);
    }
    long status = syscall(SYS_clock_nanosleep, clock, flags, time, rest);
    return status == 0 ? 0 : errno;
}
