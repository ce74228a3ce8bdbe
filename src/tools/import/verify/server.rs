//! Sends queries and writes to InfluxDB or Tidemark. In a nested result, the outer error means that the
//! server stayed unavailable, and ends the run. The inner one concerns only that request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tidemark_shell::connection::{Connection, Node, RequestError, WriteTarget};

use crate::{Error, ErrorKind, Result};

/// Rows per chunk: about 64 MB if each has a string of InfluxDB's maximum size.
const CHUNK_ROWS: u64 = 1_000;

/// How long to wait for a server that is restarting or overloaded.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Attempts after any other error, because a server that is shutting down reports many kinds.
const ATTEMPTS: u32 = 3;

pub(super) struct Server {
    connection: Connection,
    pub is_influxdb: bool,
    was_unreachable: AtomicBool,
}

impl Server {
    pub(super) fn new(connection: &Connection, is_influxdb: bool) -> Self {
        Self { connection: connection.with_watchdog_only(), is_influxdb, was_unreachable: false.into() }
    }

    /// Returns a value that changes if the server restarts, or when it is first found unreachable.
    pub(super) fn continuity(&self) -> (Option<String>, bool) {
        let vars = self.connection.with_timeout(OUTAGE_MAX).request_json("GET", "debug/vars", &[]);
        (
            vars.ok().map(|it| it["system"]["started"].to_string()),
            self.was_unreachable.load(Ordering::Relaxed),
        )
    }

    /// Returns `initial` after `visit` has added each chunk of each series of a complete response to it.
    pub(super) fn query<T: Clone>(
        &self,
        statement: &str,
        initial: &T,
        visit: impl Fn(&mut T, &Node) -> Result<()>,
    ) -> Result<Result<T>> {
        self.retry(|| {
            let mut state = initial.clone();
            self.connection.query_exact(statement, CHUNK_ROWS, |series| visit(&mut state, series))?;
            Ok(state)
        })
    }

    /// Returns the rows of a short result, as text.
    pub(super) fn rows(&self, statement: &str) -> Result<Vec<Vec<String>>> {
        let rows = self.query(statement, &Vec::new(), |rows, series| {
            let texts = |row: &Node| row.items().iter().map(Node::text).collect();
            rows.extend(series.get("values").items().iter().map(texts));
            Ok(())
        });
        rows?.map_err(|error| error.context(format!("failed to run {statement}")))
    }

    pub(super) fn write(&self, names: [&str; 2], lines: &[u8]) -> Result<Result<()>> {
        let [database, retention_policy] = names.map(str::to_owned);
        let target = WriteTarget { database, retention_policy, ..WriteTarget::default() };
        self.retry(|| self.connection.with_timeout(OUTAGE_MAX).write(&target, lines))
    }

    fn retry<T>(&self, request: impl Fn() -> Result<T, RequestError>) -> Result<Result<T>> {
        let (mut outage_start, mut attempts) = (None, 0);
        loop {
            let failure = match request() {
                Ok(response) => return Ok(Ok(response)),
                Err(failure) => failure,
            };
            let error = Error::from(&failure).context(self.connection.target().address.url());
            match (failure, error.kind()) {
                (RequestError::Rejected { status: 429 | 502..=504, .. }, _) | (_, ErrorKind::Busy) => {}
                (_, ErrorKind::TimeLimit | ErrorKind::SeriesLimit | ErrorKind::MemoryLimit) => {
                    return Ok(Err(error));
                }
                (RequestError::Rejected { .. }, _) => attempts += 1,
                _ => self.was_unreachable.store(true, Ordering::Relaxed),
            }
            if attempts == ATTEMPTS {
                return Ok(Err(error));
            } else if outage_start.get_or_insert_with(Instant::now).elapsed() > OUTAGE_MAX {
                return Err(error.reword(|it| format!("{it} (gave up after {} s)", OUTAGE_MAX.as_secs())));
            }
            std::thread::sleep(RETRY_PAUSE);
        }
    }
}
