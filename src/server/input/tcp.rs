//! The `[[tcp]]` listener, which receives a stream of line protocol.
//!
//! - Lines are written when `batch-size` of them have arrived or `batch-timeout` expires. The socket is not
//!   read during a write, which applies backpressure to the sender.
//! - An invalid line gets a one-line error response, and the stream continues.
//! - An empty line requests an acknowledgment. Once all earlier lines are durable, the server responds with
//!   `ok <lines>`, the number of lines since the previous acknowledgment.
//! - If the node is overloaded, the stream waits. Any other write error, such as a missing database or a
//!   failed disk, is sent to the client and closes the connection. Lines after the last `ok` may then be
//!   lost.
//! - Rejected lines are also recorded for the operator in [`crate::write::rejects`].
//! - If HTTP authentication is enabled, TCP clients must authenticate too. See [`login`].

use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::AsyncWriteExt;
use tidemark_line_protocol::{Precision, find_complete_line_end};
use tidemark_net::budget::{Budget, Usage};
use tidemark_net::socket::{BoxStream, Stream};
use tidemark_runtime::Runtime;

use super::error_count::ErrorCount;
use super::reader::{Input, LineReader};
use super::shutdown::Shutdown;
use super::{closing_error, login};
use crate::auth::caller::Caller;
use crate::statement::user_usage::UsageCounters;
use crate::write::{Backend, Consistency, Senders, WriteError, WriteRequest, WriteSummary, Writer};

/// A longer line closes the connection, to bound memory use.
const LINE_BYTES_MAX: usize = 1 << 20;
/// A batch is written once it reaches this size, regardless of its line count.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The retry delay while the node is overloaded.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The maximum size of the error text sent back for one batch.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// The same limit while memory is short.
const SHORT_ERROR_BYTES_MAX: usize = 2 << 10;

/// The settings of one `[[tcp]]` section.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub database: String,
    /// Empty selects the default retention policy.
    pub retention_policy: String,
    pub precision: Precision,
    /// The maximum number of lines in a batch.
    pub batch_size: usize,
    pub batch_timeout: Duration,
    pub validate_keys: bool,
}

/// The per-core state of a TCP listener.
pub(crate) struct TcpInput<B> {
    pub budget: Budget,
    pub errors: ErrorCount,
    pub writer: Rc<Writer<B>>,
    pub usage: Rc<UsageCounters>,
    pub runtime: Runtime,
    pub shutdown: Rc<Shutdown>,
    pub settings: Settings,
    /// Set if clients must authenticate.
    pub authenticator: Option<login::Authenticator>,
}

/// The totals of a connection, logged when it closes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ConnectionStats {
    pub lines: u64,
    pub points: u64,
    pub batches: u64,
    pub lines_rejected: u64,
}

/// Received bytes that have not been written yet.
#[derive(Default)]
struct LineBuffer {
    /// `None` if authentication is disabled.
    caller: Option<Caller>,
    bytes: Vec<u8>,
    /// The length of the prefix of `bytes` that consists of complete, non-empty lines.
    complete_len: usize,
    /// The number of lines in that prefix.
    lines: usize,
}

/// The next action for a connection, given its buffered bytes.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    /// Read more bytes.
    Read,
    /// Write the batch, which is full.
    Write,
    /// Respond to an empty line.
    Acknowledge,
    /// Close the connection, because a line exceeds [`LINE_BYTES_MAX`].
    TooLong,
}

impl LineBuffer {
    fn next_action(&mut self, batch_size: usize) -> Action {
        loop {
            if self.lines >= batch_size || self.complete_len >= BATCH_BYTES_MAX {
                return Action::Write;
            }
            let rest = &self.bytes[self.complete_len..];
            let Some(end) = find_complete_line_end(rest) else {
                return if rest.len() > LINE_BYTES_MAX { Action::TooLong } else { Action::Read };
            };
            if matches!(&rest[..end], b"" | b"\r") {
                return Action::Acknowledge;
            }
            self.complete_len += end + 1;
            self.lines += 1;
        }
    }

