//! Rewrites the journal of a stopped node after its cluster has lost the voter majority for good.
//!
//! The journal is first copied, and then replaced in one atomic step. The data directory keeps the former
//! cluster id until the server starts. Until then, a repeated recovery starts over from the copy.

use std::sync::Arc;

use ::raft::eraftpb::{ConfState, EntryType};
use tidemark_engine::data::{NodeId, binary};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::ReplayReport;
use tidemark_engine::{Error, Result};

use super::offline::{corrupted, replay_journal};
use super::{ReplayState, SnapshotState, StartMode, Store};
use crate::apply::recover::{is_lost, recover};
use crate::identity::Identity;
use crate::raft::log::Log;
use crate::raft::state_machine::{MemberRole, Proposal, StateMachine, decode_changes};
use crate::{ClusterMeta, FEATURE_LEVEL, MetaError, ShardInfo};

const JOURNAL: &str = "journal";

/// An empty directory with this name in the data directory keeps a former member from starting.
pub const REMOVED_MARKER: &str = "removed-by-recovery";

pub async fn is_marked_removed<D: Disk>(data_disk: &D) -> Result<bool> {
    Ok(data_disk.list("").await?.iter().any(|entry| entry.name == REMOVED_MARKER))
}

/// Returns the path in the meta directory of the journal that the node had in `cluster`.
pub fn former_journal(cluster: u64) -> String {
    format!("before-recovery-{cluster:016x}/{JOURNAL}")
}

/// The effect of a recovery on one node.
pub struct RecoveryPlan {
    pub survivor: NodeId,
    /// The survivor and the kept nodes.
    pub staying: Vec<NodeId>,
    /// The term and index of the survivor's last log entry.
    pub last_entry: (u64, u64),
    /// The node of each voter, or `None` if it is no longer a member.
    pub voters: Vec<Option<NodeId>>,
    /// The metadata after all entries of the log.
    pub former: Arc<ClusterMeta>,
}

impl RecoveryPlan {
    /// Reads a stopped node's directories, and changes nothing. Fails if they are not those of one cluster
    /// node, or if `keep` names a node that it does not know.
    pub async fn read<D: Disk>(meta_disk: &D, data_disk: &D, keep: &[NodeId]) -> Result<Self> {
        let no_metadata = || invalid("meta.dir has no cluster metadata; correct it, or use another survivor");
        let (mut state, mut log) = load(meta_disk, JOURNAL).await?.ok_or_else(no_metadata)?;
        let identity = Identity::read(data_disk).await?;
        let identity = identity.ok_or_else(|| invalid("data.dir has no node's data; mount or correct it"))?;
        if is_marked_removed(data_disk).await? {
            return Err(invalid("the cluster was already recovered without this node; replace the node"));
        }
        if state.state_machine.meta.recovery_of(identity.cluster).is_some_and(|it| log.last() <= it.index) {
            (state, log) =
                load(meta_disk, &former_journal(identity.cluster)).await?.ok_or_else(no_metadata)?;
        }
        apply_all_entries(&mut state, &log, identity.node)?;
        let former = state.state_machine.meta;
        if former.members.is_empty() {
            return Err(no_metadata());
        }
        check_member(&former, state.raft_id, identity)?;
        if let Some(unknown) = keep.iter().find(|node| former.node(**node).is_none()) {
            let ids = Vec::from_iter(former.nodes.iter().map(|node| node.id.to_string())).join(", ");
            return Err(invalid(format!(
                "cannot keep node {unknown}: this node knows only the nodes {ids}. If it joined later, run \
                 the command there"
            )));
        }
        let node_of = |voter: &u64| Some(former.members.iter().find(|info| info.member == *voter)?.node);
        let last_term = log.all_entries().last().map_or(log.base().1, |entry| entry.term);
        Ok(Self {
            survivor: identity.node,
            staying: [&[identity.node], keep].concat(),
            last_entry: (last_term, log.last()),
            voters: state.conf_state.voters.iter().map(node_of).collect(),
            former,
        })
    }

    /// Returns whether no full copy of a shard of the former cluster remains.
    pub fn loses(&self, shard: &ShardInfo) -> bool {
        is_lost(shard, &self.staying)
    }

    /// Makes the survivor the only voter of a cluster whose id is derived from `random`, and verifies the
    /// result. `now` is in Unix nanoseconds. Fails if no data node stays.
    pub async fn execute<D: Disk>(&self, meta_disk: &D, random: u64, now: i64) -> Result<()> {
        if !self.former.nodes.iter().any(|node| node.is_data && self.staying.contains(&node.id)) {
            return Err(invalid("no data node would remain; list the surviving data nodes with -keep"));
        }
        let meta = recover(&self.former, self.last_entry, self.survivor, &self.staying, random | 1, now)
            .map_err(invalid)?;
        let raft_id = meta.member(self.survivor).ok_or_else(|| invalid(MetaError::NodeNotFound))?.member;
        let state = SnapshotState {
            raft_id,
            index: meta.index,
            term: self.last_entry.0 + 1,
            conf_state: ConfState { voters: vec![raft_id], ..ConfState::default() },
            state_machine: StateMachine::new(meta, vec![(raft_id, self.survivor)]),
        };
        replace_journal(meta_disk, state).await
    }
}

