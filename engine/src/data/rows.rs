//! The rows of one series in columnar form, and the merging of rows from several sources.
//!
//! The whole engine follows one merge rule. Rows with the same timestamp become one row, and the last value
//! written to each field wins. A field that is absent from the later row keeps its earlier value. If rows
//! carry versions (the write's hybrid logical clock timestamp and node ID), the versions determine which
//! value is last (see versions.rs). The rule also applies across field types (see mixed_types.rs).

use std::collections::HashMap;
use std::ops::Range;

use tidemark_model::{FieldType, TimeRange};

use super::column::{Bitmap, Column, ColumnData, StringColumn};
use super::row_order::indices_sorted_by_time;

/// Name and type of a field. Together they identify a column.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Field {
    pub name: Vec<u8>,
    pub field_type: FieldType,
}

/// Rows of a single series. `columns[i]` holds the values of `fields[i]`, with one element per timestamp.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Rows {
    pub times: Vec<i64>,
    pub fields: Vec<Field>,
    pub columns: Vec<Column>,
}

/// Maximum number of fields for which a lookup uses a linear search.
pub(super) const LINEAR_SEARCH_MAX: usize = 16;

/// Looks up fields by name. Uses a hash map if there are many, because a measurement may have thousands.
pub(crate) enum FieldFinder<'a> {
    Few(&'a [Field]),
    Many(HashMap<&'a [u8], usize>),
}

impl<'a> FieldFinder<'a> {
    pub(crate) fn new(fields: &'a [Field]) -> Self {
        if fields.len() <= LINEAR_SEARCH_MAX {
            return Self::Few(fields);
        }
        Self::Many(fields.iter().enumerate().map(|(at, field)| (field.name.as_slice(), at)).collect())
    }

    /// Returns the position of a column with this name. If the field has several types, any of its columns
    /// may be returned.
    pub(crate) fn position(&self, name: &[u8]) -> Option<usize> {
        match self {
            Self::Few(fields) => fields.iter().position(|field| field.name == name),
            Self::Many(at) => at.get(name).copied(),
        }
    }
}

impl Rows {
    pub fn len(&self) -> usize {
        self.times.len()
    }

    pub fn is_empty(&self) -> bool {
        self.times.is_empty()
    }

    /// Returns the size of the timestamps and columns in bytes.
    pub(crate) fn bytes(&self) -> usize {
        8 * self.len() + self.columns.iter().map(Column::bytes).sum::<usize>()
    }

    /// Returns the position of the column with this name and type.
    pub(crate) fn position(&self, field: &Field) -> Option<usize> {
        self.fields.iter().position(|existing| existing == field)
    }

    /// Returns an index for repeated lookups by name.
    pub(crate) fn finder(&self) -> FieldFinder<'_> {
        FieldFinder::new(&self.fields)
    }

    /// Appends rows that came later. A new field, or a new type of a field, gets a column of its own.
    pub fn append(&mut self, later: &Rows) {
        let rows_before = self.len();
        for (field, column) in later.fields.iter().zip(&later.columns) {
            let at = self.position(field).unwrap_or_else(|| {
                self.fields.push(field.clone());
                self.columns.push(Column::absent(field.field_type, rows_before));
                self.fields.len() - 1
            });
            self.columns[at].append(column);
        }
        self.times.extend_from_slice(&later.times);
        let rows_after = self.len();
        for column in &mut self.columns {
            column.append_absent(rows_after - column.len());
        }
    }

    /// Returns whether the timestamps are strictly increasing, as TSM files and scans require.
    pub(crate) fn is_in_order(&self) -> bool {
        self.times.windows(2).all(|pair| pair[0] < pair[1])
    }

    /// Keeps only the first `rows` rows.
    pub(crate) fn truncate(&mut self, rows: usize) {
        self.times.truncate(rows);
        self.columns.iter_mut().for_each(|column| column.truncate(rows));
    }

    /// Sorts the rows by timestamp and merges rows with equal timestamps. The input must be in arrival order.
    pub fn sort_and_deduplicate(&mut self) {
        if self.is_in_order() {
            return;
        }
        let order = indices_sorted_by_time(&self.times);
        if order.windows(2).all(|pair| self.times[pair[0] as usize] < self.times[pair[1] as usize]) {
            self.permute(&order);
            return;
        }
        // `ends[i]` is where the i-th timestamp's rows end in `order`.
        let mut ends = Vec::with_capacity(order.len());
        for at in 1..=order.len() {
            if at == order.len() || self.times[order[at] as usize] != self.times[order[at - 1] as usize] {
                ends.push(at as u32);
            }
        }
        if self.has_versions() {
            return self.merge_by_version(&order, &ends);
        }
        for columns in self.columns_by_name() {
            let winners = self.last_with_value(&columns, &order, &ends);
            for at in columns {
                self.columns[at] = self.columns[at].gather(&winners);
            }
        }
        self.times = ends.iter().map(|&end| self.times[order[end as usize - 1] as usize]).collect();
    }

    /// Picks the winning row for each timestamp. `order` lists the rows by timestamp, and the rows of the
    /// i-th timestamp are `order[ends[i-1]..ends[i]]`. The winner is the last of these rows that has a value
    /// in any of `columns`, or simply the last row if none has a value.
    pub(super) fn last_with_value(&self, columns: &[usize], order: &[u32], ends: &[u32]) -> Vec<u32> {
        let mut start = 0;
        let last_of = |&end: &u32| {
            let rows = &order[std::mem::replace(&mut start, end as usize)..end as usize];
            let last =
                rows.iter().rev().find(|&&row| self.column_with_value(columns, row as usize).is_some());
            last.or(rows.last()).copied().unwrap_or(0)
        };
        ends.iter().map(last_of).collect()
    }

    /// Appends the rows of `from` at the given positions. `self` must have the same fields in the same order.
    /// It may have additional version columns at the end, which are padded with absent values.
    pub(crate) fn append_gathered(&mut self, source: &Rows, positions: &[u32]) {
        for (column, source) in self.columns.iter_mut().zip(&source.columns) {
            column.append(&source.gather(positions));
        }
        self.columns[source.columns.len()..]
            .iter_mut()
            .for_each(|column| column.append_absent(positions.len()));
        self.times.extend(positions.iter().map(|&at| source.times[at as usize]));
    }

    /// Merges adjacent rows with equal timestamps, beginning at row `start`. The cost is independent of the
    /// number of earlier rows.
    pub(crate) fn deduplicate_from(&mut self, start: usize) {
        if self.times[start..].windows(2).all(|pair| pair[0] < pair[1]) {
            return;
        }
        let mut merged = self.slice(start, self.len());
        merged.sort_and_deduplicate();
        self.truncate(start);
        if merged.fields != self.fields {
            // Merging added or removed version columns.
            return self.append(&merged);
        }
        self.times.extend_from_slice(&merged.times);
        for (column, merged) in self.columns.iter_mut().zip(&merged.columns) {
            column.append(merged);
            column.drop_full_bitmap();
        }
    }

    /// Moves row `order[i]` to position `i`. Rows are usually nearly sorted, so only the unsorted ranges are
    /// touched.
    fn permute(&mut self, order: &[u32]) {
        let mut permutations = Vec::new();
        let (mut start, mut highest) = (0, 0);
        for (at, &from) in order.iter().enumerate() {
            highest = highest.max(from as usize);
            // `order[..=at]` is a permutation of `0..=at`, so a range ends here.
            if highest == at {
                if start < at {
                    permutations.push(RangePermutation::new(start, &order[start..=at]));
                }
                start = at + 1;
            }
        }
        apply_permutations(&mut self.times, &permutations);
        for column in &mut self.columns {
            column.permute(order, &permutations);
        }
    }

    /// Keeps only the rows within `range`. The rows must be sorted.
    pub(crate) fn retain_range(&mut self, range: TimeRange) {
        let start = self.times.partition_point(|&time| time < range.start);
        let end = self.times.partition_point(|&time| time < range.end).max(start);
        if start == 0 && end == self.len() {
            return;
        }
        self.times = self.times[start..end].to_vec();
        for column in &mut self.columns {
            *column = column.slice(start, end);
        }
    }

    /// Keeps only the rows at `positions`.
    pub(crate) fn retain_positions(&mut self, positions: &[u32]) {
        self.times = gather(&self.times, positions);
        self.columns.iter_mut().for_each(|column| *column = column.gather(positions));
    }

    /// Returns a copy of rows `start..end`.
    pub(crate) fn slice(&self, start: usize, end: usize) -> Rows {
        Rows {
            times: self.times[start..end].to_vec(),
            fields: self.fields.clone(),
            columns: self.columns.iter().map(|column| column.slice(start, end)).collect(),
        }
    }

    /// Removes the rows within `range`. The rows must be sorted.
    pub(crate) fn remove(&mut self, range: TimeRange) {
        let start = self.times.partition_point(|&time| time < range.start);
        let end = self.times.partition_point(|&time| time < range.end).max(start);
        if start == end {
            return;
        }
        self.times.drain(start..end);
        for column in &mut self.columns {
            let mut retained = column.slice(0, start);
            retained.append(&column.slice(end, column.len()));
            *column = retained;
        }
    }

    /// Removes columns without any value, and rows without any value.
    pub fn drop_absent(&mut self) {
        let mut at = 0;
        while at < self.columns.len() {
            if self.columns[at].present.as_ref().is_some_and(|bits| bits.count() == 0) {
                self.columns.remove(at);
                self.fields.remove(at);
            } else {
                at += 1;
            }
        }
        if self.columns.is_empty() {
            self.times.clear();
            return;
        }
        if self.columns.iter().any(|column| column.present.is_none()) {
            return;
        }
        let retained: Vec<u32> = (0..self.len() as u32)
            .filter(|&at| self.columns.iter().any(|column| column.is_present(at as usize)))
            .collect();
        if retained.len() < self.len() {
            self.retain_positions(&retained);
        }
    }
}