    /// Removes the complete lines after they were written or rejected.
    fn consume_batch(&mut self) {
        self.bytes.drain(..self.complete_len);
        self.complete_len = 0;
        self.lines = 0;
    }

    /// Removes the leading empty line after it was acknowledged.
    fn consume_ack_request(&mut self) {
        let end = memchr::memchr(b'\n', &self.bytes).map_or(self.bytes.len(), |end| end + 1);
        self.bytes.drain(..end);
    }

    /// Treats any remaining bytes as a final line, at the end of the stream.
    fn complete_last_line(&mut self) {
        if self.complete_len < self.bytes.len() {
            self.complete_len = self.bytes.len();
            self.lines += 1;
        }
    }
}

impl<B: Backend> TcpInput<B> {
    /// Serves a connection until it closes or the server shuts down.
    pub(crate) async fn serve(&self, mut stream: BoxStream) -> io::Result<ConnectionStats> {
        let mut stats = ConnectionStats::default();
        let mut buffer = LineBuffer::default();
        if let Some(authenticate) = &self.authenticator {
            let login = Box::pin(login::login(&mut stream, authenticate, &self.budget, &self.runtime));
            let (caller, rest) = login.await.inspect_err(|error| {
                if error.kind() == io::ErrorKind::PermissionDenied {
                    self.errors.record();
                }
            })?;
            (buffer.caller, buffer.bytes) = (Some(caller), rest);
        }
        let mut reader = LineReader::new(stream, LINE_BYTES_MAX, &self.budget, &self.shutdown, &self.runtime);
        let mut unacked_lines = 0;
        let mut batch_start_ms = self.runtime.monotonic_ms();
        loop {
            match buffer.next_action(self.settings.batch_size.max(1)) {
                Action::Read => {
                    let wait = self.time_until_flush(&buffer, batch_start_ms);
                    let (bytes, complete_len) = (&mut buffer.bytes, buffer.complete_len);
                    let read = match wait {
                        Some(wait) => {
                            Box::pin(self.runtime.timeout(wait, reader.read(bytes, complete_len))).await
                        }
                        None => Some(reader.read(bytes, complete_len).await),
                    };
                    match read {
                        None | Some(Ok(Input::Full)) => {
                            self.write(&mut buffer, &mut reader, &mut stats, &mut unacked_lines).await?
                        }
                        Some(Ok(Input::End)) => break,
                        Some(Ok(Input::More)) => {
                            if buffer.lines == 0 {
                                batch_start_ms = self.runtime.monotonic_ms();
                            }
                        }
                        Some(Err(error)) => {
                            // Write the complete lines, but drop a partial one because it may be truncated
                            // anywhere.
                            self.write(&mut buffer, &mut reader, &mut stats, &mut unacked_lines).await?;
                            return Err(error);
                        }
                    }
                }
                Action::Write => {
                    self.write(&mut buffer, &mut reader, &mut stats, &mut unacked_lines).await?;
                    batch_start_ms = self.runtime.monotonic_ms();
                }
                Action::Acknowledge => {
                    self.write(&mut buffer, &mut reader, &mut stats, &mut unacked_lines).await?;
                    buffer.consume_ack_request();
                    reader.end_turn(&mut buffer.bytes);
                    reader.stream.write_all(format!("ok {unacked_lines}\n").as_bytes()).await?;
                    reader.stream.flush().await?;
                    unacked_lines = 0;
                }
                Action::TooLong => {
                    self.write(&mut buffer, &mut reader, &mut stats, &mut unacked_lines).await?;
                    buffer.bytes.clear();
                    reader.end_turn(&mut buffer.bytes);
                    self.errors.record();
                    let text = format!("line longer than {LINE_BYTES_MAX} bytes\n");
                    closing_error::send_and_close(&mut reader.stream, &text, &self.budget, &self.runtime)
                        .await?;
                    return Ok(stats);
                }
            }
        }
        buffer.complete_last_line();
        self.write(&mut buffer, &mut reader, &mut stats, &mut unacked_lines).await?;
        reader.stream.close().await?;
        Ok(stats)
    }

