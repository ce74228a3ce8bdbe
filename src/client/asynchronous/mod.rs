//! An async client that works with any runtime.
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
//! # Resources
//!
//! A client and its clones do their I/O on at most 32 threads, which start on demand and exit when idle.
//! Further requests queue, and fail with [`Error::Unavailable`] if they have waited longer than the client's
//! timeout when their turn comes. A write that waits to be retried holds no thread, and neither do [`Rows`]
//! that are not being read. A [`Writer`] has one thread of its own.
//!
//! # Cancellation
//!
//! Dropping a request's future, or its [`Rows`], closes the connection, which makes the server cancel a
//! query. A cancelled write is not retried, and may or may not be stored. A name lookup or TCP connect that
//! is in progress occupies its thread until it ends, but the request is not sent.

mod connections;
mod threads;

use std::borrow::Borrow;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, mem, vec};

use serde::de::DeserializeOwned;

use self::connections::{ConnectionLease, Request, lock};
use self::threads::Task;
use crate::buffer::Buffer;
use crate::nodes::Failure;
use crate::retries::Retries;
use crate::{Error, Point, Series, SeriesParts, Unwritten, UnwrittenBatch, Value, WriterOptions, row};

pub(crate) use self::connections::Connections;

/// The async version of [`crate::Client`]. Create one with [`crate::Client::asynchronous`].
#[derive(Debug, Clone)]
pub struct Client(crate::Client);

impl crate::Client {
    /// Converts this client into an async client with the same settings.
    pub fn asynchronous(self) -> Client {
        Client(self)
    }
}

impl Client {
    /// Checks that the server is reachable and returns its version.
    pub async fn ping(&self) -> Result<String, Error> {
        send(&self.0, Instant::now(), |client| client.ping()).await
    }

    /// Writes points in one request. See [`crate::Client::write`].
    pub async fn write<P: Borrow<Point>>(&self, points: impl IntoIterator<Item = P>) -> Result<(), Error> {
        let lines = self.0.encode_points(points)?;
        self.write_lines(lines).await
    }

    /// Writes raw line protocol. See [`crate::Client::write_lines`].
    pub async fn write_lines(&self, lines: impl Into<String>) -> Result<(), Error> {
        let lines = Arc::new(lines.into());
        let mut retries = Retries::new(self.0.retry_for);
        let mut start = Instant::now();
        loop {
            let lines = Arc::clone(&lines);
            let try_once = move |client: crate::Client| Ok(client.try_write_lines(&lines, Duration::ZERO));
            let error = match send(&self.0, start, try_once).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(Failure { error, may_resend: false })) => return Err(error),
                Ok(Err(Failure { error, .. })) | Err(error) => error,
            };
            start =
                retries.next_delay(&error).and_then(|wait| Instant::now().checked_add(wait)).ok_or(error)?;
        }
    }

    /// Creates a query or other InfluxQL statement without sending it.
    pub fn query(&self, text: impl Into<String>) -> Query {
        Query(self.0.query(text))
    }
}

/// The async version of [`crate::Query`].
#[derive(Debug)]
#[must_use = "a query is not sent until `rows` or `execute` is called"]
pub struct Query(crate::Query);

impl Query {
    /// Binds a value to the parameter `$name`. See [`crate::Query::bind`].
    pub fn bind(self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        Self(self.0.bind(name, value))
    }

    /// Sends the query and streams the result as rows of type `T`. See [`crate::Query::rows`].
    pub async fn rows<T: DeserializeOwned + Send + 'static>(self) -> Result<Rows<T>, Error> {
        let client = self.0.client().clone();
        let (request, queued_at) = (Request::new(&client.connections), Instant::now());
        let begin = move |lease: &ConnectionLease| {
            let client = client_for_lease(client, lease, queued_at)?;
            self.0.with_client(client).series().inspect_err(|_| lease.release())
        };
        let parts = request.spawn(queued_at, begin)?.join().await?;
        let reader = PartReader { parts: Arc::new(Mutex::new(parts)), pending: None, request };
        let values = Vec::new().into_iter();
        Ok(Rows { reader: Some(reader), series: Series::default(), values, deserialize_row: row::read })
    }

    /// Deprecated alias of [`execute`](Self::execute).
    #[deprecated(note = "renamed to `execute`")]
    pub async fn run(self) -> Result<(), Error> {
        self.execute().await
    }

    /// Executes the statement and discards any rows. See [`crate::Query::execute`].
    pub async fn execute(self) -> Result<(), Error> {
        let client = self.0.client().clone();
        send(&client, Instant::now(), move |client| self.0.with_client(client).execute()).await
    }
}

