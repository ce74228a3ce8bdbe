//! Applies committed entries and snapshots to the state machine, and publishes the result.

use std::sync::Arc;

use ::raft::Storage;
use ::raft::eraftpb::{Entry, EntryType, Snapshot};
use tidemark_engine::data::{ShardGroupId, ShardId, binary};
use tidemark_engine::disk::Disk;
use tidemark_engine::{Error, Result};

use super::Driver;
use crate::raft::config::stable_voters;
use crate::raft::state_machine::{Proposal, StateMachine, decode_changes, to_conf_change};
use crate::raft::{Leader, MetaUpdate, ProposalResult};
use crate::store::SnapshotState;

impl<D: Disk> Driver<D> {
    pub(super) fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        let (mut dropped_shards, mut results) = (Vec::new(), Vec::new());
        let before = self.state_machine.meta.index;
        for entry in entries {
            if entry.get_entry_type() != EntryType::EntryNormal {
                self.apply_conf_change(&entry)?;
            } else if !entry.data.is_empty() {
                let proposal: Proposal =
                    binary::decode_exact(&entry.data).map_err(|malformed| unsupported_format(malformed.0))?;
                if let Some(outcome) = self.state_machine.apply_proposal(entry.index, &proposal) {
                    if let Ok(outcome) = &outcome {
                        dropped_shards.extend_from_slice(&outcome.dropped_shards);
                    }
                    results.push((
                        proposal.id,
                        ProposalResult { outcome, index: self.state_machine.meta.index },
                    ));
                }
            }
            self.applied = entry.index;
        }
        if self.state_machine.meta.index > before {
            self.publish(dropped_shards);
        }
        results.into_iter().for_each(|(id, result)| self.proposals.complete(id, result));
        Ok(())
    }

    fn apply_conf_change(&mut self, entry: &Entry) -> Result<()> {
        let changes = decode_changes(&entry.context).map_err(|malformed| unsupported_format(malformed.0))?;
        // Every member rejects an invalid change in the same way, so it can be ignored.
        if let Ok(members) = self.raw_node.apply_conf_change(&to_conf_change(&changes)) {
            self.members = members;
            self.state_machine.update_members(&changes, &self.members);
        }
        Ok(())
    }

    /// Returns the state as of the last applied entry.
    pub(crate) fn snapshot_state(&self) -> SnapshotState {
        let (index, log) = (self.applied, self.raw_node.store());
        SnapshotState {
            raft_id: self.shared.member.get(),
            index,
            term: log.term(index).unwrap_or(log.base().1),
            conf_state: self.members.clone(),
            state_machine: self.state_machine.clone(),
        }
    }

    pub(super) fn decode_snapshot(&self, snapshot: &Snapshot) -> Result<SnapshotState> {
        let snapshot_meta = snapshot.get_metadata();
        let state_machine =
            StateMachine::from_bytes(&snapshot.data).map_err(|malformed| unsupported_format(malformed.0))?;
        Ok(SnapshotState {
            raft_id: self.shared.member.get(),
            index: snapshot_meta.index,
            term: snapshot_meta.term,
            conf_state: snapshot_meta.get_conf_state().clone(),
            state_machine,
        })
    }

    /// Replaces the state machine with a snapshot from the leader.
    pub(super) fn install_snapshot(&mut self, state: SnapshotState) {
        let old = std::mem::replace(&mut self.state_machine, state.state_machine);
        (self.members, self.applied) = (state.conf_state, state.index);
        self.publish(old.meta.shards_dropped_in(&self.state_machine.meta));
        self.proposals.resolve_from_snapshot(&self.state_machine);
    }

    fn publish(&self, dropped_shards: Vec<(ShardGroupId, ShardId)>) {
        let meta = Arc::clone(&self.state_machine.meta);
        *self.shared.meta.borrow_mut() = Arc::clone(&meta);
        // A deposed leader must not report as the leader with metadata from a later term.
        self.publish_status();
        let _ = self.updates.send(MetaUpdate { meta, dropped_shards });
    }

    pub(super) fn publish_status(&self) {
        let leader = match self.leader_node() {
            // A new leader may not know all committed entries until it applies one from its own term.
            _ if self.is_leader() && self.raw_node.raft.apply_to_current_term() => Leader::Local,
            _ if self.is_leader() => Leader::Unknown,
            Some(node) => Leader::Remote(node),
            None => Leader::Unknown,
        };
        if leader == Leader::Local {
            self.shared.grants.borrow_mut().observe_leadership(self.raw_node.raft.term, self.now_ns());
        }
        self.shared.leader.set(leader);
        self.shared.is_single_node.set(self.is_single_node());
        if *self.shared.configuration.borrow() != self.members {
            self.shared.configuration.replace(self.members.clone());
        }
        self.shared.voters.set(stable_voters(&self.members, &self.state_machine));
    }
}

fn unsupported_format(detail: &str) -> Error {
    Error::Invalid(format!(
        "cluster metadata is in a format that this version cannot read ({detail}); upgrade Tidemark"
    ))
}
