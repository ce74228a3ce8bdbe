//! Rows in which one field has values of several types.
//!
//! Type checks only decide which writes are accepted. A second type can still be stored because of a write
//! that overlaps `DROP MEASUREMENT`, a network partition or a restore. A column is therefore identified by
//! its name and type, and a field has one column per type.
//!
//! Invariant: a row has at most one value per field name. A later write of the same field and timestamp
//! replaces the earlier value, regardless of type. All types of a field can therefore share the column that
//! records which write each value came from (see versions.rs).

use hashbrown::{HashMap, HashSet};
use smallvec::SmallVec;

use super::rows::{Field, LINEAR_SEARCH_MAX, Rows};

/// Positions of the columns that share a name.
pub(super) type ColumnGroup = SmallVec<usize, 2>;

impl Field {
    /// Returns whether `other` has the same name but a different type.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        self.field_type != other.field_type && self.name == other.name
    }
}

impl Rows {
    /// Returns whether any field has more than one column.
    pub(crate) fn has_mixed_types(&self) -> bool {
        let fields = &self.fields;
        if fields.windows(2).all(|pair| pair[0].field_type == pair[1].field_type) {
            return false;
        }
        if fields.len() <= LINEAR_SEARCH_MAX {
            return (1..fields.len())
                .any(|at| fields[..at].iter().any(|field| field.conflicts_with(&fields[at])));
        }
        let mut names = HashSet::with_capacity(fields.len());
        !fields.iter().all(|field| names.insert(&field.name))
    }

    /// Groups the columns by name, in the order in which the names first appear.
    pub(super) fn columns_by_name(&self) -> Vec<ColumnGroup> {
        if !self.has_mixed_types() {
            return (0..self.fields.len()).map(|at| [at].into()).collect();
        }
        let (mut groups, mut group_of) = (Vec::<ColumnGroup>::new(), HashMap::new());
        for (at, field) in self.fields.iter().enumerate() {
            let group = *group_of.entry(&field.name).or_insert_with(|| {
                groups.push(ColumnGroup::new());
                groups.len() - 1
            });
            groups[group].push(at);
        }
        groups
    }

    /// Returns the column among `columns` that has a value in `row`, if any.
    pub(super) fn column_with_value(&self, columns: &[usize], row: usize) -> Option<usize> {
        columns.iter().copied().find(|&at| self.columns[at].is_present(row))
    }

    /// Splits the rows into consecutive runs in which every field has a single column. Rows without any value
    /// may be omitted.
    pub(crate) fn runs_of_one_type(&self) -> impl Iterator<Item = Rows> {
        let mut mixed = self.columns_by_name();
        mixed.retain(|columns| columns.len() > 1);
        let mut start = 0;
        let runs = std::iter::from_fn(move || {
            let types_differ = |row: &usize| {
                let types = |columns| [start, *row].map(|row| self.column_with_value(columns, row));
                mixed.iter().map(|columns| types(columns)).any(|[first, this]| first != this)
            };
            let end = (start + 1..self.len()).find(types_differ).unwrap_or(self.len());
            let mut run = (start < end).then(|| self.slice(start, end))?;
            run.drop_absent();
            start = end;
            Some(run)
        });
        runs.filter(|run| !run.is_empty())
    }
}