impl Column {
    /// Reserves capacity for `rows` more rows.
    pub(crate) fn reserve(&mut self, rows: usize) {
        match &mut self.data {
            ColumnData::Float(values) => values.reserve(rows),
            ColumnData::Integer(values) => values.reserve(rows),
            ColumnData::Unsigned(values) => values.reserve(rows),
            ColumnData::Boolean(values) => values.reserve(rows),
            ColumnData::String(values) => values.ends.reserve(rows),
        }
    }

    /// Adds `rows` absent values.
    pub(crate) fn append_absent(&mut self, rows: usize) {
        if rows == 0 {
            return;
        }
        let before = self.len();
        let len = before + rows;
        match &mut self.data {
            ColumnData::Float(values) => values.resize(len, 0.0),
            ColumnData::Integer(values) => values.resize(len, 0),
            ColumnData::Unsigned(values) => values.resize(len, 0),
            ColumnData::Boolean(values) => values.resize(len, false),
            ColumnData::String(values) => values.ends.resize(len, values.bytes.len() as u32),
        }
        let present = self.present.get_or_insert_with(|| Bitmap::filled(before, true));
        present.words.resize(len.div_ceil(64), 0);
        present.len = len;
    }

    /// Adds all rows of `later`, which must have the same type.
    pub fn append(&mut self, later: &Column) {
        self.append_range(later, 0..later.len());
    }

