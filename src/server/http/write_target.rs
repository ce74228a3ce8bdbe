//! Finds the retention policy that a write names.

use std::borrow::Cow;

use tidemark_line_protocol::Precision;
use tidemark_meta::{ContainerId, FoundPolicy, View};

/// The destination and precision of a write. A lookup that follows a bucket's name or an alias replaces the
/// client's names with the real ones, which authorization and all later steps need.
pub(crate) struct WriteTarget<'a> {
    pub database: Cow<'a, str>,
    pub retention_policy: Cow<'a, str>,
    pub precision: Precision,
    /// The undivided name, if the client sent one.
    bucket: Option<&'a str>,
}

impl<'a> WriteTarget<'a> {
    pub(crate) fn new(database: &'a str, retention_policy: &'a str, precision: Precision) -> Self {
        Self { database: database.into(), retention_policy: retention_policy.into(), precision, bucket: None }
    }

    /// `name` is the ID or name of an imported bucket, `database` or `database/policy`.
    pub(crate) fn of_bucket(name: &'a str, precision: Precision) -> Self {
        let (database, retention_policy) = name.split_once('/').unwrap_or((name, ""));
        Self { bucket: Some(name), ..Self::new(database, retention_policy, precision) }
    }

    /// Returns whether the database's name is missing. The name of an imported bucket can start with a slash.
    pub(super) fn lacks_database(&self, view: &View) -> bool {
        self.database.is_empty()
            && self.bucket.is_none_or(|name| view.current().imported_bucket(name).is_none())
    }

    /// Finds the imported bucket or the policy that has exactly the given name.
    pub(super) fn find_exact(&mut self, view: &View) -> Option<ContainerId> {
        let meta = view.current();
        let bucket = self.bucket.filter(|_| view.has_imported_buckets());
        match bucket.and_then(|name| meta.imported_bucket(name)) {
            Some(found) => Some(self.redirect(found)),
            None => meta
                .container_id(&self.database, &self.retention_policy)
                .filter(|id| id.retention_policy.is_some()),
        }
    }

    /// Like [`find_exact`](Self::find_exact), but also follows mappings and aliases. If only the database
    /// exists, returns that.
    pub(super) fn find(&mut self, view: &View) -> Option<ContainerId> {
        let meta = view.current();
        self.find_exact(view).or_else(|| {
            match meta.write_destination(&self.database, &self.retention_policy) {
                Some(found) => Some(self.redirect(found)),
                None => meta.container_id(&self.database, &self.retention_policy),
            }
        })
    }

    fn redirect(&mut self, (database, policy): FoundPolicy<'_>) -> ContainerId {
        for (name, real) in [(&mut self.database, &database.name), (&mut self.retention_policy, &policy.name)]
        {
            if name.as_ref() != real.as_str() {
                *name = Cow::Owned(real.clone());
            }
        }
        ContainerId { database: database.id, retention_policy: Some(policy.id) }
    }
}
