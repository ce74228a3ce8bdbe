//! Versions: which of several writes of a point wins where copies of a shard may get the same batches in different orders.
//!
//! The greater one does, field by field. Rows that may still meet another write of their point carry versions as columns beside
//! those of their fields, so that all that moves, cuts or stores rows takes them along; names that no client can write tell
//! them apart, since a line ends with the first byte of them:
//!
//!     "\n"          of the row: the greatest version that it was made of; without a value it is older than any
//!     "\n" + field  of a value that another batch brought than the row's newest; empty: older than any
//!
//! Each is 16 bytes, clock and node, big endian: the greater bytes are the greater version. Values without one are older than
//! those with one, unless their file says more ([`Rows::count_as`]); among themselves, and of equal versions, the one that came
//! last stays.

use std::collections::BTreeSet;
use std::ops::Range;

use super::column::{Bitmap, Column, ColumnData};
use super::field::FieldType;
use super::rows::{Field, Rows};
use super::time::TimeRange;

/// (hybrid clock, node) of a batch or a delete: the greater wins.
pub type Version = (u64, u64);

/// The greatest version that is less than this one.
pub fn last_before((clock, node): Version) -> Version {
    match (clock, node) {
        (0, 0) => (0, 0),
        (_, 0) => (clock - 1, u64::MAX),
        _ => (clock, node - 1),
    }
}

/// How the versions of rows are named, and how those of single fields begin.
const NAME: &[u8] = b"\n";

/// Whether a column holds versions.
pub fn is_version(name: &[u8]) -> bool {
    name.starts_with(NAME)
}

/// The names under which versions of these fields may stand.
pub fn names_for(fields: &[Vec<u8>]) -> Vec<Vec<u8>> {
    std::iter::once(NAME.to_vec()).chain(fields.iter().map(|field| name_for(field))).collect()
}

fn name_for(field: &[u8]) -> Vec<u8> {
    [NAME, field].concat()
}

/// The column of the versions of rows.
pub(crate) fn of_rows() -> Field {
    Field { name: NAME.to_vec(), field_type: FieldType::String }
}

/// A version as it stands in a column.
#[inline]
pub(crate) fn to_bytes((clock, node): Version) -> [u8; 16] {
    (u128::from(clock) << 64 | u128::from(node)).to_be_bytes()
}

/// The versions among the columns of some rows.
struct Versions<'r> {
    of_rows: Option<&'r Column>,
    /// Per column.
    of_values: Vec<Option<&'r Column>>,
}

impl<'r> Versions<'r> {
    fn of(rows: &'r Rows) -> Self {
        let finder = rows.finder();
        let find = |name: &[u8]| finder.position(name).map(|at| &rows.columns[at]);
        let of_values = rows.fields.iter().map(|field| find(&name_for(&field.name))).collect();
        Self { of_rows: find(NAME), of_values }
    }

    fn of_row(&self, row: usize) -> &'r [u8] {
        self.of_rows.and_then(|column| text(column, row)).unwrap_or_default()
    }

    fn of_value(&self, column: usize, row: usize) -> &'r [u8] {
        self.of_values[column].and_then(|column| text(column, row)).unwrap_or_else(|| self.of_row(row))
    }
}

fn text(column: &Column, row: usize) -> Option<&[u8]> {
    match &column.data {
        ColumnData::String(texts) if column.is_present(row) => Some(texts.get(row)),
        _ => None,
    }
}

