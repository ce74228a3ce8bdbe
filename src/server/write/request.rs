//! A write request, its result, and the lookup of its destination.
//!
//! The names are resolved once, so all points of a write reach the same retention policy, even if it or its
//! database is renamed in the meantime.

use std::sync::Arc;

use tidemark_line_protocol::{Options, Precision};
use tidemark_meta::{ClusterMeta, ContainerId, DatabaseInfo, RetentionPolicyInfo};

use super::consistency::Consistency;
use super::error::WriteError;
use super::router::RoutedBatch;
use crate::cores::destination::Destination;

/// The result of a fully successful write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WriteSummary {
    pub points: u64,
}

/// The destination and parsing options of a write.
#[derive(Debug, Clone, Copy)]
pub struct WriteRequest<'a> {
    pub database: &'a str,
    /// Empty selects the default policy.
    pub retention_policy: &'a str,
    /// Takes precedence over the names. A caller that checks privileges must take it from the same metadata.
    /// If it is `None`, the writer resolves the names when the write begins.
    pub destination_id: Option<ContainerId>,
    pub precision: Precision,
    pub consistency: Consistency,
    /// The wall-clock time at which the server received the request, in nanoseconds. It is the timestamp of
    /// points that have none.
    pub now: i64,
    /// Accept unsigned numbers (`1u`).
    pub unsigned: bool,
    /// Drop points whose keys are not printable.
    pub validate_keys: bool,
}

impl WriteRequest<'_> {
    pub(crate) fn options(&self) -> Options {
        Options {
            precision: self.precision,
            now: self.now,
            unsigned: self.unsigned,
            validate_keys: self.validate_keys,
        }
    }

    /// Returns the database and the retention policy that receive the points.
    pub(crate) fn destination<'m>(
        &self,
        meta: &'m ClusterMeta,
    ) -> Result<(&'m Arc<DatabaseInfo>, &'m Arc<RetentionPolicyInfo>), WriteError> {
        let database = match self.destination_id {
            Some(id) => meta.database_by_id(id.database),
            None => meta.database(self.database),
        };
        let database = database.ok_or_else(|| self.missing_destination(meta))?;
        let policy = match self.destination_id.and_then(|id| id.retention_policy) {
            Some(id) => database.policy_by_id(id),
            None => database.retention_policy(self.retention_policy),
        };
        Ok((database, policy.ok_or_else(|| self.missing_destination(meta))?))
    }

    /// Returns this request with the ids of both its database and its retention policy.
    pub(super) fn resolved(&self, meta: &ClusterMeta) -> Result<Self, WriteError> {
        let (database, policy) = self.destination(meta)?;
        let id = ContainerId { database: database.id, retention_policy: Some(policy.id) };
        Ok(Self { destination_id: Some(id), ..*self })
    }

    /// Resolves the names for an attempt to write a listener's batch. A retry keeps its destination unless
    /// that was dropped, because an earlier attempt may have stored some of the points.
    pub(crate) fn begin_attempt(&mut self, meta: &ClusterMeta) {
        if self.destination_id.is_none() || self.destination(meta).is_err() {
            self.destination_id = meta.container_id(self.database, self.retention_policy);
        }
    }

    /// Pairs the names of this resolved request with the shard group of each batch.
    pub(super) fn destinations(
        &self,
        batches: &[RoutedBatch],
        timestamp: u64,
        index: u64,
    ) -> Vec<Destination> {
        let names = (self.database, self.retention_policy);
        let policy = self.destination_id.and_then(|id| id.retention_policy);
        batches
            .iter()
            .filter_map(|batch| Destination::new(names, policy?, &batch.group, timestamp, index))
            .collect()
    }

    #[cold]
    fn missing_destination(&self, meta: &ClusterMeta) -> WriteError {
        let Some(database) = meta.database(self.database) else {
            return WriteError::DatabaseNotFound(self.database.to_owned());
        };
        let name = match self.retention_policy {
            "" => database.default_retention_policy.as_str(),
            name => name,
        };
        match database.retention_policy(name) {
            None => WriteError::RetentionPolicyNotFound(name.to_owned()),
            // Clients discard a batch whose destination is not found, but this one can be sent again.
            Some(_) => WriteError::Busy(format!(
                "the destination was replaced by {}.{name} during the write; retry it",
                database.name
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use crate::write::tests::{FakeBackend, fake_backend, request, sent_batches};
    use crate::write::{Backend, Writer};

    /// Returns how many shards of `old` and of `db` have received points.
    fn written_shards(writer: &Writer<FakeBackend>) -> [usize; 2] {
        let (meta, sent) = (writer.backend().metadata(), sent_batches(writer));
        ["old", "db"].map(|name| {
            let policy = meta.retention_policy(name, "").expect("retention policy not found");
            let shards = policy.live_groups().flat_map(|group| &group.shards);
            shards.filter(|shard| sent.iter().any(|(id, _)| *id == shard.id.0)).count()
        })
    }

    #[test]
    fn streamed_write_stays_in_its_renamed_database() {
        let writer = Writer::new(fake_backend(0));
        let mut stream = writer.stream_to_db().expect("failed to start a streaming write");
        block_on(stream.push(b"m v=1 1\n"));
        writer.backend().rename_and_reuse_name();
        block_on(stream.push(b"m v=2\n"));
        block_on(stream.finish()).expect("write failed");
        assert_eq!(written_shards(&writer), [2, 0]);
    }

    #[test]
    fn shard_group_is_created_again_after_a_rename() {
        let writer = Writer::new(fake_backend(0));
        writer.backend().renames_before_next_group.set(true);
        block_on(writer.write_lines(&request(""), b"m v=1 1\nm v=2")).expect("write failed");
        assert_eq!(written_shards(&writer), [2, 0]);
    }

    #[test]
    fn write_to_a_recreated_database_can_be_retried() {
        let (writer, mut request) = (Writer::new(fake_backend(0)), request(""));
        request.begin_attempt(&writer.backend().metadata());
        writer.backend().drop_all();
        writer.backend().rename_and_reuse_name();
        let error = block_on(writer.write_lines(&request, b"m v=1")).expect_err("the write must fail");
        assert_eq!(error.status(), 503);
        request.begin_attempt(&writer.backend().metadata());
        block_on(writer.write_lines(&request, b"m v=1")).expect("the retry failed");
    }
}
