//! Versions resolve conflicting writes of a point, because replicas may receive batches in different orders.
//! A version is the write's hybrid logical clock (HLC) timestamp and node ID.
//!
//! The higher version wins, field by field. Rows that may still conflict with another write store their
//! versions in extra columns, so any code that moves, slices or stores rows preserves them. The names of
//! these columns start with a newline, which line protocol cannot produce:
//!
//! ```text
//! "\n"          row version: the highest version merged into the row; absent means oldest
//! "\n" + field  version of a value, if it differs from the row version; empty means oldest
//! ```
//!
//! A version is 16 big-endian bytes (HLC timestamp, then node ID), so byte order equals version order.
//! Unversioned values are older than versioned ones, unless the file that they came from has a *floor*: a
//! version that all its unversioned values count as newer than (see [`Rows::set_version_floor`]). Between
//! unversioned values or equal versions, the last to arrive wins.

use std::collections::BTreeSet;
use std::ops::Range;

use tidemark_model::{FieldType, TimeRange};

use super::column::{Bitmap, Column, ColumnData};
use super::rows::{Field, Rows};
use crate::binary_struct;

/// The version of a batch or delete. The higher version wins. The default is older than any write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The hybrid logical clock's reading, in nanoseconds since the Unix epoch.
    pub timestamp: u64,
    /// The node and core that read the clock. It breaks ties.
    pub issuer: u64,
}

impl Version {
    #[inline]
    pub const fn new(timestamp: u64, issuer: u64) -> Self {
        Self { timestamp, issuer }
    }
}

binary_struct!(Version { timestamp, issuer });

/// The name of the row version column, and the name prefix of per-field version columns.
const VERSION_COLUMN_NAME: &[u8] = b"\n";

/// Returns whether `name` is the name of a version column.
pub fn is_version_column(name: &[u8]) -> bool {
    name.starts_with(VERSION_COLUMN_NAME)
}

/// Returns the names of all version columns that can apply to these fields.
pub(crate) fn column_names_for(fields: &[Vec<u8>]) -> Vec<Vec<u8>> {
    std::iter::once(VERSION_COLUMN_NAME.to_vec())
        .chain(fields.iter().map(|field| column_name_for(field)))
        .collect()
}

fn column_name_for(field: &[u8]) -> Vec<u8> {
    [VERSION_COLUMN_NAME, field].concat()
}

/// Returns the name and type of the row version column.
pub(crate) fn row_version_field() -> Field {
    Field { name: VERSION_COLUMN_NAME.to_vec(), field_type: FieldType::String }
}

/// Encodes a version for storage in a column.
#[inline]
pub(crate) fn to_bytes(Version { timestamp, issuer }: Version) -> [u8; 16] {
    (u128::from(timestamp) << 64 | u128::from(issuer)).to_be_bytes()
}

/// A view of the version columns of a set of rows.
struct VersionColumns<'r> {
    row_versions: Option<&'r Column>,
    /// The per-field version column of each column, if it has one.
    value_versions: Vec<Option<&'r Column>>,
}

impl<'r> VersionColumns<'r> {
    fn new(rows: &'r Rows) -> Self {
        let finder = rows.finder();
        let find = |name: &[u8]| finder.position(name).map(|at| &rows.columns[at]);
        let value_versions = rows.fields.iter().map(|field| find(&column_name_for(&field.name))).collect();
        Self { row_versions: find(VERSION_COLUMN_NAME), value_versions }
    }

    fn row_version(&self, row: usize) -> &'r [u8] {
        self.row_versions.and_then(|column| string_at(column, row)).unwrap_or_default()
    }

    fn value_version(&self, column: usize, row: usize) -> &'r [u8] {
        self.value_versions[column]
            .and_then(|column| string_at(column, row))
            .unwrap_or_else(|| self.row_version(row))
    }
}

fn string_at(column: &Column, row: usize) -> Option<&[u8]> {
    match &column.data {
        ColumnData::String(strings) if column.is_present(row) => Some(strings.get(row)),
        _ => None,
    }
}

