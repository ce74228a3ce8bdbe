//! Decides whether a request may be sent to another node. Unlike the client library, the shell has parsers.

use tidemark_client::internal::Resend;
use tidemark_influxql::spans::{SpanKind, spans};
use tidemark_line_protocol::{Options, Parser, Point, Precision, Rejection, Scratch, Sink, SinkAction, Step};

use super::statement;

pub(crate) fn for_query(text: &str) -> Resend {
    statement::split(text).map(for_statement).max().unwrap_or(Resend::Always)
}

fn for_statement(text: &str) -> Resend {
    let words: Vec<String> = spans(text)
        .into_iter()
        .filter(|span| !matches!(span.kind, SpanKind::Space | SpanKind::Comment))
        .map(|span| text[span.range].to_ascii_uppercase())
        .collect();
    match words.first().map(String::as_str) {
        None | Some("SHOW") => Resend::Always,
        Some("SELECT" | "EXPLAIN") if words.iter().all(|word| word != "INTO") => Resend::Always,
        Some("KILL") => Resend::Never,
        Some(_) => Resend::IfUnsent,
    }
}

/// Classifies line protocol. A point without a timestamp would get a new one on each attempt.
pub(crate) fn for_write(lines: &[u8]) -> Resend {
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
    let mut classifier = Classifier(Resend::UnlessHung);
    let step = Parser::new(options, Scratch::default()).step(lines, &mut classifier, usize::MAX);
    if step == Step::Done { classifier.0 } else { Resend::IfUnsent }
}

#[cfg(test)]
mod tests {
    use super::Resend::{Always, IfUnsent, Never, UnlessHung};
    use super::{for_query, for_write};

    #[test]
    fn only_reading_queries_are_resent() {
        for (text, expected) in [
            ("select \"into\" from m where t = '; drop'; /* c */ show databases;", Always),
            ("SELECT * into n FROM m", IfUnsent),
            ("EXPLAIN ANALYZE SELECT * INTO n FROM m", IfUnsent),
            ("SELECT * FROM /'/; DELETE FROM m", IfUnsent),
            ("SHOW QUERIES; KILL QUERY 1", Never),
        ] {
            assert_eq!(for_query(text), expected, "{text}");
        }
    }

    #[test]
    fn only_points_with_timestamps_are_resent() {
        for (lines, expected) in [
            ("m v=1 1\n# c\nm s=\"a\nb\" 0\n", UnlessHung),
            ("m v=1 1\nm v=2", IfUnsent),
            ("m s=\"a 1\n\"", IfUnsent),
        ] {
            assert_eq!(for_write(lines.as_bytes()), expected, "{lines}");
        }
    }
}
