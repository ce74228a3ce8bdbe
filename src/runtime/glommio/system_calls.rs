//! Replaces the system call wrappers of the liburing that glommio bundles.
//!
//! Linux counts a thread that sleeps in `io_uring_enter` as waiting for I/O, so an idle server would show as
//! 100% iowait. glommio has no option for how it sleeps.
//!
//! Invariant: this module defines all four functions of liburing's `syscall.c`, with the same signatures. The
//! linker then has no reason to load that file from the static library. Each function has the safety
//! requirements of its system call, and on failure returns -1 and sets `errno`.

use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};
use std::time::Duration;

use tidemark_engine::disk::uring::is_writing;

/// `IORING_ENTER_NO_IOWAIT`. Before Linux 6.15, it is rejected with `EINVAL`.
const NO_IOWAIT: c_uint = 1 << 7;

/// The size of the kernel's signal set.
const SIGNAL_SET_BYTES: c_int = 8;

/// The kernel releases the locked memory of a closed ring some tens of milliseconds later.
const SETUP_RETRIES: u32 = 10;
const SETUP_RETRY_INTERVAL: Duration = Duration::from_millis(20);

thread_local! {
    static IS_NO_IOWAIT_REJECTED: Cell<bool> = const { Cell::new(false) };
}

fn failed_with(result: c_int, errno: c_int) -> bool {
    result < 0 && std::io::Error::last_os_error().raw_os_error() == Some(errno)
}

/// Submits operations and waits for completions. The wait counts as iowait only during a disk write.
#[unsafe(no_mangle)]
unsafe extern "C" fn __sys_io_uring_enter2(
    ring: c_int,
    to_submit: c_uint,
    min_complete: c_uint,
    flags: c_uint,
    argument: *mut c_void,
    size: c_int,
) -> c_int {
    // SAFETY: these are the caller's arguments, and the added flag does not change their meaning.
    let enter = |flags: c_uint| unsafe {
        let (submit, complete) = (to_submit as usize, min_complete as usize);
        libc::syscall(libc::SYS_io_uring_enter, ring, submit, complete, flags, argument, size as usize)
            as c_int
    };
    let only_sleeps = min_complete > 0 && to_submit == 0 && argument.is_null();
    if !only_sleeps || is_writing() {
        return enter(flags);
    }
    if !IS_NO_IOWAIT_REJECTED.get() {
        let result = enter(flags | NO_IOWAIT);
        if !failed_with(result, libc::EINVAL) {
            return result;
        }
        IS_NO_IOWAIT_REJECTED.set(true);
    }
    // A ring is readable once it has a completion, so the call that follows does not sleep.
    let mut readable = libc::pollfd { fd: ring, events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer refers to one valid `pollfd`.
    let result = unsafe { libc::poll(&mut readable, 1, -1) };
    if failed_with(result, libc::EINTR) { result } else { enter(flags) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn __sys_io_uring_enter(
    ring: c_int,
    to_submit: c_uint,
    min_complete: c_uint,
    flags: c_uint,
    signals: *mut c_void,
) -> c_int {
    // SAFETY: these are the caller's arguments.
    unsafe { __sys_io_uring_enter2(ring, to_submit, min_complete, flags, signals, SIGNAL_SET_BYTES) }
}

/// Creates a ring, which happens only at startup. Retries briefly if locked memory is exhausted: the ring of
/// the startup check may still hold the last of it, and glommio panics if it cannot create its first ring.
#[unsafe(no_mangle)]
unsafe extern "C" fn __sys_io_uring_setup(entries: c_uint, parameters: *mut c_void) -> c_int {
    // SAFETY: these are the caller's arguments.
    let setup = || unsafe { libc::syscall(libc::SYS_io_uring_setup, entries, parameters) as c_int };
    for _ in 0..SETUP_RETRIES {
        let result = setup();
        if !failed_with(result, libc::ENOMEM) {
            return result;
        }
        std::thread::sleep(SETUP_RETRY_INTERVAL);
    }
    setup()
}

#[unsafe(no_mangle)]
unsafe extern "C" fn __sys_io_uring_register(
    ring: c_int,
    opcode: c_uint,
    arguments: *const c_void,
    count: c_uint,
) -> c_int {
    // SAFETY: these are the caller's arguments.
    unsafe { libc::syscall(libc::SYS_io_uring_register, ring, opcode, arguments, count) as c_int }
}
