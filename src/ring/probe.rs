//! Checks at startup that the kernel offers what a ring needs.

use std::io;

use io_uring::{IoUring, Probe, opcode};

use crate::AlignedBuffer;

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
    // Declared first, so that it outlives the ring.
    let mut memory = AlignedBuffer::with_capacity(locked_bytes);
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
    // The kernel releases the locked memory of a buffer at once, but that of a closed ring much later.
    let buffer = libc::iovec { iov_base: memory.as_mut_ptr().cast(), iov_len: locked_bytes };
    // SAFETY: the buffer is valid, and no operation uses it.
    match unsafe { ring.submitter().register_buffers(&[buffer]) } {
        Ok(()) => ring.submitter().unregister_buffers().map_err(Unavailable::Probe),
        Err(error) if error.raw_os_error() == Some(libc::ENOMEM) => Err(Unavailable::Setup(error)),
        Err(_) => Ok(()),
    }
}
