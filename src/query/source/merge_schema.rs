//! Merges schema query replies from several cores.

use tidemark_engine::scan::request::{CatalogReply, MeasurementSchema, ScanCost};
use tidemark_engine::task::sort::union;
use tidemark_engine::task::yield_budget::Pace;

/// Merges the cores' replies for one retention policy and removes duplicates. Returns `None` if there are no
/// replies.
pub async fn merge_catalogs(replies: Vec<CatalogReply>, pace: &Pace) -> Option<CatalogReply> {
    let mut replies = replies.into_iter();
    let mut merged = replies.next()?;
    for reply in replies {
        match (&mut merged, reply) {
            (CatalogReply::Measurements(into), CatalogReply::Measurements(from)) => {
                *into = union(std::mem::take(into), from, pace).await;
            }
            (CatalogReply::Series(into), CatalogReply::Series(from)) => {
                *into = union(std::mem::take(into), from, pace).await;
            }
            (CatalogReply::TagValues(into), CatalogReply::TagValues(from)) => {
                *into = union(std::mem::take(into), from, pace).await;
            }
            (CatalogReply::Schema(into), CatalogReply::Schema(from)) => merge_schemas(into, from),
            (CatalogReply::Cost(into), CatalogReply::Cost(from)) => add_costs(into, &from),
            _ => debug_assert!(false, "cores returned different kinds of schema reply"),
        }
    }
    Some(merged)
}

/// Merges schemas by measurement, keeping every field type and tag key. `from` may repeat a measurement. The
/// merge takes a single pass because there can be 100,000 measurements.
pub fn merge_schemas(into: &mut Vec<MeasurementSchema>, mut from: Vec<MeasurementSchema>) {
    from.sort_by(|a, b| a.measurement.cmp(&b.measurement));
    let mut held = std::mem::take(into).into_iter().peekable();
    into.reserve(held.len().max(from.len()));
    for schema in from {
        while let Some(before) = held.next_if(|held| held.measurement <= schema.measurement) {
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
    into.extend(held);
}

fn add_costs(into: &mut ScanCost, from: &ScanCost) {
    into.shards += from.shards;
    into.series += from.series;
    into.cached_values += from.cached_values;
    into.files += from.files;
    into.blocks += from.blocks;
    into.block_bytes += from.block_bytes;
}

#[cfg(test)]
mod tests {
    use tidemark_engine::model::FieldType;

    use super::*;

    #[test]
    fn schemas_are_joined_by_measurement_whoever_knows_what_of_it() {
        let schema = |measurement: &str, field: &str, tag: &str| MeasurementSchema {
            measurement: measurement.into(),
            fields: vec![(field.into(), FieldType::Float)],
            tag_keys: vec![tag.into()],
        };
        let mut all = vec![schema("b", "v", "h"), schema("d", "v", "h")];
        merge_schemas(&mut all, vec![schema("e", "v", "h"), schema("a", "v", "h"), schema("b", "u", "h")]);
        merge_schemas(&mut all, vec![schema("d", "v", "g"), schema("d", "w", "h")]);
        let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
        let shown = all.iter().map(|schema| {
            let fields: Vec<String> = schema.fields.iter().map(|field| text(&field.0)).collect();
            let tags: Vec<String> = schema.tag_keys.iter().map(text).collect();
            format!("{}:{}/{}", text(&schema.measurement), fields.concat(), tags.concat())
        });
        assert_eq!(shown.collect::<Vec<_>>(), ["a:v/h", "b:uv/h", "d:vw/gh", "e:v/h"]);
    }
}
