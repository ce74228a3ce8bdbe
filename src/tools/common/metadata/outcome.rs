//! The result of applying metadata, and the decisions that it leaves to the operator.

use tidemark_cli::outln;
use tidemark_influxql::quote_ident;
use tidemark_meta::ClusterMeta;

/// The result of applying metadata.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub created: usize,
    pub existing: usize,
    /// A message for each object that the target lacks.
    pub failures: Vec<String>,
    /// The name of each created user, and whether it is an administrator.
    pub(super) created_users: Vec<(String, bool)>,
    pub(super) kept_defaults: Vec<KeptDefault>,
}

impl Outcome {
    pub(crate) fn merge(&mut self, other: Self) {
        self.created += other.created;
        self.existing += other.existing;
        self.failures.extend(other.failures);
        self.created_users.extend(other.created_users);
        self.kept_defaults.extend(other.kept_defaults);
    }

    /// Prints the failures and the number of objects by result. Returns whether none has failed.
    pub(crate) fn print(&self) -> bool {
        self.failures.iter().for_each(|failure| outln!("MISSING: {failure}"));
        let (created, existing, failed) = (self.created, self.existing, self.failures.len());
        outln!("metadata: {created} objects created, {existing} already existed, {failed} failed");
        failed == 0
    }

    /// Prints the created users. If the source is the target's own backup, someone had dropped them.
    pub(crate) fn print_returned_users(&self) {
        for (name, is_admin) in &self.created_users {
            let (role, quoted) = (if *is_admin { "administrator" } else { "user" }, quote_ident(name));
            outln!("note: the dropped {role} {name} can log in again; to undo that, run: DROP USER {quoted}");
        }
    }

    /// Prints the statements that adopt the source's default retention policies. Until they have run,
    /// dashboards show none of the source's points, so a command prints them last.
    pub(crate) fn print_kept_defaults(&self) {
        for KeptDefault { database, kept, wanted } in &self.kept_defaults {
            outln!(
                "note: queries and writes that name no retention policy use {database}.{kept}, but the \
                 source's default is {wanted}; to switch to it, run:\n\
                 ALTER RETENTION POLICY {} ON {} DEFAULT",
                quote_ident(wanted),
                quote_ident(database)
            );
        }
    }
}

/// A database whose default retention policy is not the source's.
#[derive(Debug)]
pub(super) struct KeptDefault {
    database: String,
    kept: String,
    wanted: String,
}

impl KeptDefault {
    /// Returns `None` unless the target has the policy `wanted`, and another default.
    pub(super) fn find(target: &ClusterMeta, database: &str, wanted: &str) -> Option<Self> {
        target.retention_policy(database, wanted)?;
        let kept = target.retention_policy(database, "").filter(|it| it.name != wanted)?.name.clone();
        Some(Self { database: database.to_owned(), kept, wanted: wanted.to_owned() })
    }
}
