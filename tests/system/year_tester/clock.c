// Preloaded into a server, adds the nanoseconds in $CLOCK_OFFSET_FILE to its system and monotonic clocks.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>

#define SECOND_NS 1000000000LL
// A waiting thread notices within this time that the clock has passed its deadline.
#define WAIT_MAX_NS (SECOND_NS / 20)

static int (*real_clock)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);
static const volatile int64_t *offset_ns;

__attribute__((constructor)) static void initialize(void) {
    real_clock = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    int file = open(getenv("CLOCK_OFFSET_FILE"), O_RDONLY | O_CLOEXEC);
    offset_ns = mmap(NULL, sizeof *offset_ns, PROT_READ, MAP_SHARED, file, 0);
    if (offset_ns == MAP_FAILED) abort();
}

static int64_t to_ns(const struct timespec *time) { return time->tv_sec * SECOND_NS + time->tv_nsec; }

static struct timespec from_ns(int64_t ns) { return (struct timespec){ns / SECOND_NS, ns % SECOND_NS}; }

int clock_gettime(clockid_t clock, struct timespec *time) {
    int status = real_clock(clock, time);
    if (!status && (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC)) {
        *time = from_ns(to_ns(time) + *offset_ns);
    }
    return status;
}

// Rust's timed waits give the kernel an absolute deadline, which must be in real time.
long syscall(long number, long a, long b, long c, long d, long e, long f) {
    struct timespec time;
    if (number == SYS_futex && (b & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && d) {
        real_clock(CLOCK_MONOTONIC, &time);
        int64_t wait_ns = to_ns((struct timespec *)d) - *offset_ns - to_ns(&time);
        time = from_ns(to_ns(&time) + (wait_ns < 0 ? 0 : wait_ns < WAIT_MAX_NS ? wait_ns : WAIT_MAX_NS));
        d = (long)&time;
    }
    return real_syscall(number, a, b, c, d, e, f);
}