/// `order` with the rows of each time by version; those of one time end at `ends`.
fn by_version<'r>(order: &[u32], ends: &[u32], version: impl Fn(usize) -> &'r [u8]) -> Vec<u32> {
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
    /// Whether any column holds versions.
    pub fn has_versions(&self) -> bool {
        self.fields.iter().any(|field| is_version(&field.name))
    }

    /// Merges rows of one time: `order` has all rows by time, those of the i-th one end at `ends[i]`.
    pub(super) fn merge_by_version(&mut self, order: &[u32], ends: &[u32]) {
        let versions = Versions::of(self);
        let rows = by_version(order, ends, |row| versions.of_row(row));
        let newest: Vec<&[u8]> =
            ends.iter().map(|&end| versions.of_row(rows[end as usize - 1] as usize)).collect();
        let (mut fields, mut columns, mut of_values) = (Vec::new(), Vec::new(), Vec::new());
        for same_name in self.columns_by_name() {
            let (first, name) = (same_name[0], &self.fields[same_name[0]].name);
            if is_version(name) {
                continue;
            }
            let order = by_version(order, ends, |row| versions.of_value(first, row));
            let winners = self.last_with_value(&same_name, &order, ends);
            for &at in &same_name {
                fields.push(self.fields[at].clone());
                columns.push(self.columns[at].picked(&winners));
            }
            let mut others = Column::empty(FieldType::String);
            for (&row, newest) in winners.iter().zip(&newest) {
                let winner = self.column_with_value(&same_name, row as usize);
                let version = winner.map(|at| versions.of_value(at, row as usize));
                others.push_text(version.filter(|version| version != newest));
            }
            of_values.push((name_for(name), others));
        }
        let mut of_rows = Column::empty(FieldType::String);
        newest.iter().for_each(|version| of_rows.push_text((!version.is_empty()).then_some(version)));
        self.times = ends.iter().map(|&end| self.times[order[end as usize - 1] as usize]).collect();
        (self.fields, self.columns) = (fields, columns);
        self.put_versions(of_rows, of_values);
    }

    /// Adds columns of versions behind those of the fields, where they have any.
    fn put_versions(&mut self, of_rows: Column, of_values: Vec<(Vec<u8>, Column)>) {
        let all = std::iter::once((NAME.to_vec(), of_rows)).chain(of_values);
        for (name, column) in all.filter(|(_, column)| column.has_values()) {
            self.fields.push(Field { name, field_type: FieldType::String });
            self.columns.push(column);
        }
    }

    /// Takes away the versions within `settled`, and what [`count_as`](Self::count_as) has put there.
    pub fn forget_versions(&mut self, settled: &Range<Version>) {
        if !self.has_versions() {
            return;
        }
        let (versions, from, to) = (Versions::of(self), to_bytes(settled.start), to_bytes(settled.end));
        let is_kept =
            |version: &&[u8]| version.len() == from.len() && !(&from[..]..&to[..]).contains(version);
        let (mut of_rows, mut of_values) = (Column::empty(FieldType::String), Vec::new());
        (0..self.len()).for_each(|row| of_rows.push_text(Some(versions.of_row(row)).filter(is_kept)));
        // The types of a field share one column of versions.
        let mut seen = BTreeSet::new();
        for (at, column) in versions.of_values.iter().enumerate() {
            let Some(column) = column.filter(|_| seen.insert(&self.fields[at].name)) else { continue };
            let mut left = Column::empty(FieldType::String);
            for row in 0..self.len() {
                let version = text(column, row).map(|version| if is_kept(&version) { version } else { &[] });
                // As its row it has none then.
                left.push_text(version.filter(|version| !version.is_empty() || of_rows.is_present(row)));
            }
            of_values.push((name_for(&self.fields[at].name), left));
        }
        let mut at = 0;
        while at < self.fields.len() {
            if is_version(&self.fields[at].name) {
                self.fields.remove(at);
                self.columns.remove(at);
            } else {
                at += 1;
            }
        }
        self.put_versions(of_rows, of_values);
    }

    /// Leaves the values whose versions are within `span`, each with its version. One without is the newest of all that came before
    /// `settled`: it stays if that is behind the start, with the last version before it.
    pub fn keep_within(&mut self, span: &Range<Version>, settled: Version) {
        let (versions, since, end) = (Versions::of(self), to_bytes(span.start), to_bytes(span.end));
        let last_settled = to_bytes(last_before(settled));
        let mut newest: Vec<&[u8]> = vec![&[]; self.len()];
        let (mut fields, mut columns, mut of_values) = (Vec::new(), Vec::new(), Vec::new());
        for same_name in self.columns_by_name() {
            let name = &self.fields[same_name[0]].name;
            if is_version(name) {
                continue;
            }
            let mut kept: Vec<&[u8]> = vec![&[]; self.len()];
            for at in same_name {
                let mut left = Column::empty(self.columns[at].field_type());
                for (row, (kept, newest)) in kept.iter_mut().zip(&mut newest).enumerate() {
                    let version = versions.of_value(at, row);
                    let has_version = version.len() == since.len();
                    let version = if has_version { version } else { &last_settled[..] };
                    let is_within = version >= &since[..] && (!has_version || version < &end[..]);
                    let value = self.columns[at].get(row).filter(|_| is_within);
                    left.push(value.as_ref());
                    if value.is_some() {
                        (*kept, *newest) = (version, version.max(*newest));
                    }
                }
                fields.push(self.fields[at].clone());
                columns.push(left);
            }
            of_values.push((name_for(name), kept));
        }
        let left: Vec<u32> = (0..self.len() as u32).filter(|&row| !newest[row as usize].is_empty()).collect();
        let texts = |of: &dyn Fn(usize) -> Option<Vec<u8>>| {
            let mut column = Column::empty(FieldType::String);
            left.iter().for_each(|&row| column.push_text(of(row as usize).as_deref()));
            column
        };
        let of_rows = texts(&|row| Some(newest[row].to_vec()));
        let of_values = of_values.into_iter().map(|(name, kept)| {
            let is_other = |row: usize| !kept[row].is_empty() && kept[row] != newest[row];
            (name, texts(&|row| is_other(row).then(|| kept[row].to_vec())))
        });
        let of_values = of_values.collect();
        let times = left.iter().map(|&row| self.times[row as usize]).collect();
        self.columns = columns.iter().map(|column| column.picked(&left)).collect();
        (self.times, self.fields) = (times, fields);
        self.put_versions(of_rows, of_values);
    }

    /// Has values without a version count as newer than this one, for as long as they are merged with others.
    pub fn count_as(&mut self, floor: Version) {
        if floor == (0, 0) {
            return;
        }
        // One byte more than a version: greater than this one, and less than the next.
        let mut bytes = to_bytes(floor).to_vec();
        bytes.push(0);
        for (field, column) in self.fields.iter().zip(&mut self.columns) {
            if is_version(&field.name) {
                let mut filled = Column::empty(FieldType::String);
                for row in 0..column.len() {
                    let version = text(column, row).or((field.name == NAME).then_some(&[][..]));
                    filled.push_text(
                        version.map(|version| if version.is_empty() { &bytes[..] } else { version }),
                    );
                }
                *column = filled;
            }
        }
        if self.fields.iter().all(|field| field.name != NAME) {
            let mut of_rows = Column::empty(FieldType::String);
            self.times.iter().for_each(|_| of_rows.push_text(Some(&bytes)));
            self.put_versions(of_rows, Vec::new());
        }
    }

    /// Takes out what lies in `range` and has a lesser version than `before`; the rows must be in order.
    pub fn remove_older(&mut self, range: TimeRange, before: Version) {
        if !self.has_versions() {
            return self.remove(range);
        }
        let (versions, before) = (Versions::of(self), to_bytes(before));
        let mut has_values = vec![false; self.len()];
        let mut columns = Vec::with_capacity(self.columns.len());
        for (at, column) in self.columns.iter().enumerate() {
            if is_version(&self.fields[at].name) {
                columns.push(column.clone());
                continue;
            }
            let mut left = Column::empty(column.field_type());
            for (row, has_values) in has_values.iter_mut().enumerate() {
                let is_left = !range.contains(self.times[row]) || versions.of_value(at, row) >= &before[..];
                let value = column.get(row).filter(|_| is_left);
                *has_values |= value.is_some();
                left.push(value.as_ref());
            }
            columns.push(left);
        }
        let left: Vec<u32> = (0..self.len() as u32).filter(|&row| has_values[row as usize]).collect();
        self.columns = columns.iter().map(|column| column.picked(&left)).collect();
        self.times = left.iter().map(|&row| self.times[row as usize]).collect();
    }
}

