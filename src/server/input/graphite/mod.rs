//! The `[[graphite]]` listener, which receives `path value [timestamp]` lines over TCP or UDP.
//!
//! The configured templates map each path to a measurement, a field and tags. The value is a float. The
//! timestamp is in seconds and may have a fraction; if it is -1 or missing, the current time is used. Invalid
//! lines are counted and recorded, and do not close the connection.

pub(crate) mod template;

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use tidemark_line_protocol::{BYTE_ORDER_MARK, Points};
use tidemark_model::{TIME_MAX, TIME_MIN, Value};
use tidemark_net::socket::system::UdpSocket;
use tidemark_net::socket::udp::Datagrams;
use tidemark_net::socket::{BoxStream, Peer, Stream};
use tidemark_runtime::Runtime;

use super::batch::Batcher;
use super::reader::{Input, LineReader};
use super::shutdown::Shutdown;
use crate::cores::counters::{GaugeGuard, add};
use crate::write::rejects::classify::RejectedLine;
use template::{ParsedPath, Templates};

/// A longer line closes the connection, to bound memory use.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Invalid lines are recorded in groups of this many, because an error is much larger than a short line.
const REJECTED_LINES_MAX: usize = 128;

/// The delay after a failed receive, so that a broken socket does not keep a core busy.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// Counters for one listener on one core.
#[derive(Debug, Default)]
pub(crate) struct GraphiteCounters {
    pub points: Cell<u64>,
    pub bytes: Cell<u64>,
    pub points_invalid: Cell<u64>,
    pub points_nan: Cell<u64>,
    pub connections: Cell<u64>,
    pub connections_open_now: Cell<u64>,
}

/// The per-core state of a Graphite listener.
pub(crate) struct GraphiteInput {
    pub templates: Templates,
    pub batcher: Rc<Batcher>,
    pub runtime: Runtime,
    pub shutdown: Rc<Shutdown>,
    pub counters: GraphiteCounters,
}

/// The result of parsing a line.
#[derive(Debug)]
enum ParsedLine {
    /// The parsed path, the value and the timestamp in nanoseconds.
    Point(ParsedPath, f64, i64),
    /// The value is NaN or infinite and cannot be stored.
    NotFinite,
    Invalid(String),
}

impl GraphiteInput {
    /// Serves a connection until it closes or the server shuts down.
    pub(crate) async fn serve(&self, stream: BoxStream) -> io::Result<()> {
        add(&self.counters.connections, 1);
        let _open = GaugeGuard::new(&self.counters.connections_open_now);
        let (from, mut bytes) = (stream.peer(), Vec::new());
        let mut reader =
            LineReader::new(stream, LINE_BYTES_MAX, &self.batcher.budget, &self.shutdown, &self.runtime);
        loop {
            let input = reader.read(&mut bytes, 0).await?;
            reader.begin_turn(0).await;
            if input == Input::End {
                self.handle_lines(from, &bytes).await;
                return Ok(());
            }
            let complete_len = memchr::memrchr(b'\n', &bytes).map_or(0, |end| end + 1);
            self.handle_lines(from, &bytes[..complete_len]).await;
            bytes.drain(..complete_len);
            if bytes.len() > LINE_BYTES_MAX {
                self.batcher.counters.errors.record_loss();
                return Err(io::Error::other("graphite line exceeds the maximum length"));
            }
        }
    }

    /// Receives datagrams until shutdown.
    pub(crate) async fn receive(&self, socket: UdpSocket) {
        let (mut guard, mut datagrams) = (self.shutdown.guard(), Datagrams::default());
        let mut kernel_drops = 0;
        while let Some(received) = guard.run_until_shutdown(socket.receive_many(&mut datagrams)).await {
            match received {
                Ok(_) => {
                    self.batcher.counters.errors.record_kernel_drops(&datagrams, &mut kernel_drops);
                    for (from, datagram) in datagrams.iter() {
                        self.handle_lines(from, datagram).await;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to receive a graphite datagram");
                    self.runtime.sleep(ERROR_BACKOFF).await;
                }
            }
        }
    }

    async fn handle_lines(&self, from: Peer, bytes: &[u8]) {
        add(&self.counters.bytes, bytes.len() as u64);
        let mut rejected = Vec::new();
        for line in bytes.split(|byte| *byte == b'\n') {
            // Concatenated files can have a byte-order mark on any line. No valid path starts with one.
            let line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line).trim_ascii();
            if line.is_empty() {
                continue;
            }
            add(&self.counters.points, 1);
            self.batcher.make_room().await;
            match parse_line(&self.templates, line, self.runtime.wall_ns()) {
                ParsedLine::Point(parsed_path, value, timestamp) => {
                    self.batcher.add(from, |points| add_point(points, &parsed_path, value, timestamp));
                }
                ParsedLine::NotFinite => add(&self.counters.points_nan, 1),
                ParsedLine::Invalid(error) => {
                    add(&self.counters.points_invalid, 1);
                    self.batcher.counters.errors.record();
                    tracing::debug!(error, "failed to parse a graphite line");
                    rejected.push(RejectedLine::new(0, line, error));
                    if rejected.len() == REJECTED_LINES_MAX {
                        self.batcher.record_rejects(
                            from,
                            self.runtime.wall_ns(),
                            std::mem::take(&mut rejected),
                        );
                    }
                }
            }
        }
        self.batcher.record_rejects(from, self.runtime.wall_ns(), rejected);
        self.batcher.make_room().await;
    }
}

