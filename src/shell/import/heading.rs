//! The headings of an import file: special comments that describe the lines after them.

#[derive(Debug, PartialEq, Eq)]
pub enum Heading {
    /// `# DDL`: statements follow.
    Definitions,
    /// `# DML`: line protocol follows.
    Lines,
    /// `# CONTEXT-DATABASE: name`: line protocol for this database follows.
    Database(String),
    /// `# CONTEXT-RETENTION-POLICY: name`: line protocol for this retention policy follows.
    Policy(String),
}

impl Heading {
    /// Parses a heading, ignoring case and surrounding whitespace.
    pub fn of(line: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(line.trim_ascii().strip_prefix(b"#")?).ok()?.trim();
        let (word, name) =
            text.split_once(':').map_or((text, None), |(word, name)| (word, Some(name.trim())));
        let name = name.map(str::to_owned);
        match (word.trim().to_ascii_uppercase().as_str(), name) {
            ("DDL", None) => Some(Self::Definitions),
            ("DML", None) => Some(Self::Lines),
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
    fn headings_are_known_as_people_write_them() {
        for line in ["# DML", "#DML", "  # dml \r", "# Dml"] {
            assert_eq!(Heading::of(line.as_bytes()), Some(Heading::Lines), "{line:?}");
        }
        assert_eq!(Heading::of(b"# DDL"), Some(Heading::Definitions));
        for line in ["# CONTEXT-DATABASE: a:b", "#context-database:a:b\r", "# Context-Database : a:b"] {
            assert_eq!(Heading::of(line.as_bytes()), Some(Heading::Database("a:b".to_owned())), "{line:?}");
        }
        assert_eq!(Heading::of(b"# CONTEXT-RETENTION-POLICY:rp"), Some(Heading::Policy("rp".to_owned())));
        for line in ["# INFLUXDB EXPORT: 1677 - 2262", "# DML of today", "# CONTEXT-DATABASE", "m v=1", ""] {
            assert_eq!(Heading::of(line.as_bytes()), None, "{line:?}");
        }
    }
}
