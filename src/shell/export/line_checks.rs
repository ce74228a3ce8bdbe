//! Finds the values that the JSON of a line protocol export has changed or left out without a warning.
//!
//! As for Parquet, such a value is a problem of the export. The checks cost further queries, so they run only
//! where there is a reason for doubt, and they report only what they find. What they can neither prove nor
//! rule out is a warning.

use std::collections::BTreeSet;

use tidemark_influxql::quote_ident;

use super::pieces::{Piece, TimesSeen};
use super::server::{Server, escape_invalid, unreadable_key};
use crate::connection::{RowVisitor, Tags, Token};
use crate::error::Result;
use crate::response::Series;

/// A query reads a field as the first of these types that its shards have. It converts the other numbers to
/// that type, and skips the rest.
const TYPES_BY_PREFERENCE: [&str; 5] = ["float", "integer", "unsigned", "string", "boolean"];

const INVALID_BYTES: &str =
    "has bytes that are not valid UTF-8, which are replaced; use a backup to copy them";

/// Returns the `listed` types that a query which reads a field as `planned` would not return as they are.
pub(super) fn hidden_types(planned: &str, listed: &[String]) -> impl Iterator<Item = &'static str> {
    let later = TYPES_BY_PREFERENCE.into_iter().skip_while(move |it| *it != planned).skip(1);
    later.filter(move |it| listed.iter().any(|name| name == it))
}

/// Returns a statement that has a row if a field may have a value of a [hidden type](hidden_types). It is for
/// servers without `stored_types`.
///
/// A cast cannot tell numbers apart, because it converts them. But Tidemark evaluates a condition on the
/// stored value, and `|` applies only to integers. InfluxDB converts first, so this finds none of its
/// numbers. Its shard groups have one type each, so it can hide one only where they overlap. See
/// [`has_whole_number`] and [`has_rounded_integer`].
pub(super) fn type_probe(from: &str, field: &str, hidden: &str, piece: &Piece) -> String {
    let field = quote_ident(field);
    let test = match hidden {
        "integer" => "| -1 < 0",
        "unsigned" => "| -1 > 0",
        _ => return format!("SELECT {field}::{hidden} FROM {from}{} LIMIT 1", piece.condition()),
    };
    select_where(from, &format!("{field}::field"), piece, &format!("{field}::field {test}")) + " LIMIT 1"
}

fn select_where(from: &str, column: &str, piece: &Piece, test: &str) -> String {
    let condition = piece.condition();
    let keyword = if condition.is_empty() { "WHERE" } else { "AND" };
    format!("SELECT {column} FROM {from}{condition} {keyword} {test}")
}

/// Returns whether a field has a value that InfluxDB may have converted from an integer. That proves nothing,
/// because a stored `2.0` and a converted `2i` give the same results.
pub(super) fn has_whole_number(server: &Server<'_>, from: &str, field: &str, piece: &Piece) -> Result<bool> {
    let column = format!("{}::field", quote_ident(field));
    let statement = select_where(from, &column, piece, &format!("{column} % 1 = 0")) + " LIMIT 1";
    Ok(!server.rows(&statement)?.is_empty())
}

/// Returns whether a field has an integer that no float equals, so that reading it as one has changed it.
pub(super) fn has_rounded_integer(
    server: &Server<'_>,
    from: &str,
    field: &str,
    piece: &Piece,
) -> Result<bool> {
    const EXACT_MAX: i64 = 1 << f64::MANTISSA_DIGITS;
    let column = format!("{}::integer", quote_ident(field));
    let test = format!("({column} > {EXACT_MAX} OR {column} < -{EXACT_MAX})");
    let mut is_rounded = false;
    server.stream(&select_where(from, &column, piece, &test), piece.chunk_rows, |series| {
        let mut integers = series.values.iter().filter_map(|row| row.get(1)?.as_i64());
        // A float beyond the range of `i64` arrives as one of its ends, which both convert back unchanged.
        is_rounded |= integers.any(|integer| integer as f64 as i64 != integer);
        Ok(())
    })?;
    Ok(is_rounded)
}

/// Returns whether a series has U+FFFD, with which JSON replaces invalid UTF-8. It may also be stored.
pub(super) fn has_replacement(series: &Series) -> bool {
    let values = series.tags.values().chain(series.values.iter().flatten()).filter_map(|it| it.as_str());
    let keys = series.tags.keys().chain(&series.columns).map(String::as_str);
    keys.chain(values).any(|text| text.contains(char::REPLACEMENT_CHARACTER))
}