/// Parses `path value [timestamp]`. `now` is in nanoseconds.
fn parse_line(templates: &Templates, line: &[u8], now: i64) -> ParsedLine {
    let text = |word: &[u8]| String::from_utf8_lossy(word).into_owned();
    let words: Vec<&[u8]> =
        line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).take(4).collect();
    let (path, value, time) = match words[..] {
        [path, value] => (path, value, None),
        [path, value, time] => (path, value, Some(time)),
        _ => {
            return ParsedLine::Invalid(format!(
                "received {:?} which doesn't have required fields",
                text(line)
            ));
        }
    };
    let number = |word: &[u8]| std::str::from_utf8(word).ok()?.parse::<f64>().ok();
    let Some(value) = number(value) else {
        return ParsedLine::Invalid(format!(
            "field \"{}\" value: strconv.ParseFloat: parsing {:?}: invalid syntax",
            text(path),
            text(value)
        ));
    };
    if !value.is_finite() {
        return ParsedLine::NotFinite;
    }
    let timestamp = match time.map(number) {
        None | Some(Some(-1.0)) => now,
        // This bound is far outside the storable range, and keeps the arithmetic below from overflowing.
        Some(Some(seconds)) if seconds.abs() > 1e12 => {
            return ParsedLine::Invalid("timestamp out of range".to_owned());
        }
        Some(Some(seconds)) if seconds.is_finite() => {
            // Convert the integer part separately so that it stays exact.
            let nanoseconds = seconds.trunc() as i128 * 1_000_000_000 + (seconds.fract() * 1e9) as i128;
            match i64::try_from(nanoseconds) {
                Ok(time) if (TIME_MIN..=TIME_MAX).contains(&time) => time,
                _ => return ParsedLine::Invalid("timestamp out of range".to_owned()),
            }
        }
        _ => {
            let time = text(time.unwrap_or_default());
            return ParsedLine::Invalid(format!("field \"{}\" time: invalid timestamp {time:?}", text(path)));
        }
    };
    ParsedLine::Point(templates.apply(path), value, timestamp)
}

fn add_point(points: &mut Points, parsed_path: &ParsedPath, value: f64, timestamp: i64) {
    let tags = parsed_path.tags.iter().map(|(name, value)| (name.as_slice(), value.as_slice()));
    let series = points.series(&parsed_path.measurement, tags);
    points.add(series, timestamp, [(parsed_path.field.as_slice(), Value::Float(value))]);
}

/// Fuzz target for the decoder.
#[cfg(feature = "sim")]
pub(crate) fn fuzz(line: &[u8]) {
    let templates =
        Templates::new(&["host.measurement.field*".to_owned()], &[], "_").expect("BUG: invalid template");
    let _ = std::hint::black_box(parse_line(&templates, line, 0));
}

#[cfg(test)]
mod tests {
    use super::super::batch::to_lines;
    use super::*;

    fn check(line: &str, expected: &str) {
        let templates = Templates::new(&["measurement.host".to_owned()], &[], ".")
            .expect("failed to parse the templates");
        let actual = match parse_line(&templates, line.as_bytes(), 7) {
            ParsedLine::Point(parsed_path, value, timestamp) => {
                let mut points = Points::default();
                add_point(&mut points, &parsed_path, value, timestamp);
                to_lines(&points).join("\n")
            }
            ParsedLine::NotFinite => "not finite".to_owned(),
            ParsedLine::Invalid(error) => error,
        };
        assert_eq!(actual, expected, "{line}");
    }

    #[test]
    fn lines_become_points() {
        check("cpu.a 1.5 1500000000", "cpu,host=a value=1.5 1500000000000000000");
        check("cpu.a 2 1500000000.25", "cpu,host=a value=2 1500000000250000000");
        check("cpu.a 2 -1", "cpu,host=a value=2 7");
        check("cpu.a 2", "cpu,host=a value=2 7");
        check("cpu.C:\\ 2 5", "cpu,host=C: value=2 5000000000");
        check("cpu.a NaN 5", "not finite");
        check("cpu.a 2 1e30", "timestamp out of range");
        check("cpu.a", "received \"cpu.a\" which doesn't have required fields");
        check("cpu.a x", "field \"cpu.a\" value: strconv.ParseFloat: parsing \"x\": invalid syntax");
    }
}
