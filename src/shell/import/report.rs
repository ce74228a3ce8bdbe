//! Reads from an error response what became of the lines of a request.
//!
//! Tidemark reports it in fields of the response. InfluxDB and Tidemark up to 0.2.0 have only a message,
//! which quotes invalid lines, but merely counts the points that were dropped for their type or time.

use std::collections::BTreeMap;

use serde::Deserialize;
use tidemark_client::internal::{ErrorKind, LineErrors};
use tidemark_line_protocol::Precision;

use super::lines::{check_point, physical_lines};

/// The reason for each rejected line, by its index in the request. All other lines are stored.
pub(crate) type RejectedLines = BTreeMap<usize, String>;

/// The fields that `report=true` adds to an error response.
#[derive(Default, Deserialize)]
pub(crate) struct Report {
    pub may_be_stored: Option<bool>,
    rejected: Option<Vec<Group>>,
}

#[derive(Deserialize)]
struct Group {
    error: String,
    /// One-based physical lines of the request.
    lines: Vec<u64>,
}

impl Report {
    pub(crate) fn parse(body: &str) -> Self {
        serde_json::from_str(body).unwrap_or_default()
    }

    /// Returns whether a response with status 400 blames lines, and not the request.
    pub(crate) fn is_about_lines(&self, kind: ErrorKind) -> bool {
        self.rejected.is_some() || matches!(kind, ErrorKind::PartialWrite | ErrorKind::InvalidLines)
    }

    /// Returns the rejected lines, or `None` if the response does not identify all of them.
    pub(crate) fn rejected_lines(
        &self,
        message: &str,
        lines: &[&[u8]],
        precision: Precision,
    ) -> Option<RejectedLines> {
        let Some(groups) = &self.rejected else { return from_message(message, lines, precision) };
        let mut end = 0;
        let last_lines = Vec::from_iter(lines.iter().map(|line| {
            end += physical_lines(line);
            end
        }));
        let numbers =
            groups.iter().flat_map(|group| group.lines.iter().map(move |number| (number, &group.error)));
        let locate = |(number, reason): (&u64, &String)| {
            let index = last_lines.partition_point(|last| last < number);
            (index < lines.len()).then(|| (index, reason.clone()))
        };
        numbers.map(locate).collect()
    }
}

fn from_message(message: &str, lines: &[&[u8]], precision: Precision) -> Option<RejectedLines> {
    let LineErrors { text, dropped, quotes, starts_with_quote } = LineErrors::parse(message)?;
    // The message may be cut short, and quotes no lines if points were dropped. Our parser finds those lines,
    // and the message adds what only this server refuses, such as unsigned integers.
    let parse_error = |line: &[u8]| match quotes.get(String::from_utf8_lossy(line).trim()) {
        Some(reason) => Some((*reason).to_owned()),
        None => check_point(line, precision).err().map(|error| error.to_string()),
    };
    let mut rejected: RejectedLines =
        lines.iter().enumerate().filter_map(|(index, line)| Some((index, parse_error(line)?))).collect();
    match dropped {
        Some(0) => return (rejected.len() >= quotes.len().max(1)).then_some(rejected),
        Some(dropped) if dropped + rejected.len() == lines.len() => {}
        // No line was valid.
        None if starts_with_quote && rejected.len() == lines.len() => {}
        _ if lines.len() == 1 => {}
        _ => return None,
    }
    for index in 0..lines.len() {
        rejected.entry(index).or_insert_with(|| text.to_owned());
    }
    Some(rejected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_identified_only_if_the_response_accounts_for_them() {
        let lines: [&[u8]; 4] = [b"m s=\"a\nb\" 1\n", b"m v= 2\n", b"m v=3u 3\n", b"m v=4 4\n"];
        let check = |message: &str, body: &str, expected: Option<&[usize]>| {
            let rejected = Report::parse(body).rejected_lines(message, &lines, Precision::Nanosecond);
            assert_eq!(
                rejected.map(|it| Vec::from_iter(it.into_keys())).as_deref(),
                expected,
                "{message}{body}"
            );
        };
        check(
            "",
            r#"{"rejected":[{"error":"a","lines":[5]},{"error":"b","lines":[1,3]}]}"#,
            Some(&[0, 1, 3]),
        );
        check("", r#"{"rejected":[{"error":"a","lines":[6]}]}"#, None);
        check("partial write: unable to parse 'm v= 2': missing field value dropped=0", "", Some(&[1]));
        check("partial write: unable to parse 'm v=3u 3': invalid number dropped=0", "", Some(&[1, 2]));
        check("partial write: unable to parse 'x': a\nunable to parse 'y': b dropped=0", "", None);
        check("partial write: points beyond retention policy dropped=3", "", Some(&[0, 1, 2, 3]));
        check("partial write: points beyond retention policy dropped=2", "", None);
        check("field type conflict", "", None);
    }
}
