//! Allocates ports for test servers.
//!
//! A port chosen by the kernel can be reused by an outgoing connection before the server binds it, so these
//! ports are below the ephemeral range. Each test process reserves blocks of ports until it exits, which lets
//! several run concurrently.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::{Mutex, PoisonError};

/// The first port to allocate. All blocks end below 32,768, where Linux's ephemeral port range starts.
const FIRST_PORT: u16 = 12_000;
const BLOCKS: u16 = 200;
const BLOCK_PORTS: u16 = 100;

/// A process reserves a block by listening on its first port.
struct Ports {
    reservations: Vec<TcpListener>,
    next: u16,
    end: u16,
}

static PORTS: Mutex<Ports> = Mutex::new(Ports { reservations: Vec::new(), next: 0, end: 0 });

/// Returns a localhost port that is free for TCP and UDP and that no other test will receive.
pub fn free_port() -> u16 {
    let mut ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if ports.next == ports.end {
            ports.reserve_block();
        }
        let port = ports.next;
        ports.next += 1;
        let address = (Ipv4Addr::LOCALHOST, port);
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return port;
        }
    }
}

impl Ports {
    fn reserve_block(&mut self) {
        let begin = std::process::id() % u32::from(BLOCKS);
        let mut block_starts = (0..BLOCKS).map(|at| FIRST_PORT + (begin as u16 + at) % BLOCKS * BLOCK_PORTS);
        let reserved = block_starts
            .find_map(|first| Some((first, TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?)));
        let (first, listener) = reserved.expect("no free block of ports");
        self.reservations.push(listener);
        (self.next, self.end) = (first + 1, first + BLOCK_PORTS);
    }
}
