//! Operations on a connected socket that never wait, and so are the same for both backends.

use std::io;
use std::net::Ipv4Addr;

use socket2::{Socket, TcpKeepalive};

use crate::limits::{KEEPALIVE_INTERVAL, UNSENT_BYTES_MAX};
use crate::socket::Peer;

/// Sets the options of an accepted socket and returns its peer.
pub(super) fn prepare_accepted(socket: &Socket, is_unix: bool) -> io::Result<Peer> {
    if is_unix {
        return Ok(Peer::Unix);
    }
    socket.set_tcp_nodelay(true)?;
    // A connection that was reset has no peer address any more, but its data can still be read.
    let address = socket.peer_addr().ok().and_then(|address| address.as_socket());
    Ok(Peer::Tcp(address.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into())))
}

/// Makes the kernel detect a peer that has vanished. Accepted sockets inherit this from their listener.
pub(super) fn enable_keepalive(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL),
    )
}

pub(super) fn limit_unsent_bytes(socket: &Socket) {
    // A failure only increases the latency of urgent messages.
    let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
}

pub(super) fn is_broken(socket: &Socket) -> bool {
    let sent = socket.send_with_flags(&[], libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
    sent.is_err_and(|error| !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted))
}