/// Returns `order` with each group of equal timestamps stably sorted by version. `ends` holds the end offset
/// of each group.
fn sort_groups_by_version<'r>(order: &[u32], ends: &[u32], version: impl Fn(usize) -> &'r [u8]) -> Vec<u32> {
    let mut order = order.to_vec();
    let mut start = 0;
    for &end in ends {
        let rows = &mut order[start..end as usize];
        if rows.len() > 1 {
            rows.sort_by_key(|&row| version(row as usize));
        }
        start = end as usize;
    }
    order
}

impl Rows {
    /// Returns whether there are any version columns.
    pub(crate) fn has_versions(&self) -> bool {
        self.fields.iter().any(|field| is_version_column(&field.name))
    }

    /// Merges rows with equal timestamps by version. `order` lists all rows by timestamp, and the i-th
    /// timestamp's rows end at `ends[i]`.
    pub(super) fn merge_by_version(&mut self, order: &[u32], ends: &[u32]) {
        let versions = VersionColumns::new(self);
        let rows = sort_groups_by_version(order, ends, |row| versions.row_version(row));
        let newest: Vec<&[u8]> =
            ends.iter().map(|&end| versions.row_version(rows[end as usize - 1] as usize)).collect();
        let (mut fields, mut columns, mut value_versions) = (Vec::new(), Vec::new(), Vec::new());
        for field_columns in self.columns_by_name() {
            let (first, name) = (field_columns[0], &self.fields[field_columns[0]].name);
            if is_version_column(name) {
                continue;
            }
            let order = sort_groups_by_version(order, ends, |row| versions.value_version(first, row));
            let winners = self.last_with_value(&field_columns, &order, ends);
            for &at in &field_columns {
                fields.push(self.fields[at].clone());
                columns.push(self.columns[at].gather(&winners));
            }
            let mut overrides = Column::empty(FieldType::String);
            for (&row, newest) in winners.iter().zip(&newest) {
                let winner = self.column_with_value(&field_columns, row as usize);
                let version = winner.map(|at| versions.value_version(at, row as usize));
                overrides.push_string(version.filter(|version| version != newest));
            }
            value_versions.push((column_name_for(name), overrides));
        }
        let mut row_versions = Column::empty(FieldType::String);
        newest.iter().for_each(|version| row_versions.push_string((!version.is_empty()).then_some(version)));
        self.times = ends.iter().map(|&end| self.times[order[end as usize - 1] as usize]).collect();
        (self.fields, self.columns) = (fields, columns);
        self.put_versions(row_versions, value_versions);
    }

    /// Appends the version columns that have at least one value.
    fn put_versions(&mut self, row_versions: Column, value_versions: Vec<(Vec<u8>, Column)>) {
        let version_columns =
            std::iter::once((VERSION_COLUMN_NAME.to_vec(), row_versions)).chain(value_versions);
        for (name, column) in version_columns.filter(|(_, column)| column.has_values()) {
            self.fields.push(Field { name, field_type: FieldType::String });
            self.columns.push(column);
        }
    }

    /// Removes the versions within `replicated`, the range of versions that can no longer conflict with
    /// another write. The values stay and become unversioned. Also removes any floor added by
    /// [`set_version_floor`](Self::set_version_floor).
    pub(crate) fn strip_versions(&mut self, replicated: &Range<Version>) {
        if !self.has_versions() {
            return;
        }
        let (versions, from, to) =
            (VersionColumns::new(self), to_bytes(replicated.start), to_bytes(replicated.end));
        let is_retained =
            |version: &&[u8]| version.len() == from.len() && !(&from[..]..&to[..]).contains(version);
        let (mut row_versions, mut value_versions) = (Column::empty(FieldType::String), Vec::new());
        (0..self.len())
            .for_each(|row| row_versions.push_string(Some(versions.row_version(row)).filter(is_retained)));
        // All types of a field share one version column.
        let mut seen = BTreeSet::new();
        for (at, column) in versions.value_versions.iter().enumerate() {
            let Some(column) = column.filter(|_| seen.insert(&self.fields[at].name)) else { continue };
            let mut retained = Column::empty(FieldType::String);
            for row in 0..self.len() {
                let version =
                    string_at(column, row).map(|version| if is_retained(&version) { version } else { &[] });
                // An empty version is redundant if the row has no version either.
                retained.push_string(
                    version.filter(|version| !version.is_empty() || row_versions.is_present(row)),
                );
            }
            value_versions.push((column_name_for(&self.fields[at].name), retained));
        }
        let mut at = 0;
        while at < self.fields.len() {
            if is_version_column(&self.fields[at].name) {
                self.fields.remove(at);
                self.columns.remove(at);
            } else {
                at += 1;
            }
        }
        self.put_versions(row_versions, value_versions);
    }

