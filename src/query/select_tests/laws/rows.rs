//! Results as rows of named values, and their comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::case::{Outcome, Stop, ensure};
use crate::result::{Cell, Cells, Series};

/// Allows for another order of floating-point operations.
const TOLERANCE: f64 = 1e-9;

/// The tags in the data. A column of that name repeats the tag.
pub(super) const STORED_TAGS: [&str; 2] = ["h", "r"];

/// Returns the tag if this is a further column of one, such as `h_1`. `*` makes one of a GROUP BY tag that is
/// already a column.
pub(super) fn repeated_tag(column: &str) -> Option<&str> {
    column.split_once('_').map(|it| it.0).filter(|tag| STORED_TAGS.contains(tag))
}

#[derive(Clone)]
pub(super) struct Row {
    pub measurement: String,
    pub time: i64,
    /// The columns and tags by name, so that a tag equals the column that `*` makes of it. Nulls and empty
    /// tags are omitted.
    pub values: BTreeMap<String, Cell>,
}

impl Row {
    pub(super) fn number(&self, name: &str) -> Option<f64> {
        match self.values.get(name)? {
            Cell::Float(value) => Some(*value),
            Cell::Integer(value) => Some(*value as f64),
            Cell::Unsigned(value) => Some(*value as f64),
            _ => None,
        }
    }

    pub(super) fn tag(&self, name: &str) -> String {
        if let Some(Cell::String(value)) = self.values.get(name) { text(value) } else { String::new() }
    }

    /// Returns the key of the row's series in a result that is grouped by `tags`.
    pub(super) fn series(&self, tags: &[String]) -> String {
        tags.iter().fold(self.measurement.clone(), |key, tag| format!("{key},{tag}={}", self.tag(tag)))
    }

    /// Moves the [repeated tags](repeated_tag) that are not among `columns` to their tags, which must agree.
    pub(super) fn merge_repeated_tags(&mut self, columns: &[String]) -> Outcome {
        for name in Vec::from_iter(self.values.keys().filter(|it| repeated_tag(it).is_some()).cloned()) {
            let Some(value) = self.values.remove(&name).filter(|it| *it != Cell::text("")) else { continue };
            let target = repeated_tag(&name).filter(|_| !columns.contains(&name)).unwrap_or(&name);
            let other = self.values.insert(target.to_owned(), value.clone());
            ensure(other.is_none_or(|it| it == value), || format!("{name} differs from {target} in {self}"))?;
        }
        Ok(())
    }

    /// Returns whether the measurement, names, types and values are the same.
    fn matches(&self, other: &Self) -> bool {
        self.measurement == other.measurement
            && self.values.keys().eq(other.values.keys())
            && self.values.values().zip(other.values.values()).all(|pair| match pair {
                (Cell::Float(a), Cell::Float(b)) => is_close(*a, *b, 1.0),
                (a, b) => a == b,
            })
    }
}

impl fmt::Display for Row {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} time={}", self.measurement, self.time)?;
        self.values.iter().try_for_each(|(name, value)| match value {
            Cell::String(value) => write!(out, " {name}={:?}", text(value)),
            value => write!(out, " {name}={value:?}"),
        })
    }
}

#[derive(Default)]
pub(super) struct Table {
    /// Without the time. Like `tags`, it is empty if there are no rows.
    pub columns: Vec<String>,
    pub tags: Vec<String>,
    pub rows: Vec<Row>,
    /// The columns whose cells do not share one type.
    pub mixed_columns: BTreeSet<String>,
}

impl Table {
    pub(super) fn new(chunks: &[Series]) -> Self {
        let mut table = Self::default();
        for chunk in chunks.iter().filter(|chunk| chunk.rows() > 0) {
            table.columns = chunk.columns[1..].iter().map(|name| text(name)).collect();
            let tags = chunk.tags.iter().map(|(key, value)| (text(key), Cell::String(value.clone())));
            let mut tags = BTreeMap::from_iter(tags);
            table.tags = tags.keys().cloned().collect();
            let empty = Cell::text("");
            tags.retain(|_, value| *value != empty);
            let columns = table.columns.iter().zip(&chunk.values[1..]);
            let mixed = columns.filter(|(_, cells)| matches!(cells, Cells::Mixed(_)));
            table.mixed_columns.extend(mixed.map(|(name, _)| name.clone()));
            for at in 0..chunk.rows() {
                let Cell::Time(time) = chunk.values[0].get(at) else { panic!("no time in the first column") };
                let mut values = tags.clone();
                for (name, column) in table.columns.iter().zip(&chunk.values[1..]) {
                    let value = column.get(at);
                    let is_tag = name == "bucket" || STORED_TAGS.contains(&name.as_str());
                    if value != Cell::Null && !(value == empty && is_tag) {
                        values.insert(name.clone(), value);
                    }
                }
                table.rows.push(Row { measurement: text(&chunk.name), time, values });
            }
        }
        table
    }