    /// Adds a range of rows of `later`, which must have the same type.
    pub fn append_range(&mut self, later: &Column, rows: Range<usize>) {
        let before = self.len();
        match (&mut self.data, &later.data) {
            // The last point of many series is appended row by row, which needs no call to copy.
            (ColumnData::Float(values), ColumnData::Float(more)) if rows.len() == 1 => {
                values.push(more[rows.start])
            }
            (ColumnData::Integer(values), ColumnData::Integer(more)) if rows.len() == 1 => {
                values.push(more[rows.start])
            }
            (ColumnData::Float(values), ColumnData::Float(more)) => {
                values.extend_from_slice(&more[rows.clone()])
            }
            (ColumnData::Integer(values), ColumnData::Integer(more)) => {
                values.extend_from_slice(&more[rows.clone()])
            }
            (ColumnData::Unsigned(values), ColumnData::Unsigned(more)) => {
                values.extend_from_slice(&more[rows.clone()])
            }
            (ColumnData::Boolean(values), ColumnData::Boolean(more)) => {
                values.extend_from_slice(&more[rows.clone()])
            }
            (ColumnData::String(values), ColumnData::String(more)) => values.append_range(more, rows.clone()),
            _ => panic!("BUG: appended a column of a different type"),
        }
        match (&mut self.present, &later.present) {
            (None, None) => {}
            (present, later_present) => {
                let bits = present.get_or_insert_with(|| Bitmap::filled(before, true));
                for at in rows {
                    bits.push(later_present.as_ref().is_none_or(|bits| bits.get(at)));
                }
            }
        }
    }