    /// Returns the time left until the batch timeout, or `None` if no complete lines are buffered.
    fn time_until_flush(&self, buffer: &LineBuffer, batch_start_ms: u64) -> Option<Duration> {
        let waited = Duration::from_millis(self.runtime.monotonic_ms().saturating_sub(batch_start_ms));
        (buffer.lines > 0).then(|| self.settings.batch_timeout.saturating_sub(waited))
    }

    /// Writes the buffered complete lines and sends any errors to the client.
    async fn write(
        &self,
        buffer: &mut LineBuffer,
        reader: &mut LineReader<'_>,
        stats: &mut ConnectionStats,
        unacked_lines: &mut u64,
    ) -> io::Result<()> {
        if buffer.lines == 0 {
            return Ok(());
        }
        reader.begin_turn(buffer.complete_len).await;
        let mut request = WriteRequest {
            database: &self.settings.database,
            retention_policy: &self.settings.retention_policy,
            destination_id: None,
            precision: self.settings.precision,
            consistency: Consistency::One,
            now: self.runtime.wall_ns(),
            unsigned: false,
            validate_keys: self.settings.validate_keys,
        };
        let lines = &buffer.bytes[..buffer.complete_len];
        let written = loop {
            let meta = self.writer.backend().metadata();
            request.begin_attempt(&meta);
            if let Some(caller) = &buffer.caller
                && let Err(error) = login::reauthorize(caller, &request, &meta)
            {
                break Err(WriteError::Failed(error.into()));
            }
            // Boxed, so that an idle connection does not hold this large future.
            match Box::pin(self.writer.write_lines(&request, lines)).await {
                Err(WriteError::Busy(_)) => self.runtime.sleep(BUSY_RETRY_DELAY).await,
                written => break written,
            }
        };
        let user = buffer.caller.as_ref().map(|caller| &*caller.user);
        let points = accepted_points(&written);
        self.usage.add_points(user, points);
        stats.points += points;
        let senders = || Senders::single(user.map_or("", |user| &user.name), reader.stream.peer());
        self.writer.rejects.record_lines(&request, &written, lines, senders);
        stats.lines += buffer.lines as u64;
        stats.batches += 1;
        *unacked_lines += buffer.lines as u64;
        buffer.consume_batch();
        let Err(error) = written else { return Ok(()) };
        self.errors.record();
        let bytes_max = if self.budget.is_ample() { ERROR_BYTES_MAX } else { SHORT_ERROR_BYTES_MAX };
        let mut text = format_error_lines(&error, bytes_max);
        text.push('\n');
        let is_fatal = !matches!(error, WriteError::Unparsable(_) | WriteError::Partial { .. });
        // The client may never read the text, so hold nothing else.
        drop(error);
        text.shrink_to_fit();
        reader.end_turn(&mut buffer.bytes);
        let (stream, _charge) = (&mut reader.stream, self.budget.charge(Usage::Buffer, text.len()));
        if is_fatal {
            closing_error::send_and_close(stream, &text, &self.budget, &self.runtime).await?;
            return Err(io::Error::other(text.trim_end()));
        }
        stream.write_all(text.as_bytes()).await?;
        stream.flush().await?;
        stats.lines_rejected += text.lines().count() as u64;
        Ok(())
    }
}

fn accepted_points(written: &Result<WriteSummary, WriteError>) -> u64 {
    match written {
        Ok(summary) => summary.points,
        Err(WriteError::Partial { written, .. }) => *written,
        Err(_) => 0,
    }
}

