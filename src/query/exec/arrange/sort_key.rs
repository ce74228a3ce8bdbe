//! Encodes values as bytes that sort in the order of ORDER BY. No encoding is a prefix of another.

use tidemark_engine::scan::filter::cast_value;
use tidemark_model::Value;

use crate::plan::Plan;
use crate::plan::operators::SortKey;
use crate::rows::SeriesId;

/// Replaces `out` with the key of a row. `value` returns one of its columns.
pub(super) fn encode(out: &mut Vec<u8>, keys: &[SortKey], time: i64, value: impl Fn(usize) -> Option<Value>) {
    out.clear();
    for key in keys {
        push_value(out, key.column.map_or(Some(Value::Integer(time)), &value), key.ascending);
    }
}

/// Appends the name and the tags. Those of an outer query come first in `dimensions`, which must not affect
/// the order.
pub(super) fn push_series(out: &mut Vec<u8>, plan: &Plan, series: &SeriesId) {
    let mut tags = Vec::from_iter(plan.dimensions.iter().zip(&series.tags));
    tags.sort_unstable();
    push_text(out, &series.name);
    for (name, text) in tags {
        if let Some((_, kind)) = plan.numeric_tags.iter().find(|tag| tag.0 == *name) {
            push_value(out, cast_value(Value::String(text.clone()), *kind), true);
        }
        push_text(out, text);
    }
}

pub(super) fn push_value(out: &mut Vec<u8>, value: Option<Value>, ascending: bool) {
    // NaN is returned as null, and nulls are last in both directions.
    let value = value.filter(|value| !matches!(value, Value::Float(number) if number.is_nan()));
    out.push(u8::from(value.is_none()));
    let start = out.len();
    match value {
        None => {}
        Some(Value::Float(number)) => push_number(out, number, 0),
        Some(Value::Integer(number)) => push_integer(out, number.into()),
        Some(Value::Unsigned(number)) => push_integer(out, number.into()),
        Some(Value::Boolean(boolean)) => out.push(boolean.into()),
        Some(Value::String(text)) => push_text(out, &text),
    }
    if !ascending {
        out[start..].iter_mut().for_each(|byte| *byte = !*byte);
    }
}

/// An integer is the nearest float and its rounding error, so that numbers of all types compare exactly.
fn push_integer(out: &mut Vec<u8>, number: i128) {
    push_number(out, number as f64, (number - number as f64 as i128) as i16);
}

fn push_number(out: &mut Vec<u8>, number: f64, error: i16) {
    // Adding zero turns -0 into 0.
    let bits = (number + 0.0).to_bits();
    out.extend((if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }).to_be_bytes());
    out.extend((error ^ i16::MIN).to_be_bytes());
}

fn push_text(out: &mut Vec<u8>, text: &[u8]) {
    for byte in text {
        out.push(*byte);
        out.extend((*byte == 0).then_some(1));
    }
    out.extend([0, 0]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_like_their_values_with_nulls_last() {
        use Value::*;
        let numbers = [
            Float(f64::MIN),
            Integer(i64::MIN),
            Integer(i64::MIN + 1),
            Float(-0.5),
            Integer(0),
            Integer(i64::MAX - 1),
            Integer(i64::MAX),
            Unsigned(u64::MAX),
        ];
        let strings = ["", "\0", "\0\0", "a", "a\0", "ab"].map(|text| String(text.into()));
        for (mut values, ascending) in [true, false]
            .into_iter()
            .flat_map(|ascending| [(numbers.to_vec(), ascending), (strings.to_vec(), ascending)])
        {
            if !ascending {
                values.reverse();
            }
            let keys = values.iter().map(Some).chain([None]).map(|value| {
                let mut key = Vec::new();
                encode(&mut key, &[SortKey { column: Some(0), ascending }], 0, |_| value.cloned());
                key
            });
            assert!(keys.is_sorted_by(|a, b| a < b), "{values:?}");
        }
    }
}