    /// Drops the presence bitmap if every row has a value, which can happen after a merge.
    pub(crate) fn drop_full_bitmap(&mut self) {
        if self.present.as_ref().is_some_and(|bits| bits.count() == bits.len) {
            self.present = None;
        }
    }

    pub(crate) fn truncate(&mut self, rows: usize) {
        match &mut self.data {
            ColumnData::Float(values) => values.truncate(rows),
            ColumnData::Integer(values) => values.truncate(rows),
            ColumnData::Unsigned(values) => values.truncate(rows),
            ColumnData::Boolean(values) => values.truncate(rows),
            ColumnData::String(values) => {
                values.ends.truncate(rows);
                values.bytes.truncate(values.ends.last().map_or(0, |end| *end as usize));
            }
        }
        if let Some(present) = &mut self.present {
            for at in rows..present.len {
                present.set(at, false);
            }
            present.words.truncate(rows.div_ceil(64));
            present.len = rows;
        }
    }

    /// Returns a copy of rows `start..end`.
    pub fn slice(&self, start: usize, end: usize) -> Self {
        let data = match &self.data {
            ColumnData::Float(values) => ColumnData::Float(values[start..end].to_vec()),
            ColumnData::Integer(values) => ColumnData::Integer(values[start..end].to_vec()),
            ColumnData::Unsigned(values) => ColumnData::Unsigned(values[start..end].to_vec()),
            ColumnData::Boolean(values) => ColumnData::Boolean(values[start..end].to_vec()),
            ColumnData::String(values) => {
                let from = if start == 0 { 0 } else { values.ends[start - 1] };
                let to = if end == start { from } else { values.ends[end - 1] };
                ColumnData::String(StringColumn {
                    ends: values.ends[start..end].iter().map(|at| at - from).collect(),
                    bytes: values.bytes[from as usize..to as usize].to_vec(),
                })
            }
        };
        let present = self.present.as_ref().and_then(|bits| {
            let sliced = bits.slice(start, end);
            (sliced.count() < end - start).then_some(sliced)
        });
        Self { data, present }
    }

