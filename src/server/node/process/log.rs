//! Logging. Cores format lines and a dedicated thread writes them, so a slow terminal or pipe never blocks a
//! core.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tidemark_config::Logging;
use tidemark_influxql::redact_tokens;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use super::recent_logs::RecentWarnings;
use crate::auth::audit;
use crate::http::log_queue::{
    LogQueue, QueuedLine, QueuedLines, count_lost_audit_line, lost_audit_lines, truncated,
};

/// A longer line is shortened. This leaves room for the 64 KiB of a body that `write-tracing` logs.
const LINE_BYTES_MAX: usize = 128 << 10;

/// The length to which each field of such a line is cut in the JSON format.
const FIELD_BYTES_MAX: usize = 4 << 10;

/// How long shutdown waits for a blocked log.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// While lines arrive more often than this, the thread collects them instead of being woken for each.
const BATCH_INTERVAL: Duration = Duration::from_millis(2);

/// `PIPE_BUF`. A longer write to a pipe could be interleaved with the output of another process.
const BATCH_BYTES_MAX: usize = 4096;

/// A handle to the thread that writes log lines.
pub(crate) struct LineWriter {
    /// The queue of lines. An empty line is a flush marker.
    lines: LogQueue,
    /// Receives one message each time the thread reaches a flush marker.
    flushed_receiver: flume::Receiver<()>,
    /// When logging to a file, its path and the channel that passes a reopened file to the thread.
    file: Option<(PathBuf, flume::Sender<File>)>,
}

impl LineWriter {
    /// Starts a thread that appends lines to `file`, or writes them to standard error.
    pub(crate) fn start(file: Option<&Path>) -> std::io::Result<Self> {
        let out: Box<dyn Write + Send> = match file {
            None => Box::new(std::io::stderr()),
            Some(path) => Box::new(open(path)?),
        };
        let (lines, receiver) = LogQueue::new();
        let (reopen, reopened) = flume::unbounded::<File>();
        let (flushed, written) = flume::unbounded();
        let write = move || write_lines(receiver, out, &reopened, &flushed);
        std::thread::Builder::new().name("log".to_owned()).spawn(write)?;
        Ok(Self { lines, flushed_receiver: written, file: file.map(|path| (path.to_owned(), reopen)) })
    }

    /// Reopens the file after log rotation. On error, the old file stays in use.
    pub(crate) fn reopen(&self) -> std::io::Result<()> {
        if let Some((path, reopen)) = &self.file {
            let _ = reopen.send(open(path)?);
        }
        Ok(())
    }

    pub(crate) fn sender(&self) -> LogQueue {
        self.lines.clone()
    }

    /// Waits, with a timeout, until all queued lines are written.
    pub(crate) fn drain(&self) {
        self.lines.push(String::new());
        let _ = self.flushed_receiver.recv_timeout(DRAIN_TIMEOUT);
    }
}

/// Writes whole lines until the queue ends. A failure to write is ignored, except for audit lines.
fn write_lines(
    mut lines: QueuedLines,
    out: Box<dyn Write + Send>,
    reopened: &flume::Receiver<File>,
    flushed: &flume::Sender<()>,
) {
    let (mut out, mut drained_at) = (BufWriter::with_capacity(BATCH_BYTES_MAX, out), Instant::now());
    // `None` in a thread that writes no audit lines.
    let mut reported_losses = None;
    while let Some(QueuedLine { text: line, is_audit }) = lines.next() {
        if let Some(file) = reopened.try_iter().last() {
            let _ = out.flush();
            *out.get_mut() = Box::new(file);
        }
        let written = out.write_all(line.as_bytes());
        if is_audit {
            reported_losses.get_or_insert(0);
            if written.and_then(|()| out.flush()).is_err() {
                count_lost_audit_line();
            }
        }
        if line.is_empty() {
            let _ = out.flush();
            let _ = flushed.send(());
        } else if lines.is_drained() {
            if let (Ok(()), Some(reported)) = (out.flush(), &mut reported_losses) {
                report_audit_losses(reported);
            }
            if drained_at.elapsed() < BATCH_INTERVAL {
                std::thread::sleep(BATCH_INTERVAL);
            }
            drained_at = Instant::now();
        }
    }
}

fn report_audit_losses(reported: &mut u64) {
    let lines = lost_audit_lines() - *reported;
    if lines > 0 {
        *reported += lines;
        tracing::error!(
            lines,
            "audit lines were lost; check that the log's reader keeps up and has disk space"
        );
    }
}

fn open(path: &Path) -> std::io::Result<File> {
    File::options().create(true).append(true).open(path)
}

/// Buffers one event and queues it for the log thread when dropped.
pub(crate) struct EventWriter {
    lines: LogQueue,
    text: Vec<u8>,
    is_audit: bool,
}

impl Write for EventWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.text.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Drop for EventWriter {
    fn drop(&mut self) {
        if !self.text.is_empty() {
            let text = on_one_line(&redact_tokens(&String::from_utf8_lossy(&self.text)));
            let line = with_released_target(shortened(text));
            if self.is_audit { self.lines.push_audit(line) } else { self.lines.push(line) }
        }
    }
}

