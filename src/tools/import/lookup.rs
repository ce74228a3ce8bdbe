//! Looks up values of the source on the target.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::model::{TimeRange, series_key};
use tidemark_influxql::{quote_ident, quote_string};

use super::source::SourceGroup;
use crate::Result;
use crate::common::admin_client::AdminClient;

/// Returns `None` for a name that InfluxQL may be unable to express.
pub(super) fn as_query_text(name: &[u8]) -> Option<&str> {
    str::from_utf8(name).ok().filter(|name| !name.contains(char::is_control))
}

/// Returns whether a query would take this key for something other than a tag or field.
pub(super) fn is_reserved(key: &str) -> bool {
    key.eq_ignore_ascii_case("time") || key == "_name"
}

/// Returns the times within `range` at which the target has values for all `fields` of the series `key`.
pub(super) fn times_on_target(
    key: &str,
    fields: &[&str],
    range: TimeRange,
    group: &SourceGroup,
    target: &AdminClient,
) -> Result<BTreeSet<i64>> {
    let (key, text) = (key.as_bytes(), |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned());
    let tags = BTreeMap::from_iter(series_key::tags(key).map(|(name, value)| (text(&name), text(&value))));
    let conditions = tags
        .iter()
        .filter(|(name, _)| !is_reserved(name))
        .map(|(name, value)| format!(" AND {}::tag = {}", quote_ident(name), quote_string(value)));
    let conditions = Vec::from_iter(conditions);
    let columns = Vec::from_iter(fields.iter().map(|field| format!("{}::field", quote_ident(field))));
    let from = [&group.database, &group.policy, &text(&series_key::measurement(key))];
    let response = target.select(&format!(
        "SELECT {} FROM {} WHERE time >= {} AND time < {}{} GROUP BY *",
        columns.join(", "),
        from.map(|name| quote_ident(name)).join("."),
        range.start,
        range.end,
        conditions.concat()
    ))?;
    // Series with further tags match too.
    let exact = response.series().filter(|series| {
        series.tags.iter().all(|(name, value)| *value == tags.get(name).map_or("", String::as_str))
    });
    let rows = exact.flat_map(|series| &series.values).filter(|row| row.iter().all(|it| !it.is_null()));
    Ok(rows.filter_map(|row| row.first()?.as_i64()).collect())
}
