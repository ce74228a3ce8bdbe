//! Sends a final error message to a client before its connection is closed.

use std::io;
use std::time::Duration;

use futures_lite::{AsyncReadExt, AsyncWriteExt};
use tidemark_net::socket::BoxStream;
use tidemark_runtime::Runtime;

/// How long to keep discarding input. Closing a socket with unread data resets the connection, which can
/// discard the error message.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// The size of one discarding read.
const READ_BYTES: usize = 16 << 10;

/// Sends `text`, shuts down the write half, and discards input until the client closes or [`LINGER_MAX`]
/// elapses.
pub(crate) async fn send_and_close(stream: &mut BoxStream, text: &str, runtime: &Runtime) -> io::Result<()> {
    stream.write_all(text.as_bytes()).await?;
    stream.close().await?;
    let mut buffer = vec![0; READ_BYTES];
    let drain = async {
        while stream.read(&mut buffer).await.is_ok_and(|count| count > 0) {
            futures_lite::future::yield_now().await;
        }
    };
    runtime.timeout(LINGER_MAX, drain).await;
    Ok(())
}