/// Adds a problem for each tag and field whose key is not UTF-8. Only the listings show this reliably,
/// because Tidemark's wildcards return no values for such a key.
pub(super) fn find_invalid_keys(
    server: &Server<'_>,
    database: &str,
    from: &str,
    problems: &mut BTreeSet<String>,
) -> Result {
    for (keyword, kind) in [("TAG", "tag"), ("FIELD", "field")] {
        let rows = server.list_exact(&format!("SHOW {keyword} KEYS ON {database} FROM {from}"))?;
        let keys = rows.iter().filter_map(|row| row.strings.first());
        problems.extend(keys.filter(|key| str::from_utf8(key).is_err()).map(|key| unreadable_key(kind, key)));
    }
    Ok(())
}

/// Runs a statement with exact bytes, and adds a problem for each tag and field whose values are not UTF-8.
pub(super) fn find_invalid_values(
    server: &Server<'_>,
    statement: &str,
    piece: &Piece,
    seen: &mut TimesSeen,
    problems: &mut BTreeSet<String>,
) -> Result {
    let mut check = Utf8Check { seen, problems, columns: Vec::new() };
    server.stream_exact(statement, piece.chunk_rows, &mut check)
}

/// Like [`find_invalid_values`], for a server that has only JSON. It cannot name the tag or field.
pub(super) fn find_replaced_bytes(
    server: &Server<'_>,
    statement: &str,
    piece: &Piece,
    seen: &mut TimesSeen,
    problems: &mut BTreeSet<String>,
) -> Result {
    let is_replaced = server.stream_and_check_utf8(statement, piece.chunk_rows, |series| {
        series.values.iter().filter_map(|row| row.first()?.as_i64()).for_each(|time| seen.add(time));
        Ok(())
    })?;
    problems.extend(is_replaced.then(|| format!("a tag or field {INVALID_BYTES}")));
    Ok(())
}

struct Utf8Check<'a> {
    seen: &'a mut TimesSeen,
    problems: &'a mut BTreeSet<String>,
    columns: Vec<Vec<u8>>,
}

fn utf8_problem(kind: &str, key: &[u8], value: &[u8]) -> Option<String> {
    str::from_utf8(value).is_err().then(|| format!("the {kind} {} {INVALID_BYTES}", escape_invalid(key)))
}

impl RowVisitor for Utf8Check<'_> {
    fn columns(&mut self, names: Vec<Vec<u8>>) {
        self.columns = names;
    }

    fn series(&mut self, _: &[u8], tags: &Tags) -> Result {
        self.problems.extend(tags.iter().filter_map(|(key, value)| utf8_problem("tag", key, value)));
        Ok(())
    }

    fn cell(&mut self, column: usize, value: Token<'_>) -> Result {
        let key = self.columns.get(column).ok_or("the response has too many columns")?;
        match (column, value) {
            (0, Token::Integer(time)) => self.seen.add(time),
            (_, Token::String(text)) => self.problems.extend(utf8_problem("field", key, text)),
            _ => {}
        }
        Ok(())
    }

    fn end_row(&mut self, _: usize) -> Result {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::export::pieces::ALL_TIME;

    #[test]
    fn only_less_preferred_types_can_be_hidden() {
        let listed = ["boolean", "float", "integer"].map(String::from);
        let check = |planned, expected: &[&str]| {
            assert_eq!(Vec::from_iter(hidden_types(planned, &listed)), expected);
        };
        check("float", &["integer", "boolean"]);
        check("integer", &["boolean"]);
        check("boolean", &[]);
        check("field", &[]);
    }

    #[test]
    fn probe_adds_its_test_to_the_condition() {
        let check = |hidden, time, expected: &str| {
            let probe = type_probe("m", "v", hidden, &Piece::new(time, 1));
            assert_eq!(probe, format!("SELECT {expected} LIMIT 1"));
        };
        let later = || 1..=*ALL_TIME.end();
        check("integer", ALL_TIME, "v::field FROM m WHERE v::field | -1 < 0");
        check("unsigned", later(), "v::field FROM m WHERE time >= 1 AND v::field | -1 > 0");
        check("string", later(), "v::string FROM m WHERE time >= 1");
    }
}
