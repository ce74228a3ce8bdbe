//! Tracks the type and checksum of each field in a shard group, so that the output can be verified against
//! the input.

use hashbrown::HashMap;
use tidemark_engine::data::{Column, ColumnData};
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_model::{FieldType, series_key};

/// A value count and an order-independent checksum over series, timestamps and values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Checksum {
    pub values: u64,
    pub hash: u64,
}

/// Odd multipliers with about half of their bits set, so that products mix all bits.
const MIX_TIME: u64 = 0x9e37_79b9_7f4a_7c15;
const MIX_VALUE: u64 = 0xd6e8_feb8_6659_fd93;

impl Checksum {
    /// Adds a column of values from one series.
    pub(crate) fn add(&mut self, series_hash: u64, times: &[i64], column: &Column) {
        if let Some(present) = &column.present {
            self.values += present.count() as u64;
            for at in present.ones() {
                self.hash =
                    self.hash.wrapping_add(hash_point(series_hash, times[at], bits_at(&column.data, at)));
            }
            return;
        }
        self.values += times.len() as u64;
        let mut sum = self.hash;
        let mut add_point =
            |time: i64, bits: u64| sum = sum.wrapping_add(hash_point(series_hash, time, bits));
        match &column.data {
            ColumnData::Float(values) => {
                times.iter().zip(values).for_each(|(time, value)| add_point(*time, value.to_bits()));
            }
            ColumnData::Integer(values) => {
                times.iter().zip(values).for_each(|(time, value)| add_point(*time, *value as u64));
            }
            data => times.iter().enumerate().for_each(|(at, time)| add_point(*time, bits_at(data, at))),
        }
        self.hash = sum;
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.values += other.values;
        self.hash = self.hash.wrapping_add(other.hash);
    }
}

#[inline(always)]
fn hash_point(series_hash: u64, time: i64, bits: u64) -> u64 {
    let position = (time as u64 ^ series_hash).wrapping_mul(MIX_TIME);
    let mixed = (bits ^ position ^ position >> 32).wrapping_mul(MIX_VALUE);
    mixed ^ mixed >> 29
}

fn bits_at(data: &ColumnData, at: usize) -> u64 {
    match data {
        ColumnData::Float(values) => values[at].to_bits(),
        ColumnData::Integer(values) => values[at] as u64,
        ColumnData::Unsigned(values) => values[at],
        ColumnData::Boolean(values) => u64::from(values[at]),
        ColumnData::String(values) => series_key::hash(values.get(at)),
    }
}

/// One field of a measurement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FieldState {
    pub field_type: FieldType,
    /// Index of the input (a source TSM file or WAL, numbered oldest first) that determined the type. Newer
    /// inputs take precedence.
    input: usize,
    /// Checksum of the values read from the source.
    pub checksum: Checksum,
    /// Number of values that were not imported, because they have another type or are not finite.
    pub skipped: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Measurement {
    pub name: Vec<u8>,
    pub fields: HashMap<Vec<u8>, FieldState>,
}

#[derive(Debug, Default)]
pub(crate) struct Fields {
    pub measurements: Vec<Measurement>,
    /// Maps a measurement's name to its index in `measurements`.
    by_name: HashMap<Vec<u8>, usize>,
    /// The index that was used last. Adjacent series usually share a measurement.
    last_index: usize,
}

impl Fields {
    /// Returns the named measurement, adding it if necessary.
    pub(crate) fn measurement(&mut self, name: &[u8]) -> &mut Measurement {
        if self.measurements.get(self.last_index).is_none_or(|existing| existing.name != name) {
            self.last_index = *self.by_name.entry(name.to_vec()).or_insert_with(|| {
                self.measurements.push(Measurement { name: name.to_vec(), fields: HashMap::new() });
                self.measurements.len() - 1
            });
        }
        &mut self.measurements[self.last_index]
    }

    pub(crate) fn definitions(&self) -> Vec<FieldDefinition> {
        let mut definitions = Vec::new();
        for Measurement { name, fields } in &self.measurements {
            for (field, &FieldState { field_type, .. }) in fields {
                definitions.push(FieldDefinition {
                    measurement: name.clone(),
                    field: field.clone(),
                    field_type,
                });
            }
        }
        definitions.sort();
        definitions
    }

    /// Returns a checksum of all values that also covers the names of their fields.
    pub(crate) fn checksum(&self) -> u64 {
        let fields = self.measurements.iter().flat_map(|measurement| &measurement.fields);
        let hashes = fields.map(|(name, state)| hash_point(series_key::hash(name), 0, state.checksum.hash));
        hashes.fold(0, u64::wrapping_add)
    }

    /// Applies the field types that the server decided.
    pub(crate) fn apply_types(&mut self, accepted: &[FieldDefinition]) {
        for definition in accepted {
            if let Some(state) = self.measurement(&definition.measurement).fields.get_mut(&definition.field) {
                state.field_type = definition.field_type;
            }
        }
    }
}

impl Measurement {
    /// Records that an input contains a field of this type.
    pub(crate) fn record_field(&mut self, field: &[u8], field_type: FieldType, input: usize) {
        let new = FieldState { field_type, input, checksum: Checksum::default(), skipped: 0 };
        let state = self.fields.entry_ref(field).or_insert(new);
        if state.input <= input {
            (state.field_type, state.input) = (field_type, input);
        }
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::Bitmap;

    use super::*;

    #[test]
    fn checksum_ignores_order_and_detects_changes() {
        let floats = |values: &[f64]| Column { data: ColumnData::Float(values.to_vec()), present: None };
        let sum = |series, times: &[i64], column: &Column| {
            let mut sum = Checksum::default();
            sum.add(series, times, column);
            sum
        };
        let expected = sum(1, &[5, 6, 7], &floats(&[1.0, 2.0, 3.0]));
        let mut parts = sum(1, &[7], &floats(&[3.0]));
        parts.merge(sum(1, &[5, 6], &floats(&[1.0, 2.0])));
        assert_eq!(parts, expected);
        let mut present = Bitmap::filled(4, true);
        present.set(1, false);
        let sparse = Column { present: Some(present), ..floats(&[1.0, 0.0, 2.0, 3.0]) };
        assert_eq!(sum(1, &[5, 9, 6, 7], &sparse), expected);
        for other in [
            sum(2, &[5, 6, 7], &floats(&[1.0, 2.0, 3.0])),
            sum(1, &[5, 6, 8], &floats(&[1.0, 2.0, 3.0])),
            sum(1, &[5, 6, 7], &floats(&[2.0, 1.0, 3.0])),
        ] {
            assert_ne!(other, expected);
        }
    }
}