/// Makes a kept node a new Raft member of the recovered cluster that `members` describes. Its log is empty,
/// so the leader sends it a snapshot. The meta store must be closed.
pub async fn adopt<D: Disk>(meta_disk: &D, members: ClusterMeta, random: u64) -> Result<()> {
    let (conf_state, state_machine) = (ConfState::default(), StateMachine::new(members, Vec::new()));
    let state = SnapshotState { raft_id: random | 1, index: 0, term: 0, conf_state, state_machine };
    replace_journal(meta_disk, state).await
}

fn invalid(reason: impl ToString) -> Error {
    Error::Invalid(reason.to_string())
}

fn check_member(meta: &ClusterMeta, raft_id: u64, identity: Identity) -> Result<()> {
    let is_other_cluster =
        meta.cluster_id != identity.cluster && meta.recovery_of(identity.cluster).is_none();
    if is_other_cluster || meta.members.iter().any(|it| it.member == raft_id && it.token != identity.token) {
        Err(invalid("meta.dir and data.dir belong to different nodes or clusters; correct them"))
    } else if meta.member(identity.node).is_none() {
        Err(invalid("this node is not a member of its cluster; use another survivor"))
    } else if meta.nodes.len() < 2 {
        Err(invalid("this is the only node of its cluster, so there is nothing to recover; start it"))
    } else if meta.feature_level > FEATURE_LEVEL {
        Err(invalid(MetaError::FeatureLevel { supported: FEATURE_LEVEL, required: meta.feature_level }))
    } else {
        Ok(())
    }
}

/// Also applies the entries that are not known to be committed, as if this node had won an election, because
/// the lost majority may have acknowledged them. Stops before one that would remove `survivor`.
fn apply_all_entries(state: &mut SnapshotState, log: &Log, survivor: NodeId) -> Result<()> {
    let (commit, malformed) = (state.known_commit_index(log), |malformed| corrupted(JOURNAL, malformed));
    for entry in log.all_entries().iter().filter(|entry| entry.index > state.index) {
        if entry.get_entry_type() != EntryType::EntryNormal {
            for change in decode_changes(&entry.context).map_err(malformed)? {
                state.conf_state.voters.retain(|voter| *voter != change.member);
                state.conf_state.voters.extend((change.role == MemberRole::Voter).then_some(change.member));
            }
        } else if !entry.data.is_empty() {
            let proposal: Proposal = binary::decode_exact(&entry.data).map_err(malformed)?;
            let before = Arc::clone(&state.state_machine.meta);
            state.state_machine.apply_proposal(entry.index, &proposal);
            if entry.index > commit && state.state_machine.meta.has_removed(survivor) {
                state.state_machine.meta = before;
                break;
            }
        }
    }
    Ok(())
}

/// Reads a journal without changing it. Returns `None` if it has no snapshot.
async fn load<D: Disk>(disk: &D, dir: &str) -> Result<Option<(SnapshotState, Log)>> {
    let (mut replayed, mut report) = (ReplayState::default(), ReplayReport::default());
    if !disk.list(dir).await?.is_empty() {
        replay_journal(disk.clone(), dir, &mut replayed, &mut report).await?;
    }
    match report.corruptions.into_iter().next() {
        Some(it) => Err(Error::Corrupted { file: it.file, offset: it.offset, what: it.reason }),
        None => Ok(replayed.state.map(|state| (state, replayed.log))),
    }
}

async fn replace_journal<D: Disk>(disk: &D, state: SnapshotState) -> Result<()> {
    // Any other journal is that of a recovery that never started, which has made the copy already.
    let cluster = super::offline::read(disk.clone(), JOURNAL).await.meta.cluster_id;
    if state.state_machine.meta.recovery_of(cluster).is_some()
        && let Some((former, log)) = load(disk, JOURNAL).await?
    {
        write(disk, &former_journal(cluster), &former, &log).await?;
    }
    write(disk, JOURNAL, &state, &Log::after(state.index, state.term, state.conf_state.clone())).await
}

/// Atomically replaces the journal in `dir`, and reads it back.
async fn write<D: Disk>(disk: &D, dir: &str, state: &SnapshotState, log: &Log) -> Result<()> {
    let (mut store, ..) = Store::open(disk.clone(), dir, state.raft_id, StartMode::Join).await?;
    store.replace(state, log.base(), &log.hard_state, log.all_entries()).await?;
    store.close().await?;
    let is_intact = load(disk, dir).await?.is_some_and(|(saved, saved_log)| {
        saved.state_machine.to_bytes() == state.state_machine.to_bytes()
            && saved_log.all_entries() == log.all_entries()
    });
    is_intact
        .then_some(())
        .ok_or_else(|| invalid(format!("{dir} differs from what was written; check the disk")))
}
