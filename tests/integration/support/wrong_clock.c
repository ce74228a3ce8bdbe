// An LD_PRELOAD shim that adds OFFSET_DAYS to the wall clock.

#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) {
        time->tv_sec += OFFSET_DAYS * 86400L;
    }
    return result;
}