    /// Keeps only the values that have a version of at least `since`, along with their versions.
    pub(crate) fn retain_versions_since(&mut self, since: Version) {
        let (versions, since) = (VersionColumns::new(self), to_bytes(since));
        let mut newest: Vec<&[u8]> = vec![&[]; self.len()];
        let (mut fields, mut columns, mut value_versions) = (Vec::new(), Vec::new(), Vec::new());
        for field_columns in self.columns_by_name() {
            let name = &self.fields[field_columns[0]].name;
            if is_version_column(name) {
                continue;
            }
            let mut field_versions: Vec<&[u8]> = vec![&[]; self.len()];
            for at in field_columns {
                let mut retained = Column::empty(self.columns[at].field_type());
                for (row, (field_versions, newest)) in field_versions.iter_mut().zip(&mut newest).enumerate()
                {
                    let version = versions.value_version(at, row);
                    // A floor is longer than a version.
                    let is_within = version.len() == since.len() && version >= &since[..];
                    let value = self.columns[at].get(row).filter(|_| is_within);
                    retained.push(value.as_ref());
                    if value.is_some() {
                        (*field_versions, *newest) = (version, version.max(*newest));
                    }
                }
                fields.push(self.fields[at].clone());
                columns.push(retained);
            }
            value_versions.push((column_name_for(name), field_versions));
        }
        let retained: Vec<u32> =
            (0..self.len() as u32).filter(|&row| !newest[row as usize].is_empty()).collect();
        let strings = |value_at: &dyn Fn(usize) -> Option<Vec<u8>>| {
            let mut column = Column::empty(FieldType::String);
            retained.iter().for_each(|&row| column.push_string(value_at(row as usize).as_deref()));
            column
        };
        let row_versions = strings(&|row| Some(newest[row].to_vec()));
        let value_versions = value_versions.into_iter().map(|(name, field_versions)| {
            let differs_from_row =
                |row: usize| !field_versions[row].is_empty() && field_versions[row] != newest[row];
            (name, strings(&|row| differs_from_row(row).then(|| field_versions[row].to_vec())))
        });
        let value_versions = value_versions.collect();
        (self.fields, self.columns) = (fields, columns);
        self.retain_positions(&retained);
        self.put_versions(row_versions, value_versions);
    }

    /// Gives all values the same version.
    pub(crate) fn set_version(&mut self, version: Version) {
        self.strip_versions(&(Version::default()..Version::new(u64::MAX, u64::MAX)));
        let (mut row_versions, bytes) = (Column::empty(FieldType::String), to_bytes(version));
        self.times.iter().for_each(|_| row_versions.push_string(Some(&bytes)));
        self.put_versions(row_versions, Vec::new());
    }

    /// Makes unversioned values count as just newer than `floor` in later merges.
    pub(crate) fn set_version_floor(&mut self, floor: Version) {
        if floor == Version::default() {
            return;
        }
        // With an extra byte, the value sorts after `floor` and before the next version.
        let mut bytes = to_bytes(floor).to_vec();
        bytes.push(0);
        for (field, column) in self.fields.iter().zip(&mut self.columns) {
            if is_version_column(&field.name) {
                let mut filled = Column::empty(FieldType::String);
                for row in 0..column.len() {
                    let version =
                        string_at(column, row).or((field.name == VERSION_COLUMN_NAME).then_some(&[][..]));
                    filled.push_string(
                        version.map(|version| if version.is_empty() { &bytes[..] } else { version }),
                    );
                }
                *column = filled;
            }
        }
        if self.fields.iter().all(|field| field.name != VERSION_COLUMN_NAME) {
            let mut row_versions = Column::empty(FieldType::String);
            self.times.iter().for_each(|_| row_versions.push_string(Some(&bytes)));
            self.put_versions(row_versions, Vec::new());
        }
    }

