//! Chooses what `restore`, `export-influxdb` and `inspect` read from a repository.
//!
//! ```text
//! clusters.rs     chooses the cluster
//! snapshots.rs    chooses its snapshots
//! identity.rs     tells apart the objects that have had one name
//! renames.rs      gives the objects of older snapshots their newer names
//! combine.rs      merges the metadata of the snapshots
//! leftovers.rs    points out requested data that only other snapshots have
//! gaps.rs         reads a shard, and fills what it lacks from an older snapshot
//! shared_files.rs finds the files that the older snapshot has too
//! new_values.rs   finds the values that go over the older snapshot
//! ```

mod clusters;
pub(crate) mod combine;
mod gaps;
mod identity;
mod leftovers;
mod new_values;
mod renames;
mod shared_files;
mod snapshots;

use std::path::Path;

use tidemark_cli::server::SnapshotChoice;
use tidemark_engine::data::ShardRef;
use tidemark_meta::{ClusterMeta, ShardGroupInfo};

use self::clusters::Index;
pub(crate) use self::snapshots::{Part, Request, shard_refs};
use crate::Result;
use crate::common::plan::{Line, Plan};
use crate::repository::Repository;
use crate::repository::scope::Group;
use crate::repository::snapshot::Snapshot;

/// The snapshots that have the requested data. They are all from one cluster.
pub(crate) struct Selected {
    pub repository: Repository,
    pub request: Request,
    /// Newest first, and never empty. An older one supplies what is outside the scopes of the newer ones.
    pub snapshots: Vec<Snapshot>,
    /// With `-fill-gaps`, the cluster's snapshots up to the newest selected one, newest first.
    fallbacks: Vec<Snapshot>,
    notes: Vec<String>,
}

impl Selected {
    /// Fails if the repository lacks the data, or if it is not clear whose data is meant. `is_own` recognizes
    /// the ID of the target's cluster.
    pub(crate) fn new(
        repository: Repository,
        choice: &SnapshotChoice,
        request: &Request,
        is_own: &dyn Fn(u64) -> bool,
        temp_parent: &Path,
    ) -> Result<Self> {
        let index = Index::read(&repository, choice, temp_parent)?;
        let (request, snapshots) = index.select(request, is_own)?;
        let (primary, selector) = (&snapshots[0], index.selector(snapshots[0].meta.cluster_id));
        let mut notes = leftovers::renamed(selector.newest_first().flatten(), &request.scope);
        notes.extend(leftovers::notes(&snapshots, selector.older_than(primary), &request));
        notes.extend(index.note_other_clusters(primary.meta.cluster_id, &request));
        let mut fallbacks = Vec::new();
        if choice.fill_gaps {
            let entries = repository.entries()?.into_iter().rev().skip_while(|entry| entry.id != primary.id);
            let loaded = entries.filter_map(|entry| repository.load(&entry).ok());
            let own = loaded.filter(|it| it.meta.cluster_id == primary.meta.cluster_id);
            fallbacks.extend(own.map(|it| Snapshot { checks: Vec::new(), ..it }));
        }
        Ok(Self { repository, request, snapshots, fallbacks, notes })
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.snapshots[0].meta.cluster_id
    }

    /// Adds the snapshots to a plan.
    pub(crate) fn describe(&self, plan: &mut Plan) {
        let describe = |it: &Snapshot| format!("cluster {}, {}", self.cluster_id(), it.describe());
        plan.extend(Line::Source, self.snapshots.iter().map(describe));
        plan.extend(Line::Note, self.notes.iter().cloned());
    }

    /// Returns what each snapshot supplies: the requested data that no newer one covers.
    pub(crate) fn parts(&self) -> Vec<Part<'_>> {
        let has_data = |snapshot: &Snapshot, group: &ShardGroupInfo| {
            snapshots::has_files(snapshot, group)
                || shard_refs(group).any(|it| !self.known_gaps(snapshot, it).is_empty())
        };
        snapshots::parts(&self.snapshots, &self.request.scope, has_data)
    }

    /// Returns the requested shards, each with the snapshot that supplies it. `meta` is the result of
    /// [`combine::with_groups`].
    pub(crate) fn shards<'a>(
        &'a self,
        meta: &'a ClusterMeta,
    ) -> impl Iterator<Item = (Group<'a>, &'a Snapshot, ShardRef)> {
        self.request.scope.groups(meta).flat_map(move |group| {
            let snapshot = self.snapshots.iter().find(|it| it.meta.live_group(group.info.id).is_some());
            shard_refs(group.info).filter_map(move |shard| Some((group, snapshot?, shard)))
        })
    }
}
