//! Warns if a query skips values because a field has two types in one shard group.
//!
//! A name without a cast reads one type, or all numbers. As in InfluxDB, it silently skips the other types of
//! other groups. A second type within a group comes only from a failure, such as a partition in which both
//! sides chose one. No write reported a conflict then, so none expects its values to be hidden.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;

use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_influxql::{quote_ident, truncate_for_error};
use tidemark_model::TimeRange;

use super::scope::{Scope, Source};
use super::types::{Type, Types};
use crate::error::Result;
use crate::source::PolicyName;
use crate::window::time_range;

impl Scope<'_> {
    /// Records that a name with these `types` is read without a cast.
    pub(super) fn record_read(&mut self, name: &str, types: Types) {
        if self.hidden_type(types).is_some() {
            self.partly_read.insert(name.to_owned());
        }
    }

    /// Returns a type whose values a name without a cast skips, or converts although it must not.
    fn hidden_type(&self, types: Types) -> Option<Type> {
        let (preferred, may_convert) = (types.preferred(), !self.binder.context.keeps_stored_types());
        let is_read = |kind: Type| kind == preferred || (may_convert && kind.is_convertible(preferred));
        types.iter().find(|kind| kind.is_field() && !is_read(*kind))
    }

    /// Searches the groups by halves, so that a type that has changed between groups costs few lookups.
    pub(super) async fn warn_of_skipped_values(&self) -> Result<()> {
        let Some(catalog) = self.binder.catalog else { return Ok(()) };
        let mut by_policy = BTreeMap::<&PolicyName, BTreeSet<Vec<u8>>>::new();
        for source in &self.sources {
            if let Source::Measurement { stored, .. } = source
                && self.skipped_type(&stored.schema).await?.is_some()
            {
                by_policy.entry(&stored.policy).or_default().insert(stored.schema.measurement.clone());
            }
        }
        let (start, end) = self.read_range((self.select.start, self.select.end));
        for (policy, measurements) in by_policy {
            let all_groups = catalog.source.typed_groups(policy, time_range(start, end));
            let mut pending = vec![(&all_groups[..], Vec::from_iter(measurements))];
            while let Some((groups, measurements)) = pending.pop() {
                let Some((first, last)) = groups.first().zip(groups.last()) else { continue };
                let (time, mut mixed) = (TimeRange::new(first.start, last.end), Vec::new());
                for schema in catalog.named_schemas(slice::from_ref(policy), measurements, time).await? {
                    let Some((name, kind)) = self.skipped_type(&schema).await? else { continue };
                    if groups.len() == 1 {
                        self.binder.warning.get_or_init(|| warning(&schema, name, kind));
                        return Ok(());
                    }
                    mixed.push(schema.measurement);
                }
                if !mixed.is_empty() {
                    let (earlier, later) = groups.split_at(groups.len() / 2);
                    pending.extend([(earlier, mixed.clone()), (later, mixed)]);
                }
            }
        }
        Ok(())
    }

    /// Returns a field that the query reads, and a type of it that another one in `schema` hides.
    async fn skipped_type(&self, schema: &MeasurementSchema) -> Result<Option<(&str, Type)>> {
        self.consume(self.partly_read.len()).await?;
        let hidden = |name| self.hidden_type(Types::in_schema(schema, name));
        Ok(self.partly_read.iter().find_map(|name| Some((name.as_str(), hidden(name)?))))
    }
}

fn warning(schema: &MeasurementSchema, name: &str, skipped: Type) -> String {
    let (measurement, name) = (String::from_utf8_lossy(&schema.measurement), quote_ident(name));
    truncate_for_error(format!(
        "values may be missing: {name} of {} has several types in one shard group; select {name}::{} too",
        quote_ident(&measurement),
        skipped.name()
    ))
}
