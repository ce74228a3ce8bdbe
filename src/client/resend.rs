//! Decides whether a request may be sent to another node. The crate has no parsers, so the checks are
//! conservative: they can refuse a harmless request, but never allow a harmful one.

/// When a request may go to another node, from the least to the most restrictive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resend {
    /// Executing it twice adds no points. A write that a hung node executes late can still overwrite newer
    /// values; see [`Client::retry_for`](crate::Client::retry_for).
    Always,
    /// Not after a hang: the node could execute it when it resumes, and overwrite newer values.
    UnlessHung,
    /// Only if no node can have received it. Even a 503 response can follow partial execution.
    IfUnsent,
    /// It may mean something else on another node, like the id in `KILL QUERY`.
    Never,
}

impl Resend {
    /// Classifies InfluxQL. Semicolons and keywords count even within quotes and comments.
    pub(crate) fn for_query(text: &str) -> Self {
        let text = text.to_ascii_uppercase();
        let words = || text.split(|char: char| !char.is_ascii_alphabetic() && char != '_');
        let mut statements = text.split(';').map(str::trim).filter(|statement| !statement.is_empty());
        let is_read =
            |statement: &str| ["SELECT", "SHOW", "EXPLAIN"].iter().any(|verb| statement.starts_with(verb));
        if statements.all(is_read) && words().all(|word| word != "INTO") {
            Self::Always
        } else if words().any(|word| word == "KILL") && words().any(|word| word == "QUERY") {
            Self::Never
        } else {
            Self::IfUnsent
        }
    }

    /// Classifies line protocol. A point without a timestamp would get a new one on each attempt.
    pub(crate) fn for_write(lines: &str) -> Self {
        let mut rest = lines.as_bytes().trim_ascii_start();
        while !rest.is_empty() {
            let is_comment = rest.starts_with(b"#");
            let end = if is_comment { rest.iter().position(|byte| *byte == b'\n') } else { point_end(rest) };
            let (line, remainder) = rest.split_at(end.unwrap_or(rest.len()));
            let last_word = line.trim_ascii_end().rsplit(|byte| *byte == b' ').next().unwrap_or_default();
            if !is_comment && !last_word.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-') {
                return Self::IfUnsent;
            }
            rest = remainder.trim_ascii_start();
        }
        Self::Always
    }
}

/// Returns the position of the first newline that is not in a string field.
fn point_end(lines: &[u8]) -> Option<usize> {
    let (mut in_fields, mut in_string, mut is_escaped, mut at_value) = (false, false, false, false);
    lines.iter().position(|&byte| {
        let starts_value = std::mem::take(&mut at_value);
        match byte {
            b'\n' if !in_string => return true,
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b' ' => in_fields = true,
            b'=' => at_value = in_fields && !in_string,
            b'"' => in_string = starts_value,
            _ => {}
        }
        false
    })
}

#[cfg(test)]
mod tests {
    use super::Resend::{self, Always, IfUnsent, Never};

    #[test]
    fn only_reading_queries_are_resent() {
        for (text, expected) in [
            ("select bytes_into from m; show databases;", Always),
            ("SELECT *into\"n\" FROM m", IfUnsent),
            ("SHOW DATABASES; /* SELECT */ DELETE FROM m", IfUnsent),
            ("kill query 1", Never),
        ] {
            assert_eq!(Resend::for_query(text), expected, "{text}");
        }
    }

    #[test]
    fn only_points_with_timestamps_are_resent() {
        for (lines, expected) in [
            ("m v=1 -1\r\n\n# c\nm s=\"a\\\"\nb=\" 2\n", Always),
            ("m v=1 1\nm v=2", IfUnsent),
            ("m s=\"a 1\n# \"", IfUnsent),
            ("m\\ n,t=\" v=1\nm v=1 1", IfUnsent),
        ] {
            assert_eq!(Resend::for_write(lines), expected, "{lines}");
        }
    }
}
