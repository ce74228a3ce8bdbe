//! Writes the library's output to the journal, sends its messages, and compacts the journal.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ::raft::Storage;
use ::raft::eraftpb::{Entry, Message, MessageType, Snapshot};
use tidemark_engine::Result;
use tidemark_engine::disk::Disk;
use tidemark_runtime::{LocalFuture, Priority};

use super::appends::small_bundles;
use super::{DeliveryReport, Driver, nanos};
use crate::feature::Feature;
use crate::raft::RaftRpc;
use crate::raft::config::TICK;
use crate::raft::log::Log;
use crate::raft::message::{self, encode_message};
use crate::raft::slow_disk::{Keepalive, LeaderGrace};
use crate::raft::snapshot_transfer::{self, UNSPLIT_BYTES_MAX};

/// Limits on the applied entries that are retained after a snapshot, so that members that were down briefly
/// can catch up from the log.
const RETAINED_ENTRIES_MAX: usize = 1_000;
const RETAINED_BYTES_MAX: usize = 256 * 1024;

impl<D: Disk> Driver<D> {
    /// Runs [`Self::process_ready`], and allows for a [slow disk](crate::raft::slow_disk).
    pub(super) async fn process_ready_with_keepalive(&mut self) -> Result<()> {
        let saved = |log: &Log| (log.hard_state.clone(), log.last());
        let (before, started_ns) = (saved(self.raw_node.store()), self.now_ns());
        let keepalive = Keepalive::new(&self.raw_node, &self.state_machine.nodes, &self.leader_grace);
        let shared = Rc::clone(&self.shared);
        let (result, covered_ticks) =
            keepalive.during(&*shared.transport, &shared.runtime, self.process_ready()).await;
        let (after, write) = (saved(self.raw_node.store()), Duration::from_nanos(self.now_ns() - started_ns));
        if after.0.term > before.0.term {
            self.backoff.record_term(write);
            self.leader_grace = LeaderGrace::after_candidacy(write);
        } else if after != before {
            self.leader_grace.record_write(write);
        }
        // The peers have heard from this member, so these ticks say nothing about its contact with them.
        self.last_tick_ns = self.now_ns().min(self.last_tick_ns + nanos(TICK * covered_ticks));
        result
    }

    /// Persists and applies the library's current `Ready` (steps 2 and 3).
    async fn process_ready(&mut self) -> Result<()> {
        let mut ready = self.raw_node.ready();
        let committed = ready.take_committed_entries();
        self.reads.confirm(ready.read_states());
        let (mut before_persist, mut after_persist) =
            (ready.take_messages(), ready.take_persisted_messages());
        let mut hard_state = ready.hs().unwrap_or(&self.raw_node.store().hard_state).clone();
        if hard_state.term > self.raw_node.store().hard_state.term {
            // The only voter becomes leader without waiting for votes. If it crashed before persisting its
            // term, it would reuse that term, and learners would hold different entries with the same index
            // and term.
            after_persist.append(&mut before_persist);
        }
        self.send(before_persist);
        if !ready.snapshot().is_empty() {
            let state = self.decode_snapshot(ready.snapshot())?;
            hard_state.commit = hard_state.commit.max(state.index);
            let log_base = (state.index, state.term);
            self.store.replace(&state, log_base, &hard_state, ready.entries()).await?;
            *self.raw_node.mut_store() = Log::after(state.index, state.term, state.conf_state.clone());
            self.install_snapshot(state);
        } else if self.store.needs_snapshot {
            let (log_base, state) = (self.raw_node.store().base(), self.snapshot_state());
            self.store.replace(&state, log_base, &hard_state, ready.entries()).await?;
        } else if ready.must_sync() || hard_state.commit > self.raw_node.store().hard_state.commit {
            // Persist even if only the commit index advanced, so that published metadata survives a crash.
            // Otherwise the next startup could find rows of unknown shards.
            self.store.append(&hard_state, ready.entries()).await?;
        }
        let log = self.raw_node.mut_store();
        log.hard_state = hard_state;
        assert!(log.append(ready.entries()), "BUG: Raft produced a gap in its log");

        self.send(after_persist);
        let mut light_ready = self.raw_node.advance_append(ready);
        if let Some(commit) = light_ready.commit_index() {
            // Only a sole voter commits here. Startup derives this index from the log, which saves a sync.
            self.raw_node.mut_store().hard_state.commit = commit;
        }
        self.send(light_ready.take_messages());
        self.apply(committed)?;
        self.apply(light_ready.take_committed_entries())?;
        self.raw_node.advance_apply_to(self.applied);
        if self.is_leader() && !self.raw_node.raft.promotable() {
            // The library lets a leader that is no longer a voter remain leader. If removed, it panics on the
            // next response. If demoted, it confirms reads by itself when only one voter is left.
            let term = self.raw_node.raft.term;
            self.raw_node.raft.become_follower(term, 0);
        }
        self.randomize_election_timeout();
        self.maintain_log().await;
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) {
        let mut by_member: BTreeMap<u64, (Vec<Message>, Vec<Vec<u8>>)> = BTreeMap::new();
        for message in messages {
            if message.get_msg_type() == MessageType::MsgAppend {
                by_member.entry(message.to).or_default().0.push(message);
                continue;
            }
            let Some(bytes) = encode_message(&message) else { continue };
            match message.get_msg_type() {
                // Snapshots are large, and the library needs a delivery report for each.
                MessageType::MsgSnapshot => self.send_bundle(message.to, vec![bytes], true),
                _ => by_member.entry(message.to).or_default().1.push(bytes),
            }
        }
        for (member, (appends, others)) in by_member {
            let appends = self.send_large_appends(member, &appends);
            for messages in small_bundles(appends, others) {
                self.send_bundle(member, messages, false);
            }
        }
    }

