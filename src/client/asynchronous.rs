//! The same for tasks, on any runtime.
//!
//! ```no_run
//! # async fn example() -> Result<(), tidemark_client::Error> {
//! use tidemark_client::{Client, Point};
//!
//! let client = Client::new("http://127.0.0.1:8086").database("weather").asynchronous();
//! client.write([Point::new("air").field("temperature", -3.5)]).await?;
//! let mut rows = client.query("SELECT temperature FROM air").rows::<(i64, f64)>().await?;
//! while let Some(row) = rows.next().await {
//!     println!("{:?}", row?);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A request is made by a thread of its own, which ends with the answer: no runtime is needed, and none is held up. Who writes
//! often uses a [`Writer`], which has one thread for all its points.

use std::borrow::Borrow;
use std::sync::Arc;
use std::thread;

use serde::de::DeserializeOwned;

use crate::buffer::Buffer;
use crate::{Batching, Error, Point, Unwritten, UnwrittenBatch, Value};

/// Rows that are read ahead of the task.
const ROWS_AHEAD: usize = 1_000;

/// See [`crate::Client`], whose [`asynchronous`](crate::Client::asynchronous) makes it.
#[derive(Debug, Clone)]
pub struct Client(pub(crate) crate::Client);

impl Client {
    pub async fn ping(&self) -> Result<String, Error> {
        let client = self.0.clone();
        on_a_thread(move || client.ping()).await
    }

    /// See [`crate::Client::write`]. It goes on when the future is dropped.
    pub async fn write<P: Borrow<Point>>(&self, points: impl IntoIterator<Item = P>) -> Result<(), Error> {
        let lines = self.0.lines(points)?;
        self.write_lines(lines).await
    }

    /// See [`crate::Client::write_lines`]. It goes on when the future is dropped.
    pub async fn write_lines(&self, lines: impl Into<String>) -> Result<(), Error> {
        let (client, lines) = (self.0.clone(), lines.into());
        on_a_thread(move || client.write_lines(&lines)).await
    }

    pub fn query(&self, text: impl Into<String>) -> Query {
        Query(self.0.query(text))
    }
}

/// See [`crate::Query`].
#[derive(Debug)]
#[must_use = "nothing is asked before `rows` or `run`"]
pub struct Query(crate::Query);

impl Query {
    pub fn bind(self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        Self(self.0.bind(name, value))
    }

    pub async fn rows<T: DeserializeOwned + Send + 'static>(self) -> Result<Rows<T>, Error> {
        let (sender, rows) = flume::bounded(ROWS_AHEAD);
        let answer = on_a_thread(move || self.0.rows::<T>()).await?;
        spawn(move || {
            // An error here: nobody wants more rows.
            let _ = answer.into_iter().try_for_each(|row| sender.send(row));
        })?;
        Ok(Rows(rows))
    }

    pub async fn run(self) -> Result<(), Error> {
        on_a_thread(move || self.0.run()).await
    }
}

/// See [`crate::Rows`].
#[derive(Debug)]
pub struct Rows<T>(flume::Receiver<Result<T, Error>>);

impl<T> Rows<T> {
    /// `None` after the last row.
    pub async fn next(&mut self) -> Option<Result<T, Error>> {
        self.0.recv_async().await.ok()
    }
}

/// See [`crate::Writer`]. Tasks may share it.
///
/// Call [`close`](Self::close) before the program exits. A writer that is only dropped sends its remaining
/// points in the background.
#[derive(Debug)]
pub struct Writer(Arc<Buffer>);

impl Writer {
    pub fn new(client: Client, batching: Batching) -> Self {
        Self(Buffer::start(client.0, batching, None).0)
    }

    /// See [`crate::Writer::with_error_callback`].
    pub fn with_error_callback(
        client: Client,
        batching: Batching,
        on_error: impl FnMut(&UnwrittenBatch) + Send + 'static,
    ) -> Self {
        Self(Buffer::start(client.0, batching, Some(Box::new(on_error))).0)
    }

    /// See [`crate::Writer::write`]. The point is accepted when the future ends, not if it is dropped before.
    pub async fn write(&self, point: &Point) -> Result<(), Error> {
        let line = self.0.line(point)?;
        self.0.wait_until_async(|state| self.0.try_accept(state, &line)).await
    }

    pub async fn flush(&self) -> Result<(), Unwritten> {
        let flush = self.0.begin_flush();
        self.0.wait_until_async(|state| flush.try_end(state)).await
    }

    pub async fn close(self) -> Result<(), Unwritten> {
        self.flush().await
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.close();
    }
}

async fn on_a_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (sender, done) = flume::bounded(1);
    spawn(move || {
        // An error here: nobody waits any more.
        let _ = sender.send(work());
    })?;
    done.recv_async().await.expect("BUG: a request's thread ended without a result")
}

/// The system may have no thread left.
fn spawn(work: impl FnOnce() + Send + 'static) -> Result<(), Error> {
    let spawned = thread::Builder::new().name("tidemark-client".to_owned()).spawn(work);
    let refused = |error: std::io::Error| Error::Unavailable {
        message: error.to_string(),
        status: None,
        retry_after: None,
    };
    spawned.map(drop).map_err(refused)
}
