// An LD_PRELOAD shim for running the server under valgrind. Valgrind holds its global lock while
// `io_uring_enter` waits, which blocks all other threads. This shim uses that call only to submit, and waits
// with `poll` on the ring, which valgrind knows is a blocking call.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <poll.h>
#include <stdarg.h>
#include <sys/syscall.h>

#define GETEVENTS 1L
#define NO_IOWAIT (1L << 7)
#define WAIT_MS 1000

long syscall(long number, ...) {
    static long (*real)(long, ...);
    if (!real) real = dlsym(RTLD_NEXT, "syscall");
    va_list list;
    va_start(list, number);
    long a[6];
    for (int at = 0; at < 6; at++) a[at] = va_arg(list, long);
    va_end(list);
    // The arguments are the ring's fd, to_submit, min_complete and flags.
    if (number == SYS_io_uring_enter && (a[3] & NO_IOWAIT)) {
        // Without this flag, the server does not defer completions, which would not end a `poll`.
        errno = EINVAL;
        return -1;
    }
    if (number != SYS_io_uring_enter || a[2] == 0) return real(number, a[0], a[1], a[2], a[3], a[4], a[5]);
    long submitted = a[1] > 0 ? real(number, a[0], a[1], 0L, a[3] & ~GETEVENTS, 0L, 0L) : 0;
    if (submitted < 0) return submitted;
    struct pollfd ring = { .fd = (int)a[0], .events = POLLIN };
    if (poll(&ring, 1, WAIT_MS) < 0 && errno != EINTR) return -1;
    return submitted;
}
