//! Compares the types of fields. A query reads only the preferred one, even across shard groups.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::index::fields::FieldDefinition;
use tidemark_influxql::quote_ident;
use tidemark_model::FieldType;

use super::admin_client::AdminClient;
use crate::Result;

/// The types in the order in which a query prefers them.
pub(crate) const PREFERENCE: [FieldType; 5] =
    [FieldType::Float, FieldType::Integer, FieldType::Unsigned, FieldType::String, FieldType::Boolean];

/// The types of each measurement and field.
pub(crate) type Types = BTreeMap<(Vec<u8>, Vec<u8>), BTreeSet<FieldType>>;

/// Returns whether a query of a field with both types reads it as `restored`.
pub(crate) fn hides(restored: FieldType, live: FieldType) -> bool {
    PREFERENCE.iter().take_while(|it| **it != live).any(|it| *it == restored)
}

/// Returns the `restored` fields with a type that queries prefer to all of their `live` types.
pub(crate) fn preferred(restored: &Types, live: &Types) -> Vec<FieldDefinition> {
    let fields = restored.iter().filter_map(|(key, types)| {
        let field_type = PREFERENCE.into_iter().find(|it| types.contains(it))?;
        let is_preferred = live.get(key)?.iter().all(|it| hides(field_type, *it));
        is_preferred.then(|| FieldDefinition { measurement: key.0.clone(), field: key.1.clone(), field_type })
    });
    fields.collect()
}

pub(crate) fn live_types(target: &AdminClient, database: &str, policy: &str) -> Result<Types> {
    let (database, policy, mut types) = (quote_ident(database), quote_ident(policy), Types::new());
    let response = target.select(&format!("SHOW FIELD KEYS ON {database} FROM {database}.{policy}./.*/"))?;
    for series in response.series() {
        for row in &series.values {
            let text = |at: usize| row.get(at).and_then(|it| it.as_str());
            let field_type = PREFERENCE.into_iter().find(|it| text(1) == Some(it.name()));
            let (field, field_type) = text(0).zip(field_type).ok_or("invalid response from the server")?;
            types
                .entry((series.name.as_bytes().to_vec(), field.as_bytes().to_vec()))
                .or_default()
                .insert(field_type);
        }
    }
    Ok(types)
}

/// Returns the quoted names of a field and its measurement.
pub(crate) fn quoted_names(definition: &FieldDefinition) -> [String; 2] {
    [&definition.field, &definition.measurement].map(|it| quote_ident(&String::from_utf8_lossy(it)))
}

/// Says that a field now has several types, of which queries read `preferred`.
pub(crate) fn several_types(preferred: &FieldDefinition) -> String {
    let [field, measurement] = quoted_names(preferred);
    format!(
        "field {field} of {measurement} has several types, and queries prefer {}, which can hide the other \
         values; select those with {field}::TYPE",
        preferred.field_type.name()
    )
}
