//! Gathers rows from several chunks (batches of rows in columnar form) in a given order. This is the last
//! step of a merge.
//!
//! The caller determines the order first, so that each column can be copied in one simple loop.

use crate::data::{Bitmap, Column, ColumnData, StringColumn};

/// A chunk index and a row index within that chunk.
pub type RowRef = (u32, u32);

/// Returns the columns of the rows listed in `order`. `chunks` holds each chunk's columns, which must have
/// the same types in all chunks that `order` refers to.
pub fn gather(chunks: &[&[Column]], order: &[RowRef]) -> Vec<Column> {
    let Some(first) = order.first() else { return Vec::new() };
    // Fast path for consecutive rows of one chunk, typically a whole chunk of one series.
    if order.windows(2).all(|pair| pair[0].0 == pair[1].0 && pair[0].1 + 1 == pair[1].1) {
        let (start, end) = (first.1 as usize, first.1 as usize + order.len());
        return chunks[first.0 as usize].iter().map(|column| column.slice(start, end)).collect();
    }
    (0..chunks[first.0 as usize].len())
        .map(|at| {
            let template = &chunks[first.0 as usize][at];
            let columns: Vec<&Column> =
                chunks.iter().map(|columns| columns.get(at).unwrap_or(template)).collect();
            gather_column(&columns, template, order)
        })
        .collect()
}

/// Gathers one column. `chunks` holds that column of each chunk, and `template` gives the result's type.
fn gather_column(chunks: &[&Column], template: &Column, order: &[RowRef]) -> Column {
    macro_rules! gather {
        ($kind:ident) => {{
            let slices: Vec<_> = chunks
                .iter()
                .map(|chunk| match &chunk.data {
                    ColumnData::$kind(values) => values.as_slice(),
                    _ => &[],
                })
                .collect();
            ColumnData::$kind(
                order.iter().map(|(chunk, row)| slices[*chunk as usize][*row as usize]).collect(),
            )
        }};
    }
    let data = match &template.data {
        ColumnData::Float(_) => gather!(Float),
        ColumnData::Integer(_) => gather!(Integer),
        ColumnData::Unsigned(_) => gather!(Unsigned),
        ColumnData::Boolean(_) => gather!(Boolean),
        ColumnData::String(_) => ColumnData::String(gather_strings(chunks, order)),
    };
    if chunks.iter().all(|chunk| chunk.present.is_none()) {
        return Column { data, present: None };
    }
    let mut present = Bitmap::filled(order.len(), false);
    let mut count = 0;
    for (to, (chunk, row)) in order.iter().enumerate() {
        if chunks[*chunk as usize].is_present(*row as usize) {
            present.set(to, true);
            count += 1;
        }
    }
    Column { data, present: (count < order.len()).then_some(present) }
}

fn gather_strings(chunks: &[&Column], order: &[RowRef]) -> StringColumn {
    let strings: Vec<Option<&StringColumn>> = chunks
        .iter()
        .map(|chunk| match &chunk.data {
            ColumnData::String(strings) => Some(strings),
            _ => None,
        })
        .collect();
    StringColumn::from_ranges(order.iter().map(|(chunk, row)| match strings[*chunk as usize] {
        Some(strings) => (strings.bytes.as_slice(), strings.range(*row as usize)),
        None => (&[][..], (0, 0)),
    }))
}

#[cfg(test)]
mod tests {
    use tidemark_model::{FieldType, Value};

    use super::*;

    fn column(field_type: FieldType, values: &[Option<Value>]) -> Column {
        let mut column = Column::empty(field_type);
        values.iter().for_each(|value| column.push(value.as_ref()));
        column
    }

    #[test]
    fn gather_preserves_order_and_absent_values() {
        let text = |text: &str| Some(Value::String(text.as_bytes().to_vec()));
        let first_chunk = [
            column(FieldType::Integer, &[Some(Value::Integer(1)), None]),
            column(FieldType::String, &[text("a"), text("bb")]),
        ];
        let second_chunk =
            [column(FieldType::Integer, &[Some(Value::Integer(3))]), column(FieldType::String, &[text("")])];
        let gathered = gather(&[&first_chunk, &second_chunk], &[(1, 0), (0, 1), (0, 0), (0, 1)]);
        let expected = [
            column(FieldType::Integer, &[Some(Value::Integer(3)), None, Some(Value::Integer(1)), None]),
            column(FieldType::String, &[text(""), text("bb"), text("a"), text("bb")]),
        ];
        assert_eq!(gathered, expected);
        // The presence bitmap is omitted if every row has a value.
        assert_eq!(gather(&[&first_chunk, &second_chunk], &[(0, 0), (1, 0)])[0].present, None);
        assert_eq!(gather(&[&first_chunk], &[(0, 0), (0, 1)]), first_chunk);
        assert!(gather(&[&first_chunk], &[]).is_empty());
    }
}
