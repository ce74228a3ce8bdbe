//! Checks at startup that the kernel offers what a ring needs.

use std::io;

use io_uring::{IoUring, Probe, opcode};

const REQUIRED_OPERATIONS: [(u8, &str); 6] = [
    (opcode::Read::CODE, "read"),
    (opcode::Write::CODE, "write"),
    (opcode::Fsync::CODE, "fsync"),
    (opcode::PollAdd::CODE, "poll"),
    (opcode::Timeout::CODE, "timeout"),
    (opcode::AsyncCancel::CODE, "cancel"),
];

/// Why a process cannot use io_uring.
#[derive(Debug)]
pub enum Unavailable {
    /// Creating a ring failed. `ENOMEM` means that the user's locked memory is exhausted.
    Setup(io::Error),
    Probe(io::Error),
    Submit(io::Error),
    Operation(&'static str),
    /// The kernel is older than Linux 5.11.
    TooOld,
}

/// Checks that the process can use io_uring, and can lock another `locked_bytes` right after this call.
pub fn probe(locked_bytes: usize) -> Result<(), Unavailable> {
    let ring = IoUring::new(8).map_err(Unavailable::Setup)?;
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe).map_err(Unavailable::Probe)?;
    if let Some((_, name)) = REQUIRED_OPERATIONS.iter().find(|(code, _)| !probe.is_supported(*code)) {
        return Err(Unavailable::Operation(name));
    }
    // Linux 5.11 added this feature. Earlier kernels list the operations, but are not supported.
    if !ring.params().is_feature_ext_arg() {
        return Err(Unavailable::TooOld);
    }
    ring.submit().map_err(Unavailable::Submit)?;
    check_locked_memory(&ring, locked_bytes).map_err(Unavailable::Setup)
}

/// Briefly registers a buffer. The kernel releases its locked memory at once, but that of a closed ring much
/// later.
fn check_locked_memory(ring: &IoUring, bytes: usize) -> io::Result<()> {
    let (access, kind) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // The allocator's memory may lie in a huge page, all of which would count as locked.
    // SAFETY: this creates a new mapping.
    let memory = unsafe { libc::mmap(std::ptr::null_mut(), bytes, access, kind, -1, 0) };
    if memory == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the buffer is valid, and no operation uses it.
    let registered =
        unsafe { ring.submitter().register_buffers(&[libc::iovec { iov_base: memory, iov_len: bytes }]) };
    let _ = ring.submitter().unregister_buffers();
    // SAFETY: nothing refers to the mapping any more.
    unsafe { libc::munmap(memory, bytes) };
    registered.or_else(|error| if error.raw_os_error() == Some(libc::ENOMEM) { Err(error) } else { Ok(()) })
}