    fn send_bundle(&self, member: u64, messages: Vec<Vec<u8>>, is_snapshot: bool) {
        let deliveries = self.deliveries.0.clone();
        let Some(node) = self.node_for_member(member) else {
            let _ = deliveries.send(DeliveryReport { member, is_snapshot, is_delivered: false });
            return;
        };
        let is_large = is_snapshot && messages[0].len() > UNSPLIT_BYTES_MAX;
        let delivery: LocalFuture<bool> = if is_large
            && self.state_machine.meta.supports(Feature::SnapshotPieces)
        {
            let shared = Rc::clone(&self.shared);
            Box::pin(async move {
                snapshot_transfer::send(&*shared.transport, &shared.runtime, node, &messages[0]).await
            })
        } else {
            let response = self.shared.transport.call(node, RaftRpc::Messages, message::bundle(&messages));
            Box::pin(async move { response.await.is_some() })
        };
        self.shared.runtime.spawn(Priority::Control, async move {
            let is_delivered = delivery.await;
            let _ = deliveries.send(DeliveryReport { member, is_snapshot, is_delivered });
        });
    }

    /// Builds a snapshot if a member needs one, and compacts the journal if it has grown too long.
    async fn maintain_log(&mut self) {
        if self.raw_node.store().is_snapshot_requested.take() {
            let state = self.snapshot_state();
            let mut snapshot = Snapshot::default();
            let snapshot_meta = snapshot.mut_metadata();
            (snapshot_meta.index, snapshot_meta.term) = (state.index, state.term);
            *snapshot_meta.mut_conf_state() = state.conf_state;
            snapshot.data = state.state_machine.to_bytes().into();
            self.raw_node.mut_store().snapshot = Some(snapshot);
        }
        if !self.store.should_snapshot() {
            return;
        }
        let (state, log) = (self.snapshot_state(), self.raw_node.store());
        let retained = if self.is_single_node() { 0 } else { RETAINED_ENTRIES_MAX };
        let compact_index = log.compaction_index(self.applied, retained, RETAINED_BYTES_MAX);
        let Ok(term) = log.term(compact_index) else { return };
        let rest: Vec<Entry> =
            log.all_entries().iter().filter(|entry| entry.index > compact_index).cloned().collect();
        let hard_state = log.hard_state.clone();
        // The old records are durable, so a failed snapshot only costs disk space and a longer replay.
        if self.store.replace(&state, (compact_index, term), &hard_state, &rest).await.is_ok() {
            let log = self.raw_node.mut_store();
            log.compact(compact_index);
            log.snapshot = None;
        }
    }
}
