// For valgrind, loaded before the server: it holds its lock while `io_uring_enter` waits, so that no other thread runs again.
// Here that call only hands over what is to be done; the wait is a `poll` of the ring, which valgrind knows to block.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <poll.h>
#include <stdarg.h>
#include <sys/syscall.h>

#define GETEVENTS 1L
#define WAIT_MS 1000

long syscall(long number, ...) {
    static long (*real)(long, ...);
    if (!real) real = dlsym(RTLD_NEXT, "syscall");
    va_list list;
    va_start(list, number);
    long a[6];
    for (int at = 0; at < 6; at++) a[at] = va_arg(list, long);
    va_end(list);
    // a: the ring, how many to hand over, how many to wait for, flags.
    if (number != SYS_io_uring_enter || a[2] == 0) return real(number, a[0], a[1], a[2], a[3], a[4], a[5]);
    long handed_over = a[1] > 0 ? real(number, a[0], a[1], 0L, a[3] & ~GETEVENTS, 0L, 0L) : 0;
    if (handed_over < 0) return handed_over;
    struct pollfd ring = { .fd = (int)a[0], .events = POLLIN };
    if (poll(&ring, 1, WAIT_MS) < 0 && errno != EINTR) return -1;
    return handed_over;
}
