//! Converts a MessagePack document to a [`QueryResponse`] whose numbers keep their types. A float has the
//! text that it has in the server's JSON, plus `.0` if it would otherwise look like an integer.

use std::io::Read;

use chrono::DateTime;
use serde_json::Value;
use tidemark_calendar::time_zone::Zone;

use super::decoder::{DecodeError, Decoder, Token};
use crate::response::{Message, NumberType, QueryResponse, Series, StatementResult};

type Result<T = ()> = std::result::Result<T, DecodeError>;

/// `zones` has the `tz()` of each statement.
pub(super) fn read_document(input: &mut Decoder<impl Read>, zones: &[Option<Zone>]) -> Result<QueryResponse> {
    let mut response = QueryResponse::default();
    input.map(|input, key| {
        match key {
            b"results" => response.results = read_list(input, |input| read_result(input, zones))?,
            b"error" => response.error = Some(input.text()?),
            _ => input.skip()?,
        }
        Result::Ok(())
    })?;
    Ok(response)
}

fn read_list<R: Read, T>(
    input: &mut Decoder<R>,
    mut read_item: impl FnMut(&mut Decoder<R>) -> Result<T>,
) -> Result<Vec<T>> {
    (0..input.array()?).map(|_| read_item(input)).collect()
}

fn read_result(input: &mut Decoder<impl Read>, zones: &[Option<Zone>]) -> Result<StatementResult> {
    let (mut result, mut zone) = (StatementResult::default(), None);
    input.map(|input, key| {
        match key {
            b"statement_id" => {
                let id = match input.next()? {
                    Token::Small(id) => Some(id.into()),
                    Token::Integer(id) => usize::try_from(id).ok(),
                    Token::Unsigned(id) => usize::try_from(id).ok(),
                    _ => return Err(DecodeError::expected("a statement id")),
                };
                zone = id.and_then(|id: usize| *zones.get(id)?);
            }
            b"series" => result.series = read_list(input, |input| read_series(input, zone))?,
            b"messages" => result.messages = read_list(input, read_message)?,
            b"partial" => result.partial = input.boolean()?,
            b"error" => result.error = Some(input.text()?),
            _ => input.skip()?,
        }
        Result::Ok(())
    })?;
    Ok(result)
}

pub(super) fn read_message(input: &mut Decoder<impl Read>) -> Result<Message> {
    let mut message = Message::default();
    input.map(|input, key| {
        match key {
            b"level" => message.level = input.text()?,
            b"text" => message.text = input.text()?,
            _ => input.skip()?,
        }
        Result::Ok(())
    })?;
    Ok(message)
}

fn read_series(input: &mut Decoder<impl Read>, zone: Option<Zone>) -> Result<Series> {
    let mut series = Series::default();
    input.map(|input, key| {
        match key {
            b"name" => series.name = input.text()?,
            b"tags" => input.map(|input, key| {
                series.tags.insert(String::from_utf8_lossy(key).into_owned(), input.text()?.into());
                Result::Ok(())
            })?,
            b"columns" => series.columns = read_list(input, Decoder::text)?,
            b"values" => {
                series.values = read_list(input, |input| read_row(input, &mut series.number_types, zone))?
            }
            b"partial" => series.partial = input.boolean()?,
            _ => input.skip()?,
        }
        Result::Ok(())
    })?;
    Ok(series)
}

/// Reads a row, and updates the type of each column.
fn read_row(
    input: &mut Decoder<impl Read>,
    types: &mut Vec<Option<NumberType>>,
    zone: Option<Zone>,
) -> Result<Vec<Value>> {
    let mut row = Vec::with_capacity(types.len());
    for _ in 0..input.array()? {
        let (value, number_type) = match input.next()? {
            Token::Null => (Value::Null, None),
            Token::Boolean(value) => (value.into(), None),
            Token::Float(value) => (float(value), Some(NumberType::Float)),
            Token::Small(value) => (value.into(), Some(NumberType::Whole)),
            Token::Integer(value) => (value.into(), Some(NumberType::Integer)),
            Token::Unsigned(value) => (value.into(), Some(NumberType::Unsigned)),
            Token::Time { seconds, nanoseconds } => (time(seconds, nanoseconds, zone)?, None),
            Token::String(text) => (String::from_utf8_lossy(text).into(), None),
            Token::Array(length) => ((0..length).map(|_| input.text()).collect::<Result<_>>()?, None),
            Token::Map(_) => return Err(DecodeError::expected("a value")),
        };
        match types.get_mut(row.len()) {
            Some(known) => *known = number_type.max(*known),
            None => types.push(number_type),
        }
        row.push(value);
    }
    Ok(row)
}