/// The async version of [`crate::Rows`]. Dropping it cancels the query.
pub struct Rows<T> {
    /// `None` after the end of the response or an error from the server.
    reader: Option<PartReader>,
    /// The series of the current rows. Its values have been moved to `values`.
    series: Series,
    values: vec::IntoIter<Vec<Value>>,
    deserialize_row: fn(&Series, Vec<Value>) -> Result<T, Error>,
}

impl<T> Rows<T> {
    /// Returns the next row, or `None` after the last one. Dropping this future loses no row and does not
    /// cancel the query.
    pub async fn next(&mut self) -> Option<Result<T, Error>> {
        loop {
            if let Some(values) = self.values.next() {
                return Some((self.deserialize_row)(&self.series, values));
            }
            match self.reader.as_mut()?.next().await {
                Ok(Some(mut series)) => {
                    self.values = mem::take(&mut series.values).into_iter();
                    self.series = series;
                }
                end => {
                    self.reader = None;
                    return end.err().map(Err);
                }
            }
        }
    }
}

impl<T> fmt::Debug for Rows<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows").finish_non_exhaustive()
    }
}

/// Reads a chunked query response on demand. Each part (one chunk of one series) is read by a separate job on
/// the thread pool.
struct PartReader {
    parts: Arc<Mutex<SeriesParts>>,
    /// The read in progress. It is stored here so that it continues if the future of `next` is dropped.
    pending: Option<Task<Result<Option<Series>, Error>>>,
    request: Request,
}

impl PartReader {
    async fn next(&mut self) -> Result<Option<Series>, Error> {
        let task = match self.pending.take() {
            Some(task) => task,
            None => {
                let parts = Arc::clone(&self.parts);
                self.request.spawn(Instant::now(), move |lease| {
                    let part = lock(&parts).next();
                    if part.is_none() {
                        lease.release();
                    }
                    part.transpose()
                })?
            }
        };
        let part = self.pending.insert(task).join().await;
        self.pending = None;
        part
    }
}

/// The async version of [`crate::Writer`]. It can be shared between tasks.
///
/// Call [`close`](Self::close) before the program exits. A writer that is only dropped sends its remaining
/// points in the background.
#[derive(Debug)]
pub struct Writer(Arc<Buffer>);

impl Writer {
    /// Creates a writer and starts its background thread.
    pub fn new(client: Client, options: WriterOptions) -> Self {
        Self(Buffer::start(client.0, options, None).0)
    }

    /// Creates a writer that calls `on_error` with each failed batch. See
    /// [`crate::Writer::with_error_callback`].
    pub fn with_error_callback(
        client: Client,
        options: WriterOptions,
        on_error: impl FnMut(&UnwrittenBatch) + Send + 'static,
    ) -> Self {
        Self(Buffer::start(client.0, options, Some(Box::new(on_error))).0)
    }

    /// Buffers a point. See [`crate::Writer::write`].
    ///
    /// If the future is dropped before it completes, the point is not buffered.
    pub async fn write(&self, point: &Point) -> Result<(), Error> {
        let line = self.0.encode_point(point)?;
        self.0.wait_until_async(|state| self.0.try_accept(state, &line)).await
    }

    /// Sends all buffered points and waits for the outcome. See [`crate::Writer::flush`].
    pub async fn flush(&self) -> Result<(), Unwritten> {
        let flush = self.0.begin_flush();
        self.0.wait_until_async(|state| flush.try_finish(state)).await
    }

    /// Flushes the writer and shuts it down.
    pub async fn close(self) -> Result<(), Unwritten> {
        self.flush().await
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Runs a whole request on a pool thread, at `start` or later. Dropping the future cancels it.
async fn send<T: Send + 'static>(
    client: &crate::Client,
    start: Instant,
    call: impl FnOnce(crate::Client) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (request, client) = (Request::new(&client.connections), client.clone());
    let task = request.spawn(start, move |lease| {
        let result = call(client_for_lease(client, lease, start)?);
        lease.release();
        result
    })?;
    task.join().await
}

/// Returns a blocking client that uses the connection of `lease`. Fails if the request was cancelled, or if
/// it has waited for a thread since `start` for longer than the client's timeout.
fn client_for_lease(
    client: crate::Client,
    lease: &ConnectionLease,
    start: Instant,
) -> Result<crate::Client, Error> {
    if start.elapsed() > client.timeout {
        return Err(Error::unavailable("timed out waiting for the client's other requests to finish"));
    }
    let agent = lease.acquire().ok_or_else(|| Error::unavailable("the request was cancelled"))?;
    Ok(client.with_agent(agent))
}
