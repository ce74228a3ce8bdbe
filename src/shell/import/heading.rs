//! The headings of an import file: special comments that describe the lines after them.

use tidemark_influxql::{Parameters, parse_query};

use super::lines::{is_point, resembles_point};

/// The meaning of a line.
pub(crate) enum Content {
    Heading(Heading),
    /// A comment or a blank line.
    Nothing,
    Point,
    Statements,
    /// The file's first content is neither InfluxQL nor line protocol, so its format is not supported.
    Unknown,
}

/// The part of the file that is being read.
#[derive(Default)]
pub(crate) struct Section {
    pub is_dml: bool,
    /// True once a `# DDL` heading or a statement has been read.
    pub has_statements: bool,
}

impl Section {
    /// Classifies the next line. A point where a statement is expected starts the DML section, as in a file
    /// without headings.
    pub(crate) fn read(&mut self, line: &[u8]) -> Content {
        if let Some(heading) = Heading::parse(line) {
            self.is_dml = heading != Heading::Ddl;
            self.has_statements |= !self.is_dml;
            return Content::Heading(heading);
        }
        if matches!(line.trim_ascii_start().first(), None | Some(b'#')) {
            return Content::Nothing;
        }
        if self.is_dml {
            return Content::Point;
        }
        let is_valid = parse_query(&String::from_utf8_lossy(line), &Parameters::new()).is_ok();
        if !is_valid && (is_point(line) || !self.has_statements && resembles_point(line)) {
            self.is_dml = true;
            return Content::Point;
        }
        self.has_statements |= is_valid;
        if self.has_statements { Content::Statements } else { Content::Unknown }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Heading {
    /// `# DDL`: statements follow.
    Ddl,
    /// `# DML`: line protocol follows.
    Dml,
    /// `# CONTEXT-DATABASE: name`: line protocol for this database follows.
    Database(String),
    /// `# CONTEXT-RETENTION-POLICY: name`: line protocol for this retention policy follows.
    Policy(String),
}

impl Heading {
    /// Parses a heading, ignoring case and surrounding whitespace.
    pub(crate) fn parse(line: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(line.trim_ascii().strip_prefix(b"#")?).ok()?.trim();
        let (keyword, name) =
            text.split_once(':').map_or((text, None), |(keyword, name)| (keyword, Some(name.trim())));
        let name = name.map(str::to_owned);
        match (keyword.trim().to_ascii_uppercase().as_str(), name) {
            ("DDL", None) => Some(Self::Ddl),
            ("DML", None) => Some(Self::Dml),
            ("CONTEXT-DATABASE", Some(name)) => Some(Self::Database(name)),
            ("CONTEXT-RETENTION-POLICY", Some(name)) => Some(Self::Policy(name)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headings_ignore_case_and_whitespace() {
        for line in ["# DML", "#DML", "  # dml \r", "# Dml"] {
            assert_eq!(Heading::parse(line.as_bytes()), Some(Heading::Dml), "{line:?}");
        }
        assert_eq!(Heading::parse(b"# DDL"), Some(Heading::Ddl));
        for line in ["# CONTEXT-DATABASE: a:b", "#context-database:a:b\r", "# Context-Database : a:b"] {
            assert_eq!(
                Heading::parse(line.as_bytes()),
                Some(Heading::Database("a:b".to_owned())),
                "{line:?}"
            );
        }
        assert_eq!(Heading::parse(b"# CONTEXT-RETENTION-POLICY:rp"), Some(Heading::Policy("rp".to_owned())));
        for line in ["# INFLUXDB EXPORT: 1677 - 2262", "# DML of today", "# CONTEXT-DATABASE", "m v=1", ""] {
            assert_eq!(Heading::parse(line.as_bytes()), None, "{line:?}");
        }
    }
}