    /// Removes the values of the selected fields, and then the rows that have no value. If `before` is set,
    /// removes only values with a lower version.
    pub(crate) fn remove_fields(&mut self, selects: impl Fn(&[u8]) -> bool, before: Option<Version>) {
        let is_dropped = |field: &Field| selects(&field.name) && !is_version_column(&field.name);
        if !self.fields.iter().any(is_dropped) {
            return;
        }
        let (versions, before) = (VersionColumns::new(self), before.map(to_bytes));
        let mut replacements = Vec::new();
        for (at, field) in self.fields.iter().enumerate().filter(|(_, field)| is_dropped(field)) {
            let mut newer = Column::empty(field.field_type);
            for row in 0..self.len() {
                let is_newer = before.is_some_and(|before| versions.value_version(at, row) >= &before[..]);
                newer.push(is_newer.then(|| self.columns[at].get(row)).flatten().as_ref());
            }
            replacements.push((at, newer));
        }
        for (at, newer) in replacements.into_iter().rev() {
            if newer.has_values() {
                self.columns[at] = newer;
            } else {
                self.fields.remove(at);
                self.columns.remove(at);
            }
        }
        let values: Vec<usize> =
            (0..self.fields.len()).filter(|at| !is_version_column(&self.fields[*at].name)).collect();
        let has_value = |row: &u32| self.column_with_value(&values, *row as usize).is_some();
        let retained: Vec<u32> = (0..self.len() as u32).filter(has_value).collect();
        if retained.len() < self.len() {
            self.retain_positions(&retained);
        }
    }

    /// Removes the values within `range` whose version is lower than `before`. The rows must be sorted.
    pub(crate) fn remove_older(&mut self, range: TimeRange, before: Version) {
        if !self.has_versions() {
            return self.remove(range);
        }
        let (versions, before) = (VersionColumns::new(self), to_bytes(before));
        let mut has_values = vec![false; self.len()];
        let mut columns = Vec::with_capacity(self.columns.len());
        for (at, column) in self.columns.iter().enumerate() {
            if is_version_column(&self.fields[at].name) {
                columns.push(column.clone());
                continue;
            }
            let mut retained = Column::empty(column.field_type());
            for (row, has_values) in has_values.iter_mut().enumerate() {
                let is_retained =
                    !range.contains(self.times[row]) || versions.value_version(at, row) >= &before[..];
                let value = column.get(row).filter(|_| is_retained);
                *has_values |= value.is_some();
                retained.push(value.as_ref());
            }
            columns.push(retained);
        }
        let retained: Vec<u32> = (0..self.len() as u32).filter(|&row| has_values[row as usize]).collect();
        self.columns = columns;
        self.retain_positions(&retained);
    }
}

