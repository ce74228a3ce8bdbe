//! Percent-decoded request parameters, from the query string or a form body.

use crate::error::ApiError;

/// Boolean parameters that turn on a protection, and are therefore parsed strictly: an invalid value is an
/// error. See [`Parameters::is_enabled`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum SafetyParameter {
    /// Rejects statements that change data or metadata.
    ReadOnly,
    /// Escapes CSV values that a spreadsheet would evaluate as formulas.
    Spreadsheet,
}

impl SafetyParameter {
    const ALL: [Self; 2] = [Self::ReadOnly, Self::Spreadsheet];

    fn name(self) -> &'static str {
        match self {
            Self::ReadOnly => "readonly",
            Self::Spreadsheet => "spreadsheet",
        }
    }
}

/// Parameters in order of appearance. Form fields precede the query string, so they take precedence.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub(crate) fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|pair| !pair.is_empty()).filter_map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            // Ignore malformed pairs, as Go does. Keep a malformed safety parameter so that `is_enabled`
            // returns an error for it.
            let is_retained = (!pair.contains(';') && has_valid_escapes(pair))
                || SafetyParameter::ALL.iter().any(|parameter| parameter.name() == name);
            is_retained.then(|| (decode(name), decode(value)))
        });
        Self(pairs.collect())
    }

    /// Returns the first value of `name`, or an empty string.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.find(name).unwrap_or_default()
    }

    pub(crate) fn find(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns whether the first value of `name` is "true".
    pub(crate) fn is_true(&self, name: &str) -> bool {
        self.get(name) == "true"
    }

    /// Returns whether any value of a safety parameter is true, in the URL or in the form. A value that is
    /// not a boolean is an error, because ignoring it would silently leave the protection off.
    pub(crate) fn is_enabled(&self, parameter: SafetyParameter) -> Result<bool, ApiError> {
        let name = parameter.name();
        let mut values = self.iter().filter(|(key, _)| *key == name);
        values.try_fold(false, |is_enabled, (_, value)| match value.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" | "yes" | "y" | "on" => Ok(true),
            "false" | "f" | "0" | "no" | "n" | "off" => Ok(is_enabled),
            _ => Err(ApiError::bad_request(format!("invalid {name} {value:?} (use true or false)"))),
        })
    }

    /// Inserts `others` at the front, so that they take precedence.
    pub(crate) fn prepend(&mut self, mut others: Self) {
        others.0.append(&mut self.0);
        self.0 = others.0;
    }

    pub(crate) fn push(&mut self, name: &str, value: String) {
        self.0.push((name.to_owned(), value));
    }

    pub(crate) fn allocated_bytes(&self) -> u64 {
        self.0.iter().map(|pair| (size_of_val(pair) + pair.0.capacity() + pair.1.capacity()) as u64).sum()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

/// Returns the text to parse. A query sent from a file may start with a byte order mark. Whitespace is
/// trimmed so that error positions match InfluxDB's.
pub(super) fn trim_query(value: &str) -> &str {
    value.trim_start_matches('\u{feff}').trim()
}

/// Returns whether two hex digits follow every percent sign.
fn has_valid_escapes(text: &str) -> bool {
    text.as_bytes().split(|byte| *byte == b'%').skip(1).all(|rest| hex_byte(rest).is_some())
}

/// Returns the value of the two hex digits that `text` starts with.
fn hex_byte(text: &[u8]) -> Option<u8> {
    let digit = |at: usize| char::from(*text.get(at)?).to_digit(16);
    Some((16 * digit(0)? + digit(1)?) as u8)
}

/// Decodes `%41` and `+`. Invalid escapes are left unchanged, and invalid UTF-8 becomes U+FFFD.
pub(crate) fn decode(text: &str) -> String {
    if !text.bytes().any(|byte| byte == b'%' || byte == b'+') {
        return text.to_owned();
    }
    let (mut out, mut rest) = (Vec::with_capacity(text.len()), text.as_bytes());
    while let [first, others @ ..] = rest {
        let byte;
        (byte, rest) = match *first {
            b'+' => (b' ', others),
            b'%' if let Some(byte) = hex_byte(others) => (byte, &others[2..]),
            byte => (byte, others),
        };
        out.push(byte);
    }
    String::from_utf8(out).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_values_are_decoded_and_the_first_wins() {
        let parameters =
            Parameters::parse("q=SELECT+%2A%20FROM%20m&rp=%zz&db=%&db=a%3Db&db=other&empty=&flag&%zz=x");
        assert_eq!(parameters.get("q"), "SELECT * FROM m");
        assert_eq!(parameters.get("db"), "a=b");
        assert_eq!((parameters.find("empty"), parameters.find("flag")), (Some(""), Some("")));
        assert_eq!((parameters.find("rp"), parameters.find("%zz")), (None, None));
        assert_eq!(parameters.find("none"), None);
    }

    #[test]
    fn malformed_escapes_are_kept_and_invalid_utf8_is_replaced() {
        for (text, expected) in [
            ("", ""),
            ("+a++b+", " a  b "),
            ("%2B+%2b%20", "+ + "),
            ("%2541", "%41"),
            ("é%C3%a9%00", "éé\0"),
            ("%", "%"),
            ("%4", "%4"),
            ("%zz%%41", "%zz%A"),
            ("%+4%4+1", "% 4%4 1"),
            ("%é", "%é"),
            ("a%FF%C3+%A9", "a\u{fffd}\u{fffd} \u{fffd}"),
        ] {
            assert_eq!(decode(text), expected, "{text}");
        }
    }

    #[test]
    fn form_takes_precedence_over_query_string() {
        let mut parameters = Parameters::parse("db=url&epoch=ms");
        parameters.prepend(Parameters::parse("db=form"));
        assert_eq!((parameters.get("db"), parameters.get("epoch")), ("form", "ms"));
    }
}
