//! Points out the target's values that queries no longer read, because an import added a preferred type.

use tidemark_cli::outln;
use tidemark_meta::ClusterMeta;

use crate::common::admin_client::AdminClient;
use crate::common::field_types::{Types, live_types, preferred, several_types};
use crate::common::metadata::Schema;

/// How many fields of a retention policy are reported: about one screen.
const FIELDS_SHOWN: usize = 20;

/// The field types before an import, with the names of their database and retention policy.
pub(super) struct InitialTypes<'a>(Vec<(&'a str, &'a str, Types)>);

impl<'a> InitialTypes<'a> {
    pub(super) fn read(schema: &'a Schema, target: &AdminClient, meta: &ClusterMeta) -> Self {
        let with_groups = schema.policies().filter(|(database, policy)| {
            meta.retention_policy(database, &policy.name).is_some_and(|it| it.live_groups().next().is_some())
        });
        let types = with_groups.map(|(database, it)| (database, &*it.name, list(target, database, &it.name)));
        Self(types.collect())
    }

    /// Prints a note for each field that queries now read as another type.
    pub(super) fn note_changes(&self, target: &AdminClient) {
        for (database, policy, before) in self.0.iter().filter(|it| !it.2.is_empty()) {
            let changed = preferred(&list(target, database, policy), before);
            for field in changed.iter().take(FIELDS_SHOWN) {
                outln!("note: {database}.{policy}: {}", several_types(field));
            }
            if changed.len() > FIELDS_SHOWN {
                outln!("note: {database}.{policy}: and {} more fields", changed.len() - FIELDS_SHOWN);
            }
        }
    }
}

fn list(target: &AdminClient, database: &str, policy: &str) -> Types {
    live_types(target, database, policy).unwrap_or_else(|error| {
        outln!("note: failed to compare the field types of {database}.{policy} across shard groups: {error}");
        Types::new()
    })
}