/// As in the server's JSON, an infinity is null.
fn float(value: f64) -> Value {
    let text = match value.abs() {
        0.0 | 1e-6..1e21 if value.fract() == 0.0 => format!("{value}.0"),
        1e-6..1e21 => value.to_string(),
        1e21.. => format!("{value:e}").replace('e', "e+"),
        _ => format!("{value:e}"),
    };
    text.parse().map_or(Value::Null, Value::Number)
}

/// Formats a time of a server that ignores `time_format`, as its JSON would.
fn time(seconds: i64, nanoseconds: u32, zone: Option<Zone>) -> Result<Value> {
    let offset = zone.map_or(0, |zone| zone.offset_at(seconds));
    let time = DateTime::from_timestamp(seconds.saturating_add(offset), nanoseconds)
        .ok_or_else(|| DecodeError::expected("a time"))?;
    let text = time.format("%Y-%m-%dT%H:%M:%S%.9f").to_string();
    let (sign, minutes) = (if offset < 0 { '-' } else { '+' }, offset.abs() / 60);
    let suffix =
        if offset == 0 { "Z".to_owned() } else { format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60) };
    Ok(format!("{}{suffix}", text.trim_end_matches('0').trim_end_matches('.')).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::decoder::tests::encode;

    #[test]
    fn floats_never_look_like_integers() {
        let check = |value: f64, expected: &str| assert_eq!(float(value).to_string(), expected);
        check(0.0, "0.0");
        check(-0.0, "-0.0");
        check(-20.0, "-20.0");
        check(0.1, "0.1");
        check(1e-6, "0.000001");
        check(1.5e-7, "1.5e-7");
        check(1e20, "100000000000000000000.0");
        check(-1e21, "-1e+21");
        check(5e-324, "5e-324");
        check(f64::INFINITY, "null");
        check(f64::NAN, "null");
    }

    #[test]
    fn times_have_no_trailing_zeros() {
        assert_eq!(time(10, 0, None).unwrap(), "1970-01-01T00:00:10Z");
        assert_eq!(time(-1, 500_000_000, None).unwrap(), "1969-12-31T23:59:59.5Z");
    }

    #[test]
    fn document_equals_its_json_and_has_types() {
        let json = r#"{"results":[{"statement_id":0,"messages":[{"level":"warning","text":"w"}],"series":[
            {"name":"m","tags":{"k":"v"},"columns":["a","b","c","d","e"],"partial":true,"values":[
            [1,200,18446744073709551615,2.0,["x"]],[2,3,4,null,true]]}],"partial":true},{"error":"e"}]}"#;
        let mut response = read_document(&mut Decoder::new(&encode(json)[..]), &[]).unwrap();
        let types = std::mem::take(&mut response.results[0].series[0].number_types);
        assert_eq!(response, serde_json::from_str(json).unwrap());
        use NumberType::*;
        assert_eq!(types, [Some(Whole), Some(Integer), Some(Unsigned), Some(Float), None]);
    }

    #[test]
    fn times_have_the_zone_of_their_statement() {
        let zones = [None, Zone::from_name("Asia/Tokyo"), Zone::from_name("America/St_Johns")];
        let check = |id: u8, expected: &str| {
            let series = b"\xa6series\x91\x81\xa6values\x91\x91\xc7\x0c\x05\0\0\0\0\0\0\0\0\0\0\0\x01";
            let bytes = [&b"\x82\xacstatement_id"[..], &[id], series].concat();
            let result = read_result(&mut Decoder::new(&bytes[..]), &zones).unwrap();
            assert_eq!(result.series[0].values[0][0], expected);
        };
        check(0, "1970-01-01T00:00:00.000000001Z");
        check(1, "1970-01-01T09:00:00.000000001+09:00");
        check(2, "1969-12-31T20:30:00.000000001-03:30");
    }
}