impl Column {
    /// Adds one row to a column of strings.
    pub(crate) fn push_text(&mut self, text: Option<&[u8]>) {
        let rows = self.len();
        if let ColumnData::String(texts) = &mut self.data {
            texts.push(text.unwrap_or_default());
        }
        if text.is_none() && self.present.is_none() {
            self.present = Some(Bitmap::filled(rows, true));
        }
        if let Some(present) = &mut self.present {
            present.push(text.is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::field::Value;
    use super::*;

    /// A row of some of three fields, its time and its version: 0 is none.
    type Written = (i64, u64, Vec<(u8, i64)>);

    fn row((time, version, fields): &Written) -> Rows {
        let mut rows = Rows { times: vec![*time], ..Rows::default() };
        for (field, value) in fields {
            rows.fields.push(Field { name: vec![b'a' + field], field_type: FieldType::Integer });
            rows.columns.push(Column::of(&Value::Integer(*value)));
        }
        if *version > 0 {
            rows.fields.push(of_rows());
            rows.columns.push(Column::of(&Value::String(to_bytes((*version, 1)).to_vec())));
        }
        rows
    }

    /// Time and field → version and value.
    type Model = BTreeMap<(i64, Vec<u8>), (u64, i64)>;

    fn put(model: &mut Model, (time, version, fields): &Written) {
        for (field, value) in fields {
            let known = model.entry((*time, vec![b'a' + field])).or_insert((*version, *value));
            if known.0 <= *version {
                *known = (*version, *value);
            }
        }
    }

    fn read(rows: &Rows) -> Model {
        let versions = Versions::of(rows);
        let mut model = Model::new();
        for (at, field) in rows.fields.iter().enumerate().filter(|(_, field)| !is_version(&field.name)) {
            for (row, time) in rows.times.iter().enumerate() {
                let Some(Value::Integer(value)) = rows.columns[at].get(row) else { continue };
                let version =
                    versions.of_value(at, row).first_chunk().map_or(0, |clock| u64::from_be_bytes(*clock));
                model.insert((*time, field.name.clone()), (version, value));
            }
        }
        model
    }

    fn written() -> impl Strategy<Value = Written> {
        let fields = prop::collection::btree_map(0u8..3, any::<i64>(), 1..4);
        (0i64..4, 0u64..6, fields)
            .prop_map(|(time, version, fields)| (time, version, fields.into_iter().collect()))
    }

    proptest! {
        /// Merged all at once, or some first and the others with what came of them, forgotten and deleted in between.
        #[test]
        fn of_each_field_the_greatest_version_stays_however_rows_are_put_together(
            writes in prop::collection::vec(written(), 1..20),
            first in 0usize..20,
            forgotten in (0u64..7, 0u64..7),
            deleted in (0i64..4, 0i64..4, 0u64..7),
        ) {
            let (mut model, mut rows) = (Model::new(), Rows::default());
            for (at, write) in writes.iter().enumerate() {
                put(&mut model, write);
                rows.append(&row(write));
                if at == first {
                    rows.bring_to_order();
                    prop_assert_eq!(read(&rows), model.clone());
                }
            }
            let mut in_steps = rows.clone();
            rows.bring_to_order();
            prop_assert!(rows.is_in_order());
            prop_assert_eq!(read(&rows), model.clone());
            if in_steps.bring_in(1).is_some() {
                in_steps.merge_from(0);
                prop_assert_eq!(read(&in_steps), model.clone());
            }

            let mut older = rows.clone();
            let range = TimeRange::new(deleted.0, deleted.1);
            older.remove_older(range, (deleted.2, 0));
            let is_left = |time: i64, version: u64| !range.contains(time) || version >= deleted.2.max(1);
            let left = model.iter().filter(|((time, _), (version, _))| is_left(*time, *version));
            let left: Model = left.map(|(key, value)| (key.clone(), *value)).collect();
            if rows.has_versions() && deleted.2 > 0 {
                prop_assert_eq!(read(&older), left);
            }

            // For another node: some versions, and those of all values.
            let (mut part, since, end, settled) = (rows.clone(), deleted.2, forgotten.1, forgotten.0);
            part.count_as((3, 1));
            part.keep_within(&((since, 0)..(end, 0)), (settled, 0));
            let known = |version: u64| if version == 0 { settled.saturating_sub(1) } else { version };
            let is_within = |version: u64| known(version) >= since && (version == 0 || version < end);
            let wanted = model.iter().filter(|(_, (version, _))| is_within(*version));
            let wanted: Model =
                wanted.map(|(key, (version, value))| (key.clone(), (known(*version), *value))).collect();
            prop_assert!(part.is_in_order());
            prop_assert_eq!(read(&part), wanted);

            rows.forget_versions(&((forgotten.0, 0)..(forgotten.1, 0)));
            for (version, _) in model.values_mut() {
                *version = if (forgotten.0..forgotten.1).contains(version) { 0 } else { *version };
            }
            // Those without one are newer than some, and less than the next; that is forgotten, too.
            let mut floored = rows.clone();
            floored.count_as((3, 1));
            floored.append(&row(&(9, 3, vec![(0, 0)])));
            floored.bring_to_order();
            floored.forget_versions(&((0, 0)..(0, 0)));
            model.insert((9, b"a".to_vec()), (3, 0));
            prop_assert_eq!(read(&floored), model.clone());
            model.remove(&(9, b"a".to_vec()));
            prop_assert_eq!(rows.has_versions(), model.values().any(|(version, _)| *version > 0) );
            prop_assert_eq!(read(&rows), model);
        }
    }
}
