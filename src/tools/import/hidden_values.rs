//! Points out the target's values that queries no longer read, because an import added a preferred type.

use tidemark_cli::outln;
use tidemark_influxql::quote_ident;
use tidemark_meta::ClusterMeta;

use crate::common::admin_client::AdminClient;
use crate::common::field_types::{Types, live_types, preferred, print_fields};
use crate::common::metadata::Schema;

/// The field types before an import, with the names of their database and retention policy.
pub(super) struct InitialTypes<'a>(Vec<(&'a str, &'a str, Types)>);

impl<'a> InitialTypes<'a> {
    pub(super) fn read(schema: &'a Schema, target: &AdminClient, meta: &ClusterMeta) -> Self {
        let mut policies = Vec::new();
        for database in &schema.databases {
            for policy in &database.policies {
                let (database, policy) = (database.name.as_str(), policy.name.as_str());
                if meta.retention_policy(database, policy).is_some_and(|it| it.live_groups().next().is_some())
                {
                    policies.push((database, policy, list(target, database, policy)));
                }
            }
        }
        Self(policies)
    }

    /// Prints a note for each field that queries now read as another type.
    pub(super) fn note_changes(&self, target: &AdminClient) {
        for (database, policy, before) in self.0.iter().filter(|it| !it.2.is_empty()) {
            let notes = preferred(&list(target, database, policy), before).into_iter().map(|changed| {
                let [measurement, field] = [&changed.measurement, &changed.field]
                    .map(|it| quote_ident(&String::from_utf8_lossy(it)));
                format!(
                    "queries that span the added values read field {field} of {measurement} as {}, which \
                     can hide the server's values of another type; select those with {field}::TYPE",
                    changed.field_type.name()
                )
            });
            print_fields(&format!("note: {database}.{policy}"), &Vec::from_iter(notes));
        }
    }
}

fn list(target: &AdminClient, database: &str, policy: &str) -> Types {
    live_types(target, database, policy).unwrap_or_else(|error| {
        outln!("note: failed to compare the field types of {database}.{policy} across shard groups: {error}");
        Types::new()
    })
}
