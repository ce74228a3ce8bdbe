//! A process-wide buffer of recent warnings and errors, for remote inspection. Any thread may add to it.

use std::fmt::{Debug, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use tidemark_influxql::redact_tokens;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::cores::Warning;
use crate::http::log_queue::truncated;

/// Capacity of the buffer. The oldest lines are evicted first.
const LINES_MAX: usize = 200;

/// The message and each field are cut to this length. The server log has more of them.
const FIELD_BYTES_MAX: usize = 4 << 10;

/// A ring buffer of log lines, implemented as a bounded channel.
#[derive(Clone)]
pub(crate) struct RecentWarnings {
    sender: flume::Sender<Warning>,
    receiver: flume::Receiver<Warning>,
}

impl Default for RecentWarnings {
    fn default() -> Self {
        let (sender, receiver) = flume::bounded(LINES_MAX);
        Self { sender, receiver }
    }
}

impl RecentWarnings {
    fn add(&self, mut line: Warning) {
        while let Err(flume::TrySendError::Full(unsent)) = self.sender.try_send(line) {
            let _ = self.receiver.try_recv();
            line = unsent;
        }
    }

    /// Returns the lines, oldest first, by draining the channel and putting them back. Lines logged during
    /// the call may therefore end up out of order.
    pub(crate) fn list(&self) -> Vec<Warning> {
        let lines: Vec<_> = self.receiver.drain().collect();
        lines.iter().cloned().for_each(|line| self.add(line));
        lines
    }
}

impl<S: Subscriber> Layer<S> for RecentWarnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut parts = EventFields::default();
        event.record(&mut parts);
        let time_ms =
            SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64);
        let is_error = *event.metadata().level() == Level::ERROR;
        let loggable = |text: &str| truncated(redact_tokens(text).into_owned(), FIELD_BYTES_MAX);
        let fields = parts.fields.into_iter().map(|(name, value)| (name, loggable(&value)));
        let text = loggable(&parts.text);
        self.add(Warning { time_ms, is_error, text, fields: fields.collect() });
    }
}

/// A log event's message and fields.
#[derive(Default)]
struct EventFields {
    text: String,
    fields: Vec<(&'static str, String)>,
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        match field.name() {
            "message" => _ = write!(self.text, "{value:?}"),
            name => self.fields.push((name, format!("{value:?}"))),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.text.push_str(value),
            name => self.fields.push((name, value.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn the_newest_lines_are_kept_with_their_fields() {
        let recent = RecentWarnings::default();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(recent.clone()), || {
            for at in 0..LINES_MAX + 5 {
                tracing::warn!(at, query = %"SELECT 1", "slow query");
            }
            tracing::error!("the end");
        });
        for _ in 0..2 {
            let lines = recent.list();
            assert_eq!(lines.len(), LINES_MAX);
            assert_eq!(
                (lines[0].text.as_str(), &lines[0].fields[0]),
                ("slow query", &("at", "6".to_owned()))
            );
            assert_eq!(lines[0].fields[1], ("query", "SELECT 1".to_owned()));
            assert!(lines.last().is_some_and(|line| line.is_error && line.text == "the end"));
        }
    }
}
