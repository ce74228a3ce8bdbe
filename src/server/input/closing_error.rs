//! Sends a final error message to a client before its connection is closed.

use std::io;
use std::time::Duration;

use futures_lite::AsyncWriteExt;
use tidemark_net::budget::Budget;
use tidemark_net::socket::BoxStream;
use tidemark_runtime::Runtime;

/// How long to keep discarding input. Closing a socket with unread data resets the connection, which can
/// discard the error message.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// Sends `text`, shuts down the write half, and discards input until the client closes or [`LINGER_MAX`]
/// elapses.
pub(crate) async fn send_and_close(
    stream: &mut BoxStream,
    text: &str,
    budget: &Budget,
    runtime: &Runtime,
) -> io::Result<()> {
    stream.write_all(text.as_bytes()).await?;
    stream.close().await?;
    runtime.timeout(LINGER_MAX, budget.discard_input(stream)).await;
    Ok(())
}
