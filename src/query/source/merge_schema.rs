//! Merges schema query replies from several cores.

use tidemark_engine::scan::request::{MeasurementSchema, ScanCost, SchemaQueryReply};
use tidemark_engine::task::sort::union;
use tidemark_engine::task::yield_budget::YieldBudget;

/// Merges the cores' replies for one retention policy and removes duplicates. Returns `None` if there are no
/// replies.
pub async fn merge_schema_replies(
    replies: Vec<SchemaQueryReply>,
    yield_budget: &YieldBudget,
) -> Option<SchemaQueryReply> {
    let mut replies = replies.into_iter();
    let mut merged = replies.next()?;
    for reply in replies {
        match (&mut merged, reply) {
            (SchemaQueryReply::Measurements(into), SchemaQueryReply::Measurements(from))
            | (SchemaQueryReply::Series(into), SchemaQueryReply::Series(from)) => {
                *into = union(std::mem::take(into), from, yield_budget).await;
            }
            (SchemaQueryReply::TagValues(into), SchemaQueryReply::TagValues(from)) => {
                *into = union(std::mem::take(into), from, yield_budget).await;
            }
            (SchemaQueryReply::Schema(into), SchemaQueryReply::Schema(from)) => merge_schemas(into, from),
            (SchemaQueryReply::Cost(into), SchemaQueryReply::Cost(from)) => add_costs(into, &from),
            _ => debug_assert!(false, "cores returned different kinds of schema reply"),
        }
    }
    Some(merged)
}

/// Merges `from` into `into` by measurement, keeping every field type and tag key. `into` must be sorted by
/// measurement, whereas `from` may be unsorted and repeat a measurement. The merge takes a single pass
/// because there can be 100,000 measurements.
pub(crate) fn merge_schemas(into: &mut Vec<MeasurementSchema>, mut from: Vec<MeasurementSchema>) {
    from.sort_by(|a, b| a.measurement.cmp(&b.measurement));
    let mut existing = std::mem::take(into).into_iter().peekable();
    into.reserve(existing.len().max(from.len()));
    for schema in from {
        while let Some(before) = existing.next_if(|existing| existing.measurement <= schema.measurement) {
            into.push(before);
        }
        match into.last_mut().filter(|last| last.measurement == schema.measurement) {
            Some(last) => {
                last.fields.extend(schema.fields);
                last.fields.sort_unstable();
                last.fields.dedup();
                last.tag_keys.extend(schema.tag_keys);
                last.tag_keys.sort_unstable();
                last.tag_keys.dedup();
            }
            None => into.push(schema),
        }
    }
    into.extend(existing);
}

pub(crate) fn add_costs(into: &mut ScanCost, from: &ScanCost) {
    into.shards += from.shards;
    into.series += from.series;
    into.cached_values += from.cached_values;
    into.files += from.files;
    into.blocks += from.blocks;
    into.block_bytes += from.block_bytes;
}

#[cfg(test)]
mod tests {
    use tidemark_model::FieldType;

    use super::*;

    #[test]
    fn schemas_are_merged_by_measurement() {
        let schema = |measurement: &str, field: &str, tag: &str| MeasurementSchema {
            measurement: measurement.into(),
            fields: vec![(field.into(), FieldType::Float)],
            tag_keys: vec![tag.into()],
        };
        let mut schemas = vec![schema("b", "v", "h"), schema("d", "v", "h")];
        merge_schemas(
            &mut schemas,
            vec![schema("e", "v", "h"), schema("a", "v", "h"), schema("b", "u", "h")],
        );
        merge_schemas(&mut schemas, vec![schema("d", "v", "g"), schema("d", "w", "h")]);
        let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
        let formatted = schemas.iter().map(|schema| {
            let fields: Vec<String> = schema.fields.iter().map(|field| text(&field.0)).collect();
            let tags: Vec<String> = schema.tag_keys.iter().map(text).collect();
            format!("{}:{}/{}", text(&schema.measurement), fields.concat(), tags.concat())
        });
        assert_eq!(formatted.collect::<Vec<_>>(), ["a:v/h", "b:uv/h", "d:vw/gh", "e:v/h"]);
    }
}
