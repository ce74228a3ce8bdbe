//! A TCP proxy that lets a test act between two requests of a tool.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

/// Forwards connections to `server` until the process ends, and returns its own address. Calls `observe` with
/// each piece of data from a client before it is forwarded.
pub fn start(server: String, observe: impl Fn(&[u8]) + Send + Sync + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind");
    let (address, observe) = (listener.local_addr().expect("no address"), Arc::new(observe));
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (server, observe) = (server.clone(), Arc::clone(&observe));
            thread::spawn(move || forward(client, &server, &*observe));
        }
    });
    address
}

fn forward(mut client: TcpStream, server: &str, observe: &impl Fn(&[u8])) -> io::Result<()> {
    let (mut server, mut buffer) = (TcpStream::connect(server)?, vec![0; 1 << 16]);
    let (mut responses, mut receiver) = (server.try_clone()?, client.try_clone()?);
    thread::spawn(move || io::copy(&mut responses, &mut receiver).and(receiver.shutdown(Shutdown::Write)));
    loop {
        let length = client.read(&mut buffer)?;
        if length == 0 {
            return server.shutdown(Shutdown::Write);
        }
        observe(&buffer[..length]);
        server.write_all(&buffer[..length])?;
    }
}
