//! Decoding of only the first values of a column.

/// The first `wanted` of the `count` values of an encoded column.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Prefix {
    pub count: usize,
    /// From 1 to `count`, unless the column is empty.
    pub wanted: usize,
}

impl Prefix {
    #[inline]
    pub(crate) fn all(count: usize) -> Self {
        Self { count, wanted: count }
    }

    /// Returns the same prefix of the differences between the values.
    #[inline]
    pub(super) fn deltas(self) -> Self {
        Self { count: self.count - 1, wanted: self.wanted - 1 }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidemark_model::FieldType;

    use crate::codec::{Encodings, Values, decode_range, encode_column};
    use crate::data::{Column, ColumnData};

    proptest! {
        #[test]
        fn range_equals_a_slice_of_the_whole_column(
            steps in prop::collection::vec(prop_oneof![30 => 0i64..9, 1 => 0i64..1 << 40], 1..150),
            (shift, is_walk, a, b) in (0..62, any::<bool>(), 0usize..150, 0usize..150),
        ) {
            let mut sum = 0i64;
            let integers = Vec::from_iter(steps.iter().map(|step| {
                sum = if is_walk { sum.wrapping_add(step << shift) } else { step << shift };
                sum
            }));
            let floats = |by: f64| ColumnData::Float(integers.iter().map(|it| *it as f64 / by).collect());
            let (a, b) = (a % steps.len(), b % steps.len());
            let (start, end, mut decoded) = (a.min(b), a.max(b) + 1, Column::empty(FieldType::Float));
            let narrow = ColumnData::Float(integers.iter().map(|it| f64::from(*it as f32 / 10.0)).collect());
            for data in [floats(100.0), floats(7.0), narrow, ColumnData::Integer(integers.clone())] {
                let mut bytes = Vec::new();
                encode_column(Values::from_column(&data), Encodings::HOT, &mut bytes);
                let result = decode_range(data.field_type(), &bytes, steps.len(), start..end, &mut decoded);
                prop_assert!(result.is_ok());
                prop_assert_eq!(&decoded, &Column { data, present: None }.slice(start, end));
            }
        }
    }
}
