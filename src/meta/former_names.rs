//! The names that retention policies have lost, from which a node that was cut off learns what a name has
//! meant in the meantime, even if it catches up from a snapshot.

use std::sync::Arc;

use tidemark_engine::binary_struct;
use tidemark_engine::data::RetentionPolicyId;
use tidemark_engine::data::binary::encode;
use tidemark_model::series_key;

use crate::data::{ClusterMeta, DatabaseInfo, FormerName};
use crate::feature::Feature;

/// Enough for 500 dropped databases during one partition, in about 16 KiB.
const COUNT_MAX: usize = 1024;

binary_struct!(FormerName { hash, policy, lost_at });

/// Hashes the names in a write request. An empty `policy` stands for the default one.
pub fn name_hash(database: &str, policy: &str) -> u64 {
    series_key::hash(&encode(&(database.to_owned(), policy.to_owned())))
}

fn policy_names(database: &DatabaseInfo) -> impl Iterator<Item = (&str, RetentionPolicyId)> {
    let named = database.retention_policies.iter().map(|policy| (policy.name.as_str(), policy.id));
    named.chain(database.retention_policy("").map(|policy| ("", policy.id)))
}

impl ClusterMeta {
    /// Returns the policies that have had a name at `index` or later, or `None` if that is too long ago.
    pub fn policies_named_since(&self, hash: u64, index: u64) -> Option<Vec<RetentionPolicyId>> {
        let recent = self.former_names.iter().filter(|name| name.lost_at > index);
        let former = recent.clone().filter(|name| name.hash == hash).map(|name| name.policy);
        (recent.count() < COUNT_MAX).then(|| self.policy_named(hash).into_iter().chain(former).collect())
    }

    /// Returns the policy whose current name has this [`name_hash`].
    pub fn policy_named(&self, hash: u64) -> Option<RetentionPolicyId> {
        self.databases.iter().find_map(|database| {
            policy_names(database).find(|(name, _)| name_hash(&database.name, name) == hash).map(|it| it.1)
        })
    }

    /// Records the names that a command has taken from the policies of `before`.
    pub(crate) fn record_former_names(&mut self, before: &[Arc<DatabaseInfo>]) {
        if !self.supports(Feature::FormerNames) || self.nodes.len() < 2 {
            return;
        }
        for (at, old) in before.iter().enumerate() {
            let has_same_names = |new: &Arc<DatabaseInfo>| {
                Arc::ptr_eq(old, new) || (old.name == new.name && policy_names(old).eq(policy_names(new)))
            };
            // A drop moves the later databases up by one.
            if self.databases.iter().skip(at.saturating_sub(1)).take(2).any(has_same_names) {
                continue;
            }
            for (name, policy) in policy_names(old) {
                if self.container_id(&old.name, name).and_then(|id| id.retention_policy) != Some(policy) {
                    let names = Arc::make_mut(&mut self.former_names);
                    names.push(FormerName { hash: name_hash(&old.name, name), policy, lost_at: self.index });
                    names.drain(..names.len().saturating_sub(COUNT_MAX));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::NodeId;

    use super::*;
    use crate::apply::apply;
    use crate::codec::{decode_meta, encode_meta};
    use crate::{Command, ContainerName, RenamePlan, RetentionPolicySpec};

    fn run(meta: &mut ClusterMeta, command: Command) {
        apply(meta, &command).expect("failed to apply the command");
    }

    fn swap_policies(meta: &mut ClusterMeta) {
        for (old, new) in [("a", "spare"), ("b", "a"), ("spare", "b")] {
            let from = ContainerName { database: "db".into(), retention_policy: Some(old.into()) };
            let plan = RenamePlan::new(meta, from, new).expect("failed to plan the rename");
            run(meta, Command::Rename { plan });
        }
    }

    #[test]
    fn snapshot_lists_former_names_or_admits_that_it_cannot() {
        let mut meta = ClusterMeta { feature_level: Feature::FormerNames.level(), ..ClusterMeta::default() };
        run(&mut meta, Command::CreateDatabase { name: "db".into(), spec: None, autocreate: false });
        for (id, name) in [(NodeId(8), "a"), (NodeId(9), "b")] {
            let (http_address, tcp_address) = Default::default();
            run(
                &mut meta,
                Command::SetNode { id, http_address, tcp_address, is_meta: true, is_data: true, cores: 1 },
            );
            let spec = RetentionPolicySpec { name: name.into(), ..Default::default() };
            run(
                &mut meta,
                Command::CreateRetentionPolicy { database: "db".into(), spec, make_default: true },
            );
        }
        let [a, b] = [0, 1].map(|at| meta.databases[0].retention_policies[at].id);
        let named = |meta: &ClusterMeta, policy, index| {
            let decoded = decode_meta(&encode_meta(meta)).expect("failed to decode the metadata");
            decoded.policies_named_since(name_hash("db", policy), index)
        };
        let before = meta.index;
        (0..2).for_each(|_| swap_policies(&mut meta));
        assert_eq!(named(&meta, "a", before), Some(vec![a, a, b]));
        assert_eq!(named(&meta, "", before), Some(vec![b]));
        (0..COUNT_MAX / 2).for_each(|_| swap_policies(&mut meta));
        assert_eq!(named(&meta, "a", before), None);
        assert_eq!(named(&meta, "a", meta.index), Some(vec![a]));
    }
}