    /// Moves row `order[i]` to position `i`. `permutations` must describe the same reordering as `order`.
    fn permute(&mut self, order: &[u32], permutations: &[RangePermutation]) {
        match &mut self.data {
            ColumnData::Float(values) => apply_permutations(values, permutations),
            ColumnData::Integer(values) => apply_permutations(values, permutations),
            ColumnData::Unsigned(values) => apply_permutations(values, permutations),
            ColumnData::Boolean(values) => apply_permutations(values, permutations),
            ColumnData::String(values) => {
                let mut out = StringColumn::default();
                order.iter().for_each(|&at| out.push(values.get(at as usize)));
                *values = out;
            }
        }
        if let Some(present) = &mut self.present {
            let original = present.clone();
            for at in permutations.iter().flat_map(RangePermutation::rows) {
                present.set(at, original.get(order[at] as usize));
            }
        }
    }

    /// Returns the rows at these positions, in this order.
    pub(crate) fn gather(&self, positions: &[u32]) -> Self {
        let data = match &self.data {
            ColumnData::Float(values) => ColumnData::Float(gather(values, positions)),
            ColumnData::Integer(values) => ColumnData::Integer(gather(values, positions)),
            ColumnData::Unsigned(values) => ColumnData::Unsigned(gather(values, positions)),
            ColumnData::Boolean(values) => ColumnData::Boolean(gather(values, positions)),
            ColumnData::String(values) => {
                let mut out = StringColumn::default();
                for &at in positions {
                    out.push(values.get(at as usize));
                }
                ColumnData::String(out)
            }
        };
        let present = self.present.as_ref().map(|bits| {
            let mut present = Bitmap::filled(positions.len(), false);
            positions.iter().enumerate().for_each(|(slot, &at)| present.set(slot, bits.get(at as usize)));
            present
        });
        Self { data, present: present.filter(|bits| bits.count() < bits.len) }
    }
}

/// A permutation of a contiguous range of rows.
struct RangePermutation {
    start: usize,
    /// The source ranges, in output order.
    sources: Vec<Range<usize>>,
}

impl RangePermutation {
    fn new(start: usize, order: &[u32]) -> Self {
        let sources = order.chunk_by(|before, after| before + 1 == *after);
        let sources = sources.map(|source| source[0] as usize..source[0] as usize + source.len()).collect();
        Self { start, sources }
    }

    fn rows(&self) -> Range<usize> {
        self.start..self.start + self.sources.iter().map(Range::len).sum::<usize>()
    }
}

/// Applies each permutation to `values`.
fn apply_permutations<T: Copy>(values: &mut [T], permutations: &[RangePermutation]) {
    let mut moved = Vec::new();
    for permutation in permutations {
        moved.clear();
        for source in &permutation.sources {
            moved.extend_from_slice(&values[source.clone()]);
        }
        values[permutation.start..permutation.start + moved.len()].copy_from_slice(&moved);
    }
}

