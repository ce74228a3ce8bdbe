//! Classifies the text of a value, and writes it as line protocol. The digits of a float are copied, so that
//! only the server rounds it.

use tidemark_line_protocol::format::put_string;
use tidemark_model::FieldType;

/// What a cell shows about the type of its column and about the decimal mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    Whole,
    /// A whole number that a float would change.
    Long,
    /// `007`, which may be an identifier.
    Padded,
    /// A number only with a decimal point: `0.196` or `1,234.5`.
    Point,
    /// A number only with a decimal comma: `1,5` or `1.234,5`.
    Comma,
    /// `1.234`
    PointOrGroup,
    /// `1,234`
    CommaOrGroup,
    Boolean,
    Text,
    /// An empty cell in a file that does not tell an empty string from a missing value.
    Empty,
}

/// Why a cell does not fit its type: the rest of a sentence that starts with the cell.
pub(crate) struct Mismatch(pub &'static str);

/// A number's text in parts. `whole` may have marks between groups of thousands.
struct Number<'a> {
    is_negative: bool,
    whole: &'a [u8],
    fraction: &'a [u8],
    exponent: &'a [u8],
    is_grouped: bool,
}

/// A float holds any number with this many digits.
const EXACT_DIGITS_MAX: usize = 15;

impl<'a> Number<'a> {
    fn parse(text: &'a str, has_decimal_comma: bool) -> Option<Self> {
        let (decimal, group) = if has_decimal_comma { (b',', b'.') } else { (b'.', b',') };
        let digits = |text: &[u8]| text.iter().position(|byte| !byte.is_ascii_digit()).unwrap_or(text.len());
        let unsigned =
            |text: &'a [u8]| if matches!(text.first(), Some(b'+' | b'-')) { &text[1..] } else { text };
        let (is_negative, text) = (text.starts_with('-'), unsigned(text.as_bytes()));
        let lead = digits(text);
        let mut end = lead;
        while text.get(end) == Some(&group) {
            if !(1..=3).contains(&lead) || text[0] == b'0' || digits(&text[end + 1..]) != 3 {
                return None;
            }
            end += 4;
        }
        let (whole, rest) = text.split_at(end);
        let (fraction, exponent) = match rest.split_first() {
            Some((mark, rest)) if *mark == decimal => rest.split_at(digits(rest)),
            _ => rest.split_at(0),
        };
        let is_exponent = match exponent {
            [] => true,
            [b'e' | b'E', power @ ..] => (1..=digits(unsigned(power))).contains(&unsigned(power).len()),
            _ => false,
        };
        let number = Self { is_negative, whole, fraction, exponent, is_grouped: end > lead };
        (is_exponent && whole.len() + fraction.len() > 0).then_some(number)
    }

    fn put_whole(&self, out: &mut Vec<u8>) {
        if self.is_negative {
            out.push(b'-');
        }
        match self.whole {
            [] => out.push(b'0'),
            whole if self.is_grouped => out.extend(whole.iter().filter(|byte| byte.is_ascii_digit())),
            whole => out.extend_from_slice(whole),
        }
    }

    fn whole_text(&self) -> String {
        let mut text = Vec::new();
        self.put_whole(&mut text);
        String::from_utf8_lossy_owned(text)
    }

    /// Returns whether this is a whole number that is neither a float nor the way in which one is printed.
    fn is_long(&self) -> bool {
        if self.whole.len() <= EXACT_DIGITS_MAX || !self.fraction.is_empty() || !self.exponent.is_empty() {
            return false;
        }
        let text = self.whole_text();
        let digits = text.trim_start_matches(['-', '0']);
        digits
            .parse::<f64>()
            .is_ok_and(|float| float.to_string() != digits && format!("{float:.0}") != digits)
    }

    fn put_float(&self, out: &mut Vec<u8>) -> Result<(), Mismatch> {
        if self.is_long() {
            return Err(Mismatch("has too many digits for a float"));
        }
        let start = out.len();
        self.put_whole(out);
        if !self.fraction.is_empty() {
            out.push(b'.');
            out.extend_from_slice(self.fraction);
        }
        out.extend_from_slice(self.exponent);
        let may_overflow = !self.exponent.is_empty() || self.whole.len() > EXACT_DIGITS_MAX;
        if may_overflow && !String::from_utf8_lossy(&out[start..]).parse().is_ok_and(f64::is_finite) {
            return Err(Mismatch("is out of range"));
        }
        Ok(())
    }

    fn put_integer(&self, out: &mut Vec<u8>, is_unsigned: bool) -> Result<(), Mismatch> {
        if !self.exponent.is_empty() || self.fraction.iter().any(|digit| *digit != b'0') {
            return Err(Mismatch("is not an integer"));
        }
        let start = out.len();
        self.put_whole(out);
        let text = str::from_utf8(&out[start..]).unwrap_or_default();
        let fits = if is_unsigned { text.parse::<u64>().is_ok() } else { text.parse::<i64>().is_ok() };
        out.push(if is_unsigned { b'u' } else { b'i' });
        if fits { Ok(()) } else { Err(Mismatch("is out of range")) }
    }
}