/// Escapes the line breaks within an event, so that a client's text cannot start a line. JSON stays valid.
fn on_one_line(event: &str) -> String {
    let mut line = String::with_capacity(event.len());
    for char in event.strip_suffix('\n').unwrap_or(event).chars() {
        match char {
            '\n' => line.push_str("\\n"),
            '\r' => line.push_str("\\r"),
            '\u{b}' | '\u{c}' | '\u{1c}'..='\u{1e}' | '\u{85}' | '\u{2028}' | '\u{2029}' => {
                line.push_str(&format!("\\u{:04x}", u32::from(char)))
            }
            other => line.push(other),
        }
    }
    line + "\n"
}

/// Shortens a line that exceeds [`LINE_BYTES_MAX`]. JSON stays valid.
fn shortened(line: String) -> String {
    if line.len() <= LINE_BYTES_MAX {
        return line;
    }
    let Ok(mut event) = serde_json::from_str::<serde_json::Value>(&line) else {
        return truncated(line, LINE_BYTES_MAX) + "\n";
    };
    let fields = event.get_mut("fields").and_then(serde_json::Value::as_object_mut);
    for (_, value) in fields.into_iter().flatten() {
        if let serde_json::Value::String(text) = value {
            *text = truncated(std::mem::take(text), FIELD_BYTES_MAX);
        }
    }
    format!("{event}\n")
}

/// Gives the `node` module its released name, `server`, in the `target` of a JSON line, because log
/// collectors may filter on it. Other formats have no target. A message cannot match: its quotes are escaped.
fn with_released_target(line: String) -> String {
    if !line.starts_with('{') {
        return line;
    }
    line.replace(r#""target":"tidemark::node"#, r#""target":"tidemark::server"#)
}

#[derive(Clone)]
struct EventWriterFactory(LogQueue);

impl MakeWriter<'_> for EventWriterFactory {
    type Writer = EventWriter;

    fn make_writer(&self) -> EventWriter {
        EventWriter { lines: self.0.clone(), text: Vec::with_capacity(256), is_audit: false }
    }

    fn make_writer_for(&self, event: &tracing::Metadata<'_>) -> EventWriter {
        let mut writer = self.make_writer();
        writer.is_audit = event.target() == audit::TARGET;
        writer
    }
}

/// Starts logging to standard error in the configured format. Warnings and errors also go to `recent`.
pub(crate) fn start(config: &Logging, recent: RecentWarnings) -> std::io::Result<LineWriter> {
    use std::io::IsTerminal;
    let writer = LineWriter::start(None)?;
    let level = match config.level.to_ascii_lowercase().as_str() {
        "error" => LevelFilter::ERROR,
        "warn" => LevelFilter::WARN,
        "debug" => LevelFilter::DEBUG,
        _ => LevelFilter::INFO,
    };
    // Log only warnings and errors from dependencies.
    let targets = tracing_subscriber::filter::Targets::new()
        .with_default(LevelFilter::WARN.min(level))
        .with_target(audit::TARGET, LevelFilter::INFO)
        .with_target("tidemark", level)
        .with_target("tidemark_engine", level)
        .with_target("tidemark_net", level);
    let events = EventWriterFactory(writer.sender());
    let layer = match config.format.as_str() {
        "json" => tracing_subscriber::fmt::layer().json().with_writer(events).with_filter(targets).boxed(),
        log_format if log_format == "console" || log_format == "auto" && std::io::stderr().is_terminal() => {
            tracing_subscriber::fmt::layer()
                .with_writer(events)
                .with_target(false)
                .with_filter(targets)
                .boxed()
        }
        _ => tracing_logfmt::builder()
            .with_target(false)
            .with_span_name(false)
            .with_span_path(false)
            .layer()
            .with_writer(events)
            .with_filter(targets)
            .boxed(),
    };
    // A second server in the same process uses the first one's logger.
    let _ = tracing_subscriber::registry().with(layer).with(recent.with_filter(LevelFilter::WARN)).try_init();
    Ok(writer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_lines_keep_their_released_targets() {
        let line = |target: &str| format!(r#"{{"message":"tidemark::node","target":"{target}"}}"#);
        let check = |target, expected| assert_eq!(with_released_target(line(target)), line(expected));
        check("tidemark::node", "tidemark::server");
        check("tidemark::node::tls::node", "tidemark::server::tls::node");
        check("tidemark::stats::node", "tidemark::stats::node");
        check(module_path!(), "tidemark::server::process::log::tests");
    }

    #[test]
    fn line_breaks_within_an_event_are_escaped() {
        assert_eq!(on_one_line("a\nb\r\u{85}\u{2028}é\n"), "a\\nb\\r\\u0085\\u2028é\n");
    }

    #[test]
    fn long_lines_are_shortened() {
        let long = "x".repeat(LINE_BYTES_MAX);
        assert_eq!(shortened(format!("{long}y\n")), format!("{long}...\n"));
        let json = |text: &str| format!("{}\n", serde_json::json!({ "fields": { "error": text } }));
        assert_eq!(shortened(json(&long)), json(&format!("{}...", &long[..FIELD_BYTES_MAX])));
    }

    #[test]
    fn drain_writes_all_queued_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let writer = LineWriter::start(Some(&path)).unwrap();
        for round in 1..=100 {
            (0..100).for_each(|_| writer.sender().push("a line\n".to_owned()));
            writer.drain();
            assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 100 * round);
        }
    }
}
