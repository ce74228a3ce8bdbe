//! Batched reception of UDP datagrams.
//!
//! One `recvmmsg` call returns a batch of datagrams with their senders. Each batch also has the number that
//! the kernel has dropped because the receive buffer was full, which senders cannot detect.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd};

use socket2::{SockAddr, SockAddrStorage};

use super::Peer;

/// Maximum datagrams per batch.
pub(crate) const DATAGRAMS_MAX: usize = 32;
/// The maximum UDP datagram size, so that none is truncated.
pub(crate) const DATAGRAM_BYTES_MAX: usize = 64 << 10;

/// A reusable buffer that holds the most recent batch of datagrams.
pub struct Datagrams {
    bytes: Vec<u8>,
    /// The length and sender of each datagram.
    entries: Vec<(usize, Peer)>,
    dropped: u32,
}

impl Default for Datagrams {
    fn default() -> Self {
        Self {
            bytes: vec![0; DATAGRAMS_MAX * DATAGRAM_BYTES_MAX],
            entries: Vec::with_capacity(DATAGRAMS_MAX),
            dropped: 0,
        }
    }
}

impl Datagrams {
    /// Returns the datagrams and their senders in order of arrival.
    pub fn iter(&self) -> impl Iterator<Item = (Peer, &[u8])> {
        let slots = self.bytes.as_chunks::<DATAGRAM_BYTES_MAX>().0.iter();
        slots.zip(&self.entries).map(|(bytes, &(length, from))| (from, &bytes[..length]))
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the kernel's last reported count of drops on this socket. The count wraps around.
    pub fn dropped(&self) -> u32 {
        self.dropped
    }

    /// Receives a batch of queued datagrams without waiting.
    pub(crate) fn receive(&mut self, socket: BorrowedFd<'_>) -> io::Result<usize> {
        self.entries.clear();
        let mut vectors: Vec<libc::iovec> = self
            .bytes
            .as_chunks_mut::<DATAGRAM_BYTES_MAX>()
            .0
            .iter_mut()
            .map(|bytes| libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() })
            .collect();
        let mut addresses: [SockAddrStorage; DATAGRAMS_MAX] =
            std::array::from_fn(|_| SockAddrStorage::zeroed());
        let mut messages: Vec<libc::mmsghdr> = vectors
            .iter_mut()
            .zip(&mut addresses)
            .map(|(vector, address)| {
                // SAFETY: a header of zeros is a valid value of this plain C struct.
                let mut message: libc::mmsghdr = unsafe { std::mem::zeroed() };
                message.msg_hdr.msg_namelen = address.size_of();
                message.msg_hdr.msg_name = std::ptr::from_mut(address).cast();
                message.msg_hdr.msg_iov = vector;
                message.msg_hdr.msg_iovlen = 1;
                message
            })
            .collect();
        // SAFETY: each header points to one iovec over 64 KiB of `bytes` and one address buffer, with their
        // correct lengths. All of them outlive the call, and nothing else accesses them during it.
        let count = unsafe {
            libc::recvmmsg(
                socket.as_raw_fd(),
                messages.as_mut_ptr(),
                messages.len() as libc::c_uint,
                libc::MSG_DONTWAIT as _,
                std::ptr::null_mut(),
            )
        };
        if count < 0 {
            return Err(io::Error::last_os_error());
        }
        for (message, address) in messages[..count as usize].iter().zip(addresses) {
            // SAFETY: the kernel wrote an address of this length, within the buffer's size.
            let address = unsafe { SockAddr::new(address, message.msg_hdr.msg_namelen) };
            let from = address.as_socket().map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |address| address.ip());
            self.entries.push(((message.msg_len as usize).min(DATAGRAM_BYTES_MAX), Peer::Udp(from)));
        }
        self.dropped = drop_count(socket);
        Ok(count as usize)
    }
}

/// Returns the socket's count of drops, or 0 under emulators such as qemu-user, which lack the option.
/// `SO_RXQ_OVFL` would save this call, but reports the end of a burst only with the next datagram.
fn drop_count(socket: BorrowedFd<'_>) -> u32 {
    const DROPS: usize = libc::SK_MEMINFO_DROPS as usize;
    let mut values = [0_u32; DROPS + 1];
    let mut length = size_of_val(&values) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `values`.
    unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            values.as_mut_ptr().cast(),
            &raw mut length,
        );
    }
    values[DROPS]
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::os::fd::AsFd;

    use super::*;

    fn pair() -> (UdpSocket, UdpSocket) {
        let receiver = UdpSocket::bind("127.0.0.1:0").expect("failed to bind the receiver");
        let sender = UdpSocket::bind("127.0.0.1:0").expect("failed to bind the sender");
        sender
            .connect(receiver.local_addr().expect("failed to get the local address"))
            .expect("failed to connect");
        (sender, receiver)
    }

    #[test]
    fn queued_datagrams_arrive_intact_in_one_batch() {
        let (sender, receiver) = pair();
        for number in 0..5usize {
            sender.send(&vec![number as u8; number * 1_000]).expect("failed to send a datagram");
        }
        let mut datagrams = Datagrams::default();
        assert_eq!(datagrams.receive(receiver.as_fd()).expect("failed to receive datagrams"), 5);
        for (number, (from, datagram)) in datagrams.iter().enumerate() {
            assert_eq!(datagram, vec![number as u8; number * 1_000]);
            assert_eq!(from.to_string(), "127.0.0.1");
        }
        let error = datagrams.receive(receiver.as_fd()).expect_err("received an unexpected datagram");
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        assert!(datagrams.is_empty());
    }

    #[test]
    fn kernel_drops_are_counted_without_a_later_datagram() {
        let (sender, receiver) = pair();
        let mut sent = 0u32;
        for _ in 0..5_000 {
            sender.send(&[0; 1_000]).expect("failed to send a datagram");
            sent += 1;
        }
        let mut datagrams = Datagrams::default();
        let mut received = 0;
        while let Ok(count) = datagrams.receive(receiver.as_fd()) {
            received += count as u32;
        }
        assert!(received < sent, "the kernel dropped no datagrams");
        assert_eq!(datagrams.dropped(), sent - received);
    }
}
