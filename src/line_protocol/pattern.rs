//! Precomputed matchers with which the fast path checks that a line has a given row layout.
//!
//! A row layout is a measurement plus the names and types of a line's fields, in order.

use tidemark_model::FieldType;

use super::limits::FAST_NAME_BYTES_MAX;
use super::predict::{EXPECTED_BYTES, ExpectedText};

/// Matchers for the measurement and field names of a row layout.
#[derive(Debug, Clone)]
pub(super) struct RowLayoutPattern {
    measurement: ExpectedText,
    /// True if the measurement needs no escapes and can be matched literally at the start of a line.
    is_literal: bool,
    pub fields: Vec<FieldPattern>,
}

#[derive(Debug, Clone)]
pub(super) struct FieldPattern {
    pub field_type: FieldType,
    /// True for an integer field whose name is short enough for `fast::read_small_integer`.
    pub try_small_integer: bool,
    /// The field name, followed by `=`.
    pub name: ExpectedText,
}

impl RowLayoutPattern {
    /// Builds the pattern. Returns `None` if a field name needs escapes or is too long for the fast path.
    pub(crate) fn new(measurement: &[u8], fields: &[(FieldType, Vec<u8>)]) -> Option<Self> {
        let is_literal = |name: &[u8]| {
            name.len() <= FAST_NAME_BYTES_MAX
                && !name.iter().any(|byte| matches!(byte, b',' | b'=' | b' ' | b'"' | b'\\' | b'\n'))
                && !matches!(name.first(), None | Some(b'\t' | 0))
        };
        let pattern = |(field_type, name): &(FieldType, Vec<u8>)| FieldPattern {
            field_type: *field_type,
            try_small_integer: *field_type == FieldType::Integer && name.len() + 1 < EXPECTED_BYTES,
            name: ExpectedText::new(&[name.as_slice(), b"="].concat()),
        };
        fields.iter().all(|(_, name)| is_literal(name)).then(|| Self {
            measurement: ExpectedText::new(measurement),
            is_literal: is_literal(measurement) && !measurement.starts_with(b"#"),
            fields: fields.iter().map(pattern).collect(),
        })
    }

    /// Returns the end of the measurement name if it matches at `at`. This is a prefix match, so the caller
    /// must check that a delimiter follows.
    #[inline(always)]
    pub(crate) fn name_end(&self, body: &[u8], at: usize) -> Option<usize> {
        (self.is_literal && self.measurement.matches_at(body, at))
            .then(|| at + self.measurement.length as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_name_that_needs_escapes_has_no_pattern() {
        for name in [b"a b".as_slice(), b"\ta", b"a,b", b""] {
            assert!(RowLayoutPattern::new(b"m", &[(FieldType::Float, name.to_vec())]).is_none());
        }
        assert!(RowLayoutPattern::new(b"m", &[(FieldType::Float, b"a".to_vec())]).is_some());
    }
}
