//! Decides in which queue a request waits for the memory to read it.
//!
//! Writes hold their memory until the disk has answered, so a probe must not queue behind them. If a request
//! would have to wait, its first byte is therefore read ahead. GET and HEAD requests use [`Usage::Head`], and
//! the others wait for [`Usage::Request`] with the rest of their input in the kernel.

use std::cell::RefCell;
use std::future::poll_fn;
use std::task::Poll;

use super::io::HyperIo;
use crate::budget::{Budget, Usage};
use crate::socket::{READ_AHEAD_BYTES_MAX, Stream};

/// What reading ahead adds to a TLS stream. rustls grows its buffer by 4 KiB, and holds the plaintext of this
/// read and of the handshake's last one.
const TLS_READ_AHEAD_BYTES: usize = (4 << 10) + 2 * READ_AHEAD_BYTES_MAX;

/// Waits until there is room for the request that has arrived. Returns the usage to charge it to, which the
/// caller must do before it yields.
pub(super) async fn admit<S: Stream>(
    budget: &Budget,
    io: &RefCell<HyperIo<S>>,
    buffer_bytes: usize,
) -> Usage {
    if !budget.would_wait(Usage::Request) {
        return Usage::Request;
    }
    let first_byte = poll_fn(|cx| Poll::Ready(io.borrow_mut().read_ahead(cx))).await;
    let _held = budget.charge(Usage::Buffer, buffer_bytes.min(TLS_READ_AHEAD_BYTES));
    let usage = if matches!(first_byte, Some(b'G' | b'H')) { Usage::Head } else { Usage::Request };
    budget.acquire(usage, 0).await;
    usage
}
