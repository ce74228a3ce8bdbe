//! The headings of an import file: special comments that describe the lines after them.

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
