//! RPC over a [`mux`](crate::mux) connection on any byte stream.
//!
//! Run [`perform_handshake`] first, then create a [`client`] or a [`server`]. This module spawns no tasks.
//! Each constructor returns a future that drives the connection, and the caller spawns it.

pub mod client;
mod driver;
pub mod server;
#[cfg(all(test, feature = "sim"))]
mod tests;

use std::rc::Rc;

use futures_lite::{AsyncReadExt, AsyncWriteExt};

use crate::error::{Error, Result};
use crate::mux::handshake::{Handshake, HandshakeError, HandshakeOutcome};
use crate::socket::BoxStream;

/// Returns the current time in milliseconds.
pub type Clock = Rc<dyn Fn() -> u64>;

/// Returns a cryptographically random nonce for the handshake.
pub fn nonce() -> Result<[u8; 16]> {
    let random = ring::rand::generate(&ring::rand::SystemRandom::new());
    let random =
        random.map_err(|_| std::io::Error::other("failed to get random bytes from the operating system"))?;
    Ok(random.expose())
}

/// Runs the handshake on a stream. The caller is responsible for the timeout.
pub async fn perform_handshake(stream: &mut BoxStream, mut handshake: Handshake) -> Result<HandshakeOutcome> {
    loop {
        let needed = handshake.bytes_needed();
        let output = handshake.take_output();
        if !output.is_empty() {
            stream.write_all(&output).await?;
            stream.flush().await?;
        }
        if needed == 0 {
            return handshake.finish().ok_or(Error::Handshake(HandshakeError::WrongProtocol));
        }
        let mut bytes = vec![0; needed];
        stream.read_exact(&mut bytes).await?;
        if let Err(error) = handshake.receive(&bytes) {
            // Send the rejection to the peer on a best-effort basis.
            let _ = stream.write_all(&handshake.take_output()).await;
            let _ = stream.close().await;
            return Err(Error::Handshake(error));
        }
    }
}
