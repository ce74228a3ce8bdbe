// Preloaded into a server, adds the seconds in the file $CLOCK_OFFSET_FILE to its system clock.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

static int (*original)(clockid_t, struct timespec *);
static int file;

__attribute__((constructor)) static void initialize(void) {
    original = dlsym(RTLD_NEXT, "clock_gettime");
    file = open(getenv("CLOCK_OFFSET_FILE"), O_RDONLY | O_CLOEXEC);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int status = original(clock, time);
    int64_t seconds;
    if (!status && clock == CLOCK_REALTIME && pread(file, &seconds, sizeof seconds, 0) == sizeof seconds) {
        time->tv_sec += seconds;
    }
    return status;
}