    /// Returns the timestamps of each series, in the order of the result.
    pub(super) fn times(&self) -> BTreeMap<String, Vec<i64>> {
        let mut times = BTreeMap::<_, Vec<_>>::new();
        for row in &self.rows {
            times.entry(row.series(&self.tags)).or_default().push(row.time);
        }
        times
    }

    /// Checks that `is_ordered` holds for consecutive timestamps of each series.
    pub(super) fn check_order(&self, is_ordered: impl Fn(i64, i64) -> bool) -> Outcome {
        for (series, times) in self.times() {
            for pair in times.windows(2) {
                ensure(is_ordered(pair[0], pair[1]), || format!("{series} is out of order: {pair:?}"))?;
            }
        }
        Ok(())
    }

    /// Returns the sum of the column `x` for each series.
    pub(super) fn totals(&self) -> Sums {
        self.rows.iter().map(|row| (row.series(&self.tags), row.number("x").unwrap_or(0.0))).collect()
    }

    /// Returns the column `x` for each series and window.
    pub(super) fn by_window(&self) -> Sums {
        let key = |row: &Row| format!("{} time={}", row.series(&self.tags), row.time);
        self.rows.iter().map(|row| (key(row), row.number("x").unwrap_or(0.0))).collect()
    }
}

/// Sums by key. A missing key counts as 0.
#[derive(Default)]
pub(super) struct Sums(BTreeMap<String, f64>);

impl Sums {
    pub(super) fn add(&mut self, terms: impl IntoIterator<Item = (String, f64)>) {
        for (key, value) in terms {
            *self.0.entry(key).or_default() += value;
        }
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.add(other.0);
    }

    pub(super) fn check_equals(&self, expected: &Self, what: &str) -> Outcome {
        let scale = expected.0.values().fold(1.0, |scale, it| it.abs().max(scale));
        for key in expected.0.keys().chain(self.0.keys()) {
            let [a, b] = [expected, self].map(|sums| sums.0.get(key).copied().unwrap_or(0.0));
            ensure(is_close(a, b, scale), || format!("{what}, for {key}: expected {a}, got {b}"))?;
        }
        Ok(())
    }
}

impl FromIterator<(String, f64)> for Sums {
    fn from_iter<T: IntoIterator<Item = (String, f64)>>(terms: T) -> Self {
        let mut sums = Self::default();
        sums.add(terms);
        sums
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns whether two numbers differ only by rounding, if their terms were as large as `scale`.
pub(super) fn is_close(a: f64, b: f64, scale: f64) -> bool {
    a == b || (a - b).abs() <= TOLERANCE * a.abs().min(b.abs()).max(scale)
}

/// Checks that both have the same rows equally often, in any order.
pub(super) fn check_same_rows(expected: &[Row], actual: &[Row]) -> Outcome {
    let counts = format!("expected {} rows, got {}", expected.len(), actual.len());
    let mut unmatched = BTreeMap::<i64, Vec<&Row>>::new();
    for row in actual {
        unmatched.entry(row.time).or_default().push(row);
    }
    let mut missing = None;
    for row in expected {
        let candidates = unmatched.entry(row.time).or_default();
        match candidates.iter().position(|it| it.matches(row)) {
            Some(at) => _ = candidates.remove(at),
            None => missing = missing.or(Some(row)),
        }
    }
    let same_time = missing.and_then(|row| unmatched[&row.time].first());
    let unexpected = same_time.or(unmatched.values().flatten().next()).copied();
    if missing.is_none() && unexpected.is_none() {
        return Ok(());
    }
    let [missing, unexpected] = [missing, unexpected].map(|it| it.map_or("none".to_owned(), Row::to_string));
    Err(Stop::Failed(format!("{counts}\n     missing:    {missing}\n     unexpected: {unexpected}")))
}