/// Returns whether a cell has no value, unless its column holds strings.
pub(crate) fn is_missing(cell: &str) -> bool {
    let text = cell.trim_ascii();
    text.is_empty() || text.eq_ignore_ascii_case("nan")
}

/// Classifies a cell that is not missing.
pub(crate) fn shape(cell: &str, has_decimal_comma: bool) -> Shape {
    let text = cell.trim_ascii();
    if let Some(number) = Number::parse(text, false) {
        let may_be_group = number.is_grouped || number.fraction.len() == 3;
        return match (may_be_group && Number::parse(text, true).is_some(), number.is_grouped) {
            (true, true) => Shape::CommaOrGroup,
            (true, false) => Shape::PointOrGroup,
            (false, is_grouped) if is_grouped || !number.fraction.is_empty() => Shape::Point,
            _ if number.is_long() => Shape::Long,
            _ if matches!(number.whole, [b'0', _, ..]) => Shape::Padded,
            _ => Shape::Whole,
        };
    }
    // Without the flag, `192.168.100.200` is no sign of a decimal comma.
    if (has_decimal_comma || text.contains(',')) && Number::parse(text, true).is_some() {
        return Shape::Comma;
    }
    if is_any(text, &["true", "false"]) { Shape::Boolean } else { Shape::Text }
}

fn is_any(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| word.eq_ignore_ascii_case(text))
}

/// Returns whether a number is already as `put_float` would write it, as most are.
fn is_plain_float(text: &str, has_decimal_comma: bool) -> bool {
    let text = text.strip_prefix('-').unwrap_or(text).as_bytes();
    let whole = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    (1..=EXACT_DIGITS_MAX).contains(&whole)
        && match &text[whole..] {
            [] => true,
            [b'.', fraction @ ..] => {
                !has_decimal_comma && !fraction.is_empty() && fraction.iter().all(u8::is_ascii_digit)
            }
            _ => false,
        }
}

#[inline]
pub(crate) fn put_value(
    out: &mut Vec<u8>,
    cell: &str,
    field_type: FieldType,
    has_decimal_comma: bool,
) -> Result<(), Mismatch> {
    let text = cell.trim_ascii();
    let number = || Number::parse(text, has_decimal_comma).ok_or(Mismatch("is not a number"));
    match field_type {
        FieldType::Float if is_plain_float(text, has_decimal_comma) => out.extend_from_slice(text.as_bytes()),
        FieldType::Float => number()?.put_float(out)?,
        FieldType::Integer | FieldType::Unsigned => {
            number()?.put_integer(out, field_type == FieldType::Unsigned)?
        }
        FieldType::Boolean if is_any(text, &["true", "t", "yes", "y", "1"]) => out.extend_from_slice(b"true"),
        FieldType::Boolean if is_any(text, &["false", "f", "no", "n", "0"]) => {
            out.extend_from_slice(b"false")
        }
        FieldType::Boolean => return Err(Mismatch("is not a boolean")),
        FieldType::String => put_string(out, cell.as_bytes()),
    }
    Ok(())
}

/// Writes a cell that is in the syntax of line protocol, such as `1i` or `"text"`.
pub(crate) fn put_literal(out: &mut Vec<u8>, cell: &str) -> Result<(), Mismatch> {
    let text = cell.trim_ascii();
    let invalid = Mismatch("is not a value in line protocol");
    if let Some(inner) = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
        let unescaped = inner.replace(r"\\", "").replace("\\\"", "");
        out.extend_from_slice(text.as_bytes());
        return if unescaped.contains('"') || unescaped.ends_with('\\') { Err(invalid) } else { Ok(()) };
    }
    let (text, field_type) = match text.as_bytes().last() {
        Some(b'i') => (&text[..text.len() - 1], FieldType::Integer),
        Some(b'u') => (&text[..text.len() - 1], FieldType::Unsigned),
        _ if is_any(text, &["true", "t", "false", "f"]) => (text, FieldType::Boolean),
        _ => (text, FieldType::Float),
    };
    if text.contains(',') {
        Err(invalid)
    } else {
        put_value(out, text, field_type, false).map_err(|_| invalid)
    }
}

/// Checks that line protocol can express a name or a tag value.
pub(crate) fn check_name(name: &str) -> Result<(), Mismatch> {
    let bytes = name.as_bytes();
    for (at, byte) in bytes.iter().enumerate() {
        match (byte, bytes.get(at + 1)) {
            (b'\n' | b'\r', _) => return Err(Mismatch("has a line break")),
            (b'\t' | 0, _) if at == 0 => return Err(Mismatch("starts with a control character")),
            (b'\\', None | Some(b',' | b' ' | b'=' | b'"')) => {
                return Err(Mismatch("has a backslash that line protocol cannot express"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks the key of a tag or a field.
pub(crate) fn check_key(name: &str) -> Result<(), Mismatch> {
    match name {
        "" => Err(Mismatch("is empty")),
        "time" => Err(Mismatch("is reserved for the time")),
        _ => check_name(name),
    }
}

pub(crate) fn check_measurement(name: &str) -> Result<(), Mismatch> {
    match name.as_bytes().first() {
        None => Err(Mismatch("is empty")),
        Some(b'#') => Err(Mismatch("starts with #")),
        Some(_) => check_name(name),
    }
}