fn gather<T: Copy>(values: &[T], positions: &[u32]) -> Vec<T> {
    positions.iter().map(|&at| values[at as usize]).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use tidemark_model::Value;

    use super::*;

    const TYPES: [FieldType; 5] =
        [FieldType::Float, FieldType::Integer, FieldType::Unsigned, FieldType::Boolean, FieldType::String];

    fn value(field_type: FieldType, seed: u8) -> Value {
        match field_type {
            FieldType::Float => Value::Float(f64::from(seed)),
            FieldType::Integer => Value::Integer(-i64::from(seed)),
            FieldType::Unsigned => Value::Unsigned(u64::from(seed)),
            FieldType::Boolean => Value::Boolean(seed % 2 == 1),
            FieldType::String => Value::String(vec![b'x'; seed as usize % 7]),
        }
    }

    type Model = BTreeMap<i64, BTreeMap<Vec<u8>, Value>>;

    fn read(rows: &Rows) -> Model {
        let mut model = Model::new();
        for (at, &time) in rows.times.iter().enumerate() {
            for (field, column) in rows.fields.iter().zip(&rows.columns) {
                assert_eq!(column.len(), rows.len());
                if let Some(value) = column.get(at) {
                    assert_eq!(model.entry(time).or_default().insert(field.name.clone(), value), None);
                }
            }
        }
        model
    }

    /// Builds rows with the given timestamps and three columns, two of which have absent values.
    fn rows_at(times: &[i64]) -> Rows {
        let mut rows = Rows { times: times.to_vec(), ..Rows::default() };
        for (name, field_type) in [(b"i", FieldType::Integer), (b"s", FieldType::String)] {
            let mut column = Column::empty(field_type);
            for &time in times {
                let value = value(field_type, time as u8);
                column.push((field_type == FieldType::Integer || time % 3 > 0).then_some(&value));
            }
            rows.fields.push(Field { name: name.to_vec(), field_type });
            rows.columns.push(column);
        }
        let mut sparse_column = Column::empty(FieldType::Float);
        for &time in times {
            sparse_column.push((time % 5 > 0).then_some(&value(FieldType::Float, time as u8)));
        }
        rows.fields.push(Field { name: b"f".to_vec(), field_type: FieldType::Float });
        rows.columns.push(sparse_column);
        rows
    }

    proptest! {
        /// Covers both slightly late rows and fully shuffled rows.
        #[test]
        fn sorting_distinct_timestamps_matches_sorted_input(
            late in prop::collection::vec((0usize..200, 1usize..9), 0..20),
            shuffled in Just((0..200).collect::<Vec<i64>>()).prop_shuffle(),
            run_order in Just((0..20).collect::<Vec<i64>>()).prop_shuffle(),
            mode in 0..3,
        ) {
            let expected: Vec<i64> = (0..200).collect();
            let mut times = match mode {
                0 => shuffled,
                1 => run_order.iter().flat_map(|source| source * 10..source * 10 + 10).collect(),
                _ => expected.clone(),
            };
            for (at, by) in late {
                let end = (at + 2 * by).min(times.len());
                times[at..end].rotate_left(by.min(end - at));
            }
            let mut rows = rows_at(&times);
            rows.sort_and_deduplicate();
            prop_assert_eq!(rows, rows_at(&expected));
        }
    }

    proptest! {
        /// Appending sources from oldest to newest and sorting them matches a map written row by row.
        #[test]
        fn merged_rows_match_a_reference_map(
            sources in prop::collection::vec(
                prop::collection::vec(
                    (0i64..30, prop::collection::vec((0usize..5, any::<u8>()), 1..4)),
                    0..20,
                ),
                1..4,
            ),
            bounds in (0i64..30, 0i64..30),
        ) {
            let mut model = Model::new();
            let mut rows = Rows::default();
            for source in &sources {
                let mut source_rows = Rows::default();
                for (time, fields) in source {
                    let mut row = Rows { times: vec![*time], ..Rows::default() };
                    for (kind, seed) in fields {
                        let field_type = TYPES[*kind];
                        // Three names share the five types.
                        let name = vec![b'a' + *kind as u8 % 3];
                        if row.finder().position(&name).is_none() {
                            let mut column = Column::empty(field_type);
                            column.push(Some(&value(field_type, *seed)));
                            model.entry(*time).or_default().insert(name.clone(), value(field_type, *seed));
                            row.fields.push(Field { name, field_type });
                            row.columns.push(column);
                        }
                    }
                    source_rows.append(&row);
                }
                rows.append(&source_rows);
            }
            rows.sort_and_deduplicate();
            prop_assert!(rows.is_in_order());
            prop_assert_eq!(read(&rows), model.clone());

            let range = TimeRange::new(bounds.0, bounds.1);
            let mut removed = rows.clone();
            removed.remove(range);
            removed.drop_absent();
            let mut retained = rows.clone();
            retained.retain_range(range);
            retained.drop_absent();
            let (inside, outside): (Model, Model) =
                model.into_iter().partition(|(time, _)| range.contains(*time));
            prop_assert_eq!(read(&retained), inside);
            prop_assert_eq!(read(&removed), outside);
        }
    }
}
