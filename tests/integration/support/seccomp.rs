//! Makes system calls fail, as container runtimes and old kernels do.

use std::io;
use std::mem::offset_of;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, seccomp_data};

/// A seccomp program.
pub struct Filter(Vec<libc::sock_filter>);

impl Filter {
    /// Fails all three io_uring calls.
    pub fn io_uring(errno: i32) -> Self {
        Self::new(
            errno,
            &[
                (BPF_JMP | BPF_JGE, libc::SYS_io_uring_setup as u32, 0, 2),
                (BPF_JMP | BPF_JGT, libc::SYS_io_uring_register as u32, 1, 0),
            ],
        )
    }

    /// Fails `call` if the argument with this index has one of `bits` set.
    pub fn argument(call: libc::c_long, index: usize, bits: u32, errno: i32) -> Self {
        Self::new(
            errno,
            &[(BPF_JMP | BPF_JEQ, call as u32, 0, 3), load_argument(index), (BPF_JMP | BPF_JSET, bits, 0, 1)],
        )
    }

    /// `checks` start with the call's number loaded. They fall through to fail it, or jump one instruction
    /// further to allow it.
    fn new(errno: i32, checks: &[(u32, u32, u8, u8)]) -> Self {
        let load = (BPF_LD | BPF_ABS, offset_of!(seccomp_data, nr) as u32, 0, 0);
        let fail = (BPF_RET, libc::SECCOMP_RET_ERRNO | errno as u32, 0, 0);
        let program = [&[load], checks, &[fail, (BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0)]].concat();
        let encode = |(code, k, jt, jf)| libc::sock_filter { code: code as u16, jt, jf, k };
        Self(program.into_iter().map(encode).collect())
    }

    pub fn apply_to(self, command: &mut Command) {
        // SAFETY: `install` only makes system calls, which is safe between fork and exec.
        unsafe { command.pre_exec(move || self.install()) };
    }

    /// Applies the filter to all threads of this process and to its future children.
    fn install(&self) -> io::Result<()> {
        let program = libc::sock_fprog { len: self.0.len() as u16, filter: self.0.as_ptr().cast_mut() };
        let (mode, flags) = (libc::SECCOMP_SET_MODE_FILTER, libc::SECCOMP_FILTER_FLAG_TSYNC);
        // SAFETY: the program outlives the call, and the kernel only reads it.
        let is_installed = unsafe {
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1usize, 0usize, 0usize, 0usize) == 0
                && libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) == 0
        };
        if is_installed { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

fn load_argument(index: usize) -> (u32, u32, u8, u8) {
    (BPF_LD | BPF_ABS, (offset_of!(seccomp_data, args) + 8 * index) as u32, 0, 0)
}

/// Applies `TIDEMARK_TEST_IO` before a node starts. `epoll` denies io_uring to every process from now on,
/// including the servers that tools start. `mixed` denies it at every second start of a node.
pub fn apply_test_mode(command: &mut Command) {
    static INSTALL: Once = Once::new();
    static IS_NEXT_DENIED: AtomicBool = AtomicBool::new(true);
    let filter = Filter::io_uring(libc::EPERM);
    match std::env::var("TIDEMARK_TEST_IO").as_deref() {
        Ok("epoll") => INSTALL.call_once(|| filter.install().expect("failed to install the seccomp filter")),
        Ok("mixed") if IS_NEXT_DENIED.fetch_not(Ordering::Relaxed) => filter.apply_to(command),
        Ok("mixed") | Err(_) => {}
        Ok(other) => panic!("TIDEMARK_TEST_IO must be epoll or mixed, not {other}"),
    }
}
