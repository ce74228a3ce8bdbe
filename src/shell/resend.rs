//! Decides whether a request may be sent to another node.

use tidemark_influxql::spans::{SpanKind, spans};
use tidemark_line_protocol::{Options, Parser, Point, Precision, Rejection, Scratch, Sink, SinkAction, Step};

use super::statement;

/// When a request may go to another node, from the least to the most restrictive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resend {
    /// After any failure of a node.
    Always,
    /// Not after a hang: the node could execute it when it resumes, and overwrite newer values.
    UnlessHung,
    /// Only if no node can have received it. Even a 503 response can follow partial execution.
    IfUnsent,
    /// It may mean something else on another node, like the id in `KILL QUERY`.
    Never,
}

impl Resend {
    pub(crate) fn for_query(text: &str) -> Self {
        statement::split(text).map(Self::for_statement).max().unwrap_or(Self::Always)
    }

    fn for_statement(text: &str) -> Self {
        let words: Vec<String> = spans(text)
            .into_iter()
            .filter(|span| !matches!(span.kind, SpanKind::Space | SpanKind::Comment))
            .map(|span| text[span.range].to_ascii_uppercase())
            .collect();
        match words.first().map(String::as_str) {
            None | Some("SHOW") => Self::Always,
            Some("SELECT" | "EXPLAIN") if words.iter().all(|word| word != "INTO") => Self::Always,
            Some("KILL") => Self::Never,
            Some(_) => Self::IfUnsent,
        }
    }

    /// Classifies line protocol. A point without a timestamp would get a new one on each attempt.
    pub(crate) fn for_write(lines: &[u8]) -> Self {
        /// Marks points without a timestamp. A point that really has this one is merely not resent.
        const NOW: i64 = i64::MAX / 3;
        struct Classifier(Resend);
        impl Sink for Classifier {
            fn point(&mut self, point: &Point<'_>) -> SinkAction {
                if point.timestamp == NOW {
                    self.0 = Resend::IfUnsent;
                }
                SinkAction::Continue
            }
            fn reject(&mut self, _: u32, _: &Rejection<'_>) {}
        }
        let options =
            Options { precision: Precision::Nanosecond, now: NOW, unsigned: true, validate_keys: false };
        let mut classifier = Classifier(Self::UnlessHung);
        let step = Parser::new(options, Scratch::default()).step(lines, &mut classifier, usize::MAX);
        if step == Step::Done { classifier.0 } else { Self::IfUnsent }
    }
}

#[cfg(test)]
mod tests {
    use super::Resend::{self, Always, IfUnsent, Never, UnlessHung};

    #[test]
    fn only_reading_queries_are_resent() {
        for (text, expected) in [
            ("select \"into\" from m where t = '; drop'; /* c */ show databases;", Always),
            ("SELECT * into n FROM m", IfUnsent),
            ("EXPLAIN ANALYZE SELECT * INTO n FROM m", IfUnsent),
            ("SELECT * FROM /'/; DELETE FROM m", IfUnsent),
            ("SHOW QUERIES; KILL QUERY 1", Never),
        ] {
            assert_eq!(Resend::for_query(text), expected, "{text}");
        }
    }

    #[test]
    fn only_points_with_timestamps_are_resent() {
        for (lines, expected) in [
            ("m v=1 1\n# c\nm s=\"a\nb\" 0\n", UnlessHung),
            ("m v=1 1\nm v=2", IfUnsent),
            ("m s=\"a 1\n\"", IfUnsent),
        ] {
            assert_eq!(Resend::for_write(lines.as_bytes()), expected, "{lines}");
        }
    }
}
