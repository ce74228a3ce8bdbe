//! Lets statements that read, write or delete points name a retention policy as clients of InfluxDB 2 do.
//!
//! An alias never leads to another database, so a statement's authorization still holds.

use tidemark_influxql::ResolvedStatement;
use tidemark_meta::ClusterMeta;

/// Returns the real name of the policy if `policy` is an alias within `database`.
fn real_name<'m>(meta: &'m ClusterMeta, database: &str, policy: &str) -> Option<&'m str> {
    let (owner, found) = meta.write_destination(database, policy)?;
    (found.name != policy && owner.name == database).then_some(found.name.as_str())
}

pub(super) fn has_alias(statement: &ResolvedStatement, meta: &ClusterMeta) -> bool {
    statement.names_policy(|database, policy| real_name(meta, database, policy).is_some())
}

/// Returns a copy of the statement with the real names of its policies.
pub(super) fn replace(statement: &ResolvedStatement, meta: &ClusterMeta) -> ResolvedStatement {
    let mut statement = statement.clone();
    statement.rename_policies(|database, policy| real_name(meta, database, policy));
    statement
}
