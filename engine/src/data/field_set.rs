//! The fields that `DROP FIELD` removes, and their removal from encoded rows.

use std::sync::Arc;

use tidemark_model::FieldType;
use tidemark_model::point::value_length;

use super::batch::{Batch, BatchBuilder};
use super::binary::{BinaryCodec, Malformed};

/// A set of field names. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldSet(Arc<[Vec<u8>]>);

impl FromIterator<Vec<u8>> for FieldSet {
    fn from_iter<I: IntoIterator<Item = Vec<u8>>>(names: I) -> Self {
        let mut names = Vec::from_iter(names);
        names.sort_unstable();
        names.dedup();
        Self(names.into())
    }
}

impl BinaryCodec for FieldSet {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.to_vec().put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        <Vec<Vec<u8>>>::take(bytes).map(Self::from_iter)
    }
}

impl FieldSet {
    pub fn contains(&self, name: &[u8]) -> bool {
        self.0.binary_search_by(|other| other.as_slice().cmp(name)).is_ok()
    }

    /// Returns the names in sorted order.
    pub fn names(&self) -> &[Vec<u8>] {
        &self.0
    }

    /// Returns the encoded `values` of a row with the fields in `layout`, without the values of this set.
    /// Keeps any bytes that follow the last value.
    pub(crate) fn remove_from_row<'a>(
        &self,
        layout: impl Iterator<Item = (FieldType, &'a [u8])>,
        mut values: &[u8],
    ) -> Vec<u8> {
        let mut retained = Vec::with_capacity(values.len());
        for (field_type, name) in layout {
            let length = value_length(values, field_type).expect("BUG: truncated value in a validated row");
            if !self.contains(name) {
                retained.extend_from_slice(&values[..length]);
            }
            values = &values[length..];
        }
        retained.extend_from_slice(values);
        retained
    }

    /// Removes these fields from the rows of `measurement`, and the rows that have no other field. Series and
    /// row layouts keep their positions.
    pub(crate) fn remove_from_batch(&self, measurement: &[u8], batch: Batch) -> Batch {
        let (mut builder, mut changes) = (BatchBuilder::new(), Vec::new());
        for layout in (0..batch.layout_count() as u32).map(|at| batch.layout(at)) {
            let all: Vec<_> = layout.fields().collect();
            let mut retained = all.clone();
            retained.retain(|(_, name)| layout.measurement() != measurement || !self.contains(name));
            changes.push(retained.len() < all.len());
            // A layout that would become empty stays as it is, and loses all its rows below.
            let fields = if retained.is_empty() { all } else { retained };
            builder.add_layout(layout.measurement(), fields.into_iter());
        }
        if !changes.contains(&true) {
            return batch;
        }
        let keys = batch.series().decode_all();
        for series in 0..batch.series_count() as u32 {
            let (hash, key) = keys.get(series);
            builder.add_series(hash, key);
        }
        for row in batch.rows() {
            let changed = changes[row.layout as usize]
                .then(|| self.remove_from_row(batch.layout(row.layout).fields(), row.values));
            let values = changed.as_deref().unwrap_or(row.values);
            if !values.is_empty() {
                builder.add_row(row.series, row.layout, row.timestamp, values);
            }
        }
        builder.finish(batch.version().timestamp, batch.version().issuer)
    }
}
