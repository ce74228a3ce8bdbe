//! Batched reception of UDP datagrams.
//!
//! One `recvmmsg` call returns a batch of datagrams with their senders. It also reports how many the kernel
//! dropped because the receive buffer was full (`SO_RXQ_OVFL`), which senders cannot detect.

use std::io;
use std::mem::size_of;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd};

use socket2::{SockAddr, SockAddrStorage};

use super::Peer;

/// Maximum datagrams per batch.
pub(crate) const DATAGRAMS_MAX: usize = 32;
/// The maximum UDP datagram size, so that none is truncated.
pub(crate) const DATAGRAM_BYTES_MAX: usize = 64 << 10;
/// Size of the buffer for one control message and its header, in `u64` words for alignment.
const CONTROL_WORDS: usize = 8;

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
        let slots = self.bytes.chunks_exact(DATAGRAM_BYTES_MAX);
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
            .chunks_exact_mut(DATAGRAM_BYTES_MAX)
            .map(|bytes| libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() })
            .collect();
        let mut controls = [[0u64; CONTROL_WORDS]; DATAGRAMS_MAX];
        let mut addresses: [SockAddrStorage; DATAGRAMS_MAX] =
            std::array::from_fn(|_| SockAddrStorage::zeroed());
        let mut messages: Vec<libc::mmsghdr> = vectors
            .iter_mut()
            .zip(&mut controls)
            .zip(&mut addresses)
            .map(|((vector, control), address)| {
                // SAFETY: a header of zeros is a valid value of this plain C struct.
                let mut message: libc::mmsghdr = unsafe { std::mem::zeroed() };
                message.msg_hdr.msg_namelen = address.size_of();
                message.msg_hdr.msg_name = std::ptr::from_mut(address).cast();
                message.msg_hdr.msg_iov = vector;
                message.msg_hdr.msg_iovlen = 1;
                message.msg_hdr.msg_control = control.as_mut_ptr().cast();
                message.msg_hdr.msg_controllen = size_of::<[u64; CONTROL_WORDS]>() as _;
                message
            })
            .collect();
        // SAFETY: each header points to one iovec over 64 KiB of `bytes`, one control buffer and one address
        // buffer, with their correct lengths. All of them outlive the call, and nothing else accesses them
        // during it.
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
            if let Some(dropped) = overflow_count(&message.msg_hdr) {
                self.dropped = dropped;
            }
        }
        Ok(count as usize)
    }
}

/// Makes the kernel attach its drop count to each datagram. Emulators such as qemu-user lack the option, and
/// the count then stays at zero.
pub(crate) fn enable_drop_counting(socket: BorrowedFd<'_>) -> io::Result<()> {
    let on: libc::c_int = 1;
    // SAFETY: the option takes an int, and gets a pointer to one and its size.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RXQ_OVFL,
            (&raw const on).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    let error = (result != 0).then(io::Error::last_os_error);
    error.filter(|error| error.raw_os_error() != Some(libc::ENOPROTOOPT)).map_or(Ok(()), Err)
}

/// Returns the kernel's drop count (`SO_RXQ_OVFL`) if it is attached to this datagram.
fn overflow_count(header: &libc::msghdr) -> Option<u32> {
    // SAFETY: the kernel set the control buffer and its length, and the macros stay within it. An
    // `SO_RXQ_OVFL` message holds a `u32`, which is read unaligned.
    unsafe {
        let mut control = libc::CMSG_FIRSTHDR(header);
        while let Some(message) = control.as_ref() {
            if message.cmsg_level == libc::SOL_SOCKET && message.cmsg_type == libc::SO_RXQ_OVFL {
                return Some(libc::CMSG_DATA(control).cast::<u32>().read_unaligned());
            }
            control = libc::CMSG_NXTHDR(header, control);
        }
    }
    None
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
    fn kernel_drops_are_counted() {
        let (sender, receiver) = pair();
        enable_drop_counting(receiver.as_fd()).expect("failed to enable drop counting");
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
        // The count comes with a datagram that was queued after the drops.
        sender.send(b"last").expect("failed to send a datagram");
        datagrams.receive(receiver.as_fd()).expect("failed to receive datagrams");
        assert!(received < sent, "the kernel dropped no datagrams");
        assert_eq!(datagrams.dropped(), sent - received);
    }
}