/// Formats an error with one line per failure, truncated at a line boundary to `bytes_max`.
fn format_error_lines(error: &WriteError, bytes_max: usize) -> String {
    let mut text = match error {
        // There were only parse errors. Send them without the "partial write" wrapper.
        WriteError::Partial { reason, dropped: 0, .. } => reason.clone(),
        error => error.to_string(),
    };
    if text.len() > bytes_max {
        let end = text.floor_char_boundary(bytes_max);
        text.truncate(text[..end].rfind('\n').unwrap_or(end));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line_buffer(text: &str) -> LineBuffer {
        LineBuffer { bytes: text.as_bytes().to_vec(), ..LineBuffer::default() }
    }

    #[test]
    fn batches_end_at_their_size_and_at_empty_lines() {
        let mut lines = line_buffer("m v=1\nm v=2\nm v=3\n\nm v=4\nm");
        assert_eq!(lines.next_action(2), Action::Write);
        assert_eq!((lines.lines, lines.complete_len), (2, 12));
        lines.consume_batch();
        assert_eq!(lines.next_action(2), Action::Acknowledge);
        assert_eq!(lines.lines, 1);
        lines.consume_batch();
        lines.consume_ack_request();
        assert_eq!(lines.next_action(2), Action::Read);
        assert_eq!(lines.lines, 1);
        lines.complete_last_line();
        assert_eq!((lines.lines, lines.complete_len), (2, 7));
    }

    #[test]
    fn empty_line_inside_a_string_is_not_an_ack_request() {
        let mut lines = line_buffer("m s=\"a\n\nb\"\n\r\n");
        assert_eq!(lines.next_action(9), Action::Acknowledge);
        assert_eq!(lines.lines, 1);
    }

    #[test]
    fn overlong_line_is_detected() {
        let mut lines = line_buffer("m v=1\n");
        lines.bytes.extend(std::iter::repeat_n(b'x', LINE_BYTES_MAX + 1));
        assert_eq!(lines.next_action(9), Action::TooLong);
    }

    #[test]
    fn long_error_text_is_truncated_at_a_line_boundary() {
        let error = WriteError::Unparsable("unable to parse 'é': missing fields\n".repeat(10_000));
        let text = format_error_lines(&error, ERROR_BYTES_MAX);
        assert!(text.len() <= ERROR_BYTES_MAX);
        assert!(text.ends_with("missing fields"));
    }

    #[cfg(feature = "sim")]
    mod streams {
        use futures_lite::future::zip;
        use futures_lite::io::{AsyncBufReadExt, BufReader};
        use tidemark_engine::Error;
        use tidemark_net::socket::sim::{Faults, Pipe, pair};

        use super::*;
        use crate::write::tests::{FakeBackend, fake_backend, rows};
        use tidemark_runtime::sim::Simulation;

        fn input(simulation: &Simulation, database: &str) -> TcpInput<FakeBackend> {
            let settings = Settings {
                database: database.to_owned(),
                retention_policy: String::new(),
                precision: Precision::Second,
                batch_size: 100,
                batch_timeout: Duration::from_secs(1),
                validate_keys: false,
            };
            TcpInput {
                errors: ErrorCount::default(),
                budget: Budget::unlimited(),
                writer: Rc::new(Writer::new(fake_backend(0))),
                usage: Rc::default(),
                runtime: simulation.runtime(),
                shutdown: Shutdown::new(simulation.runtime()),
                settings,
                authenticator: None,
            }
        }

        async fn read_line(client: &mut BufReader<Pipe>) -> String {
            let mut text = String::new();
            client.read_line(&mut text).await.expect("failed to read a response");
            text
        }

        #[test]
        fn stream_receives_acks_and_parse_errors() {
            for seed in 0..20 {
                let simulation = Simulation::new(seed);
                let (client, server) = pair(seed, Faults { chunk_bytes_max: 40, ..Faults::default() });
                let input = input(&simulation, "db");
                let writer = Rc::clone(&input.writer);
                let stats = simulation.block_on(async move {
                    let run_client = async move {
                        let mut client = BufReader::new(client);
                        let body: String = (0..250).map(|at| format!("m,t=a v={at}i {at}\n")).collect();
                        client
                            .get_mut()
                            .write_all(format!("{body}bad\nm v=1,\n\n").as_bytes())
                            .await
                            .expect("failed to send to the server");
                        assert_eq!(read_line(&mut client).await, "unable to parse 'bad': missing fields\n");
                        assert_eq!(
                            read_line(&mut client).await,
                            "unable to parse 'm v=1,': invalid field format\n"
                        );
                        assert_eq!(read_line(&mut client).await, "ok 252\n");
                        client
                            .get_mut()
                            .write_all(b"\nm v=1 1000")
                            .await
                            .expect("failed to send to the server");
                        assert_eq!(read_line(&mut client).await, "ok 0\n");
                        client.get_mut().close().await.expect("failed to close");
                        assert_eq!(read_line(&mut client).await, "");
                    };
                    zip(input.serve(Box::new(server)), run_client)
                        .await
                        .0
                        .expect("failed to serve the connection")
                });
                assert_eq!((stats.points, stats.lines, stats.lines_rejected), (251, 253, 2));
                assert_eq!(rows(&writer).len(), 251);
            }
        }

        #[test]
        fn lines_do_not_wait_longer_than_the_batch_timeout() {
            let simulation = Simulation::new(3);
            let (mut client, server) = pair(3, Faults::default());
            let input = input(&simulation, "db");
            let writer = Rc::clone(&input.writer);
            let runtime = simulation.runtime();
            simulation.block_on(async move {
                let run_client = async move {
                    client.write_all(b"m v=1 1\nm v=2 2").await.expect("failed to send to the server");
                    runtime.sleep(Duration::from_millis(500)).await;
                    assert_eq!(rows(&writer).len(), 0);
                    runtime.sleep(Duration::from_millis(700)).await;
                    assert_eq!(rows(&writer).len(), 1, "the unterminated line should stay buffered");
                    client.close().await.expect("failed to close");
                };
                zip(input.serve(Box::new(server)), run_client)
                    .await
                    .0
                    .expect("failed to serve the connection");
            });
        }

        #[test]
        fn overload_stalls_the_stream_and_missing_database_closes_it() {
            let simulation = Simulation::new(5);
            let (mut client, server) = pair(5, Faults::default());
            let input = input(&simulation, "db");
            let writer = Rc::clone(&input.writer);
            let runtime = simulation.runtime();
            *writer.backend().injected_error.borrow_mut() = Some(Error::Full { what: "write pool".into() });
            simulation.block_on(async move {
                let run_client = async move {
                    client.write_all(b"m v=1 1\n\n").await.expect("failed to send to the server");
                    runtime.sleep(Duration::from_secs(2)).await;
                    *writer.backend().injected_error.borrow_mut() = None;
                    let mut client = BufReader::new(client);
                    assert_eq!(read_line(&mut client).await, "ok 1\n");
                };
                zip(input.serve(Box::new(server)), run_client)
                    .await
                    .0
                    .expect("failed to serve the connection");
            });

            let simulation = Simulation::new(6);
            let (mut client, server) = pair(6, Faults::default());
            let input = self::input(&simulation, "nope");
            simulation.block_on(async move {
                let run_client = async move {
                    client.write_all(b"m v=1 1\n\n").await.expect("failed to send to the server");
                    let mut client = BufReader::new(client);
                    assert_eq!(read_line(&mut client).await, "database not found: \"nope\"\n");
                    assert_eq!(read_line(&mut client).await, "");
                };
                assert!(zip(input.serve(Box::new(server)), run_client).await.0.is_err());
            });
        }
    }
}
