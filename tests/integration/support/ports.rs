//! Allocates ports for test servers.
//!
//! A port chosen by the kernel can be reused by an outgoing connection before the server binds it, so these
//! ports are below the ephemeral range. Each test process reserves blocks of ports until it exits, which lets
//! several run concurrently.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::{Mutex, PoisonError};

/// The ephemeral range starts at 32,768.
const FIRST: u16 = 12_000;
const BLOCKS: u16 = 200;
const BLOCK_PORTS: u16 = 100;

/// A process reserves a block by listening on its first port.
struct Ports {
    held: Vec<TcpListener>,
    next: u16,
    end: u16,
}

static PORTS: Mutex<Ports> = Mutex::new(Ports { held: Vec::new(), next: 0, end: 0 });

/// Returns a localhost port that is free for TCP and UDP and that no other test will receive.
pub fn free_port() -> u16 {
    let mut ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if ports.next == ports.end {
            ports.take_block();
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
    fn take_block(&mut self) {
        let begin = std::process::id() % u32::from(BLOCKS);
        let mut firsts = (0..BLOCKS).map(|at| FIRST + (begin as u16 + at) % BLOCKS * BLOCK_PORTS);
        let taken =
            firsts.find_map(|first| Some((first, TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?)));
        let (first, held) = taken.expect("a block of ports");
        self.held.push(held);
        (self.next, self.end) = (first + 1, first + BLOCK_PORTS);
    }
}
