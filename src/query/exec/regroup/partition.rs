//! Splits rows by the values of their computed tags.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use tidemark_engine::data::Column;
use tidemark_engine::scan::filter::cast_value;
use tidemark_engine::scan::order_key;
use tidemark_model::{FieldType, Value};

use crate::context::QueryContext;
use crate::error::Result;
use crate::rows;

/// Estimated cost of finding the part of a row, and of formatting one tag, in nanoseconds.
const ROW_NS: u64 = 30;
const TAG_NS: u64 = 300;

/// The values of the computed tags.
pub(super) type Tags = Vec<Vec<u8>>;

fn tag_at(column: &Column, row: usize) -> Vec<u8> {
    match column.get(row).and_then(|value| cast_value(value, FieldType::String)) {
        Some(Value::String(text)) => text,
        _ => Vec::new(),
    }
}

/// Returns the rows that have each combination of tags, in their order.
pub(super) async fn partition(
    columns: &[Column],
    rows: impl Iterator<Item = usize>,
    context: &QueryContext,
) -> Result<impl Iterator<Item = (Tags, Vec<usize>)>> {
    let numbers = Vec::from_iter(columns.iter().map(order_key::for_comparison));
    // Formatting is slow, so rows are first matched by their bits. Null and NaN have the same tag.
    let (mut by_bits, mut by_tags) = (HashMap::<Vec<u8>, usize>::new(), BTreeMap::<Tags, usize>::new());
    let (mut parts, mut bits) = (Vec::<Vec<usize>>::new(), Vec::new());
    for row in rows {
        bits.clear();
        for (column, numbers) in columns.iter().zip(&numbers) {
            let text = rows::text(column, row);
            bits.push(column.is_present(row).into());
            bits.extend(text.map_or(numbers[row], |text| text.len() as u64).to_ne_bytes());
            bits.extend_from_slice(text.unwrap_or_default());
        }
        let mut cost_ns = ROW_NS + bits.len() as u64;
        let part = *by_bits.entry_ref(bits.as_slice()).or_insert_with(|| {
            cost_ns += TAG_NS * columns.len() as u64;
            *by_tags.entry(columns.iter().map(|column| tag_at(column, row)).collect()).or_insert_with(|| {
                parts.push(Vec::new());
                parts.len() - 1
            })
        });
        parts[part].push(row);
        context.consume_cpu_budget(cost_ns).await?;
    }
    Ok(by_tags.into_iter().map(move |(tags, part)| (tags, std::mem::take(&mut parts[part]))))
}