impl Column {
    /// Appends one row to a string column.
    pub(crate) fn push_string(&mut self, value: Option<&[u8]>) {
        let rows = self.len();
        if let ColumnData::String(strings) = &mut self.data {
            strings.push(value.unwrap_or_default());
        }
        if value.is_none() && self.present.is_none() {
            self.present = Some(Bitmap::filled(rows, true));
        }
        if let Some(present) = &mut self.present {
            present.push(value.is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use tidemark_model::Value;

    use super::*;

    /// A write: timestamp, version (0 for none) and a subset of three fields.
    type TestWrite = (i64, u64, Vec<(u8, i64)>);

    fn row((time, version, fields): &TestWrite) -> Rows {
        let mut rows = Rows { times: vec![*time], ..Rows::default() };
        for (field, value) in fields {
            rows.fields.push(Field { name: vec![b'a' + field], field_type: FieldType::Integer });
            rows.columns.push(Column::from_value(&Value::Integer(*value)));
        }
        if *version > 0 {
            rows.fields.push(row_version_field());
            rows.columns
                .push(Column::from_value(&Value::String(to_bytes(Version::new(*version, 1)).to_vec())));
        }
        rows
    }

    /// Maps a timestamp and field name to a version and value.
    type Model = BTreeMap<(i64, Vec<u8>), (u64, i64)>;

    fn put(model: &mut Model, (time, version, fields): &TestWrite) {
        for (field, value) in fields {
            let current = model.entry((*time, vec![b'a' + field])).or_insert((*version, *value));
            if current.0 <= *version {
                *current = (*version, *value);
            }
        }
    }

    fn read(rows: &Rows) -> Model {
        let versions = VersionColumns::new(rows);
        let mut model = Model::new();
        for (at, field) in rows.fields.iter().enumerate().filter(|(_, field)| !is_version_column(&field.name))
        {
            for (row, time) in rows.times.iter().enumerate() {
                let Some(Value::Integer(value)) = rows.columns[at].get(row) else { continue };
                let version = versions
                    .value_version(at, row)
                    .first_chunk()
                    .map_or(0, |hlc_timestamp| u64::from_be_bytes(*hlc_timestamp));
                model.insert((*time, field.name.clone()), (version, value));
            }
        }
        model
    }

    fn arbitrary_write() -> impl Strategy<Value = TestWrite> {
        let fields = prop::collection::btree_map(0u8..3, any::<i64>(), 1..4);
        (0i64..4, 0u64..6, fields)
            .prop_map(|(time, version, fields)| (time, version, fields.into_iter().collect()))
    }

    proptest! {
        /// Merges all at once and in stages, then checks deleting, filtering and stripping by version.
        #[test]
        fn highest_version_wins_per_field_in_any_merge_order(
            writes in prop::collection::vec(arbitrary_write(), 1..20),
            first_merge_at in 0usize..20,
            stripped in (0u64..7, 0u64..7),
            deleted in (0i64..4, 0i64..4, 0u64..7),
        ) {
            let (mut model, mut rows) = (Model::new(), Rows::default());
            for (at, write) in writes.iter().enumerate() {
                put(&mut model, write);
                rows.append(&row(write));
                if at == first_merge_at {
                    rows.sort_and_deduplicate();
                    prop_assert_eq!(read(&rows), model.clone());
                }
            }
            rows.sort_and_deduplicate();
            prop_assert!(rows.is_in_order());
            prop_assert_eq!(read(&rows), model.clone());

            let mut older = rows.clone();
            let range = TimeRange::new(deleted.0, deleted.1);
            older.remove_older(range, Version::new(deleted.2, 0));
            let is_retained = |time: i64, version: u64| !range.contains(time) || version >= deleted.2.max(1);
            let retained = model.iter().filter(|((time, _), (version, _))| is_retained(*time, *version));
            let retained: Model = retained.map(|(key, value)| (key.clone(), *value)).collect();
            if rows.has_versions() && deleted.2 > 0 {
                prop_assert_eq!(read(&older), retained);
            }

            // Filter by version, as when sending data to another node. Unversioned values are left out.
            let (mut part, since) = (rows.clone(), deleted.2.max(1));
            part.set_version_floor(Version::new(3, 1));
            part.retain_versions_since(Version::new(since, 0));
            let expected = model.iter().filter(|(_, (version, _))| *version >= since);
            let expected: Model = expected.map(|(key, value)| (key.clone(), *value)).collect();
            prop_assert!(part.is_in_order());
            prop_assert_eq!(read(&part), expected);

            rows.strip_versions(&(Version::new(stripped.0, 0)..Version::new(stripped.1, 0)));
            for (version, _) in model.values_mut() {
                *version = if (stripped.0..stripped.1).contains(version) { 0 } else { *version };
            }
            // Stripping also removes the floor that was given to unversioned values.
            let mut floored = rows.clone();
            floored.set_version_floor(Version::new(3, 1));
            floored.append(&row(&(9, 3, vec![(0, 0)])));
            floored.sort_and_deduplicate();
            floored.strip_versions(&(Version::default()..Version::default()));
            model.insert((9, b"a".to_vec()), (3, 0));
            prop_assert_eq!(read(&floored), model.clone());
            model.remove(&(9, b"a".to_vec()));
            prop_assert_eq!(rows.has_versions(), model.values().any(|(version, _)| *version > 0) );
            prop_assert_eq!(read(&rows), model);
        }
    }
}
