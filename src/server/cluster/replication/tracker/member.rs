//! What the tracker knows about one node: its last status, and a mirror of its replicas' states.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tidemark_engine::data::ShardId;
use tidemark_engine::data::replica_state::ReplicaState;

use crate::cluster::replication::status::{Cursor, ReplicationStatus, STATUS_TIMEOUT};
use crate::cores::ReportRequest;

/// A status, or a failure to get one, is valid for this long. It exceeds the polling interval plus the
/// timeout, so that a peer that stops goes from `Fresh` directly to `Absent`.
const STATUS_TTL_NS: u64 = 3_000_000_000;

/// A request that failed after this long says nothing about the peer, because this process was paused.
const FAILURE_DELAY_MAX_NS: u64 = STATUS_TIMEOUT.as_nanos() as u64 + 1_000_000_000;

/// A node is *steady* if it has responded to every poll for this long, the last time within
/// `STEADY_AGE_MAX_NS`. Its other peers have then had time to reach it too.
const STEADY_AFTER_NS: u64 = 3_000_000_000;
const STEADY_AGE_MAX_NS: u64 = 1_500_000_000;

/// For this long after the first status of a restarted node, this node may go on treating it as absent.
const RETURN_MAX_NS: u64 = 2_500_000_000;

/// A status that times out may be too large for the link. The next ones get a fraction of the spans, down to
/// about 4 kB. The limit grows again as far as a status then takes `STATUS_TARGET_NS`.
const SPANS_MIN: u64 = 128;
const SPANS_FACTOR: u64 = 8;
const STATUS_TARGET_NS: u64 = STATUS_TIMEOUT.as_nanos() as u64 / 2;

/// Whether a node's replicas can be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Contact {
    /// The mirror is recent.
    Fresh,
    /// The node recently failed to respond, or has restarted and not reported all its replicas yet.
    Absent,
    /// Nothing recent is known, as after this node has started or was paused.
    #[default]
    Awaited,
}

/// The moment of a complete status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Snapshot {
    /// When it was requested. It shows everything that the node had stored by then.
    pub requested_ns: u64,
    /// See [`ReplicationStatus::fenced_until`].
    pub fenced_until: u64,
}

#[derive(Default)]
pub(super) struct Member {
    /// The last status, without its replicas.
    pub status: Option<ReplicationStatus>,
    /// The replicas as of `snapshot`. One that is not listed is empty.
    pub replicas: BTreeMap<ShardId, Rc<ReplicaState>>,
    /// The shards that were reported, or whose owners have changed, since `replicas` was last pruned.
    pub maybe_unshared: BTreeSet<ShardId>,
    /// `None` while the mirror is incomplete.
    pub snapshot: Option<Snapshot>,
    /// The snapshot of the tracker's previous step, if the node was `Fresh` then.
    pub previous: Option<Snapshot>,
    /// The node's metadata index in that step.
    previous_index: u64,
    /// The last snapshot, up to `previous`, of which the tracker knew every shard and owner. A replica that
    /// it has learned of since was compared with no later one.
    pub understood: Option<Snapshot>,
    /// When the first status of the node's current incarnation arrived.
    pub incarnation_ns: u64,
    /// When the last request failed, unless a later one succeeded.
    pub failed_ns: Option<u64>,
    /// A shard of which the node had a write or delete that it lacked after a restart.
    pub lost_in_restart: Option<ShardId>,
    /// The limit for the next status, if one has ever timed out.
    pub spans_max: Option<u64>,
    /// When the node was seen to restart, or sent the last part of its first status after that.
    returned_ns: Option<u64>,
    /// Since when the current incarnation has responded to every request.
    responsive_since_ns: u64,
    /// As of the tracker's current step.
    pub contact: Contact,
    /// The changes from incomplete statuses, which are applied together with the last one.
    unfinished: Vec<(ShardId, ReplicaState)>,
    /// True if the changes start from the beginning, and so replace the mirror.
    is_resyncing: bool,
    cursor: Cursor,
}

impl Member {
    /// Returns the cursor for the next request.
    pub(super) fn cursor(&self) -> Cursor {
        self.cursor.clone()
    }

    /// Records a status, and returns the shards whose replicas have changed.
    pub(super) fn record_status(
        &mut self,
        mut status: ReplicationStatus,
        requested_ns: u64,
        now_ns: u64,
    ) -> Vec<ShardId> {
        if self.status.as_ref().is_none_or(|last| last.cursor.incarnation != status.cursor.incarnation) {
            let last_ns = self.failed_ns.max(self.snapshot.map(|snapshot| snapshot.requested_ns));
            let was_watched = self.status.is_some() && last_ns.is_some_and(|ns| now_ns < ns + STATUS_TTL_NS);
            self.returned_ns = was_watched.then_some(now_ns);
            (self.snapshot, self.previous, self.incarnation_ns) = (None, None, now_ns);
            let newest = self.status.as_ref().and_then(|last| last.newest);
            let lost = newest.filter(|(end, _)| *end > status.recovered_until).map(|(_, shard)| shard);
            self.lost_in_restart = lost.or(self.lost_in_restart);
        } else if self.snapshot.is_none() && self.is_returning(now_ns) {
            self.returned_ns = Some(now_ns);
        }
        if self.snapshot.is_none() || self.failed_ns.is_some() || self.contact != Contact::Fresh {
            self.responsive_since_ns = now_ns;
        }
        if self.cursor.incarnation != status.cursor.incarnation {
            (self.unfinished, self.is_resyncing) = (Vec::new(), true);
        }
        self.unfinished.append(&mut status.replicas);
        (self.cursor, self.failed_ns) = (status.cursor.clone(), None);
        let (is_complete, fenced_until) = (status.is_complete, status.fenced_until);
        self.status = Some(status);
        if !is_complete {
            let factor = (STATUS_TARGET_NS / (now_ns - requested_ns).max(1)).clamp(1, SPANS_FACTOR);
            self.spans_max = self.spans_max.map(|spans| (spans * factor).min(ReportRequest::SPANS_MAX));
            return Vec::new();
        }
        self.snapshot = Some(Snapshot { requested_ns, fenced_until });
        let mut changed = Vec::new();
        if std::mem::take(&mut self.is_resyncing) {
            changed.extend(std::mem::take(&mut self.replicas).into_keys());
        }
        for (shard, state) in std::mem::take(&mut self.unfinished) {
            changed.push(shard);
            self.maybe_unshared.insert(shard);
            match state == ReplicaState::default() {
                true => self.replicas.remove(&shard),
                false => self.replicas.insert(shard, Rc::new(state)),
            };
        }
        changed
    }

    pub(super) fn record_failure(&mut self, requested_ns: u64, now_ns: u64) {
        if now_ns <= requested_ns + FAILURE_DELAY_MAX_NS {
            self.failed_ns = Some(now_ns);
        }
        if now_ns >= requested_ns + STATUS_TARGET_NS {
            let spans = self.spans_max.unwrap_or(ReportRequest::SPANS_MAX);
            self.spans_max = Some((spans / SPANS_FACTOR).max(SPANS_MIN));
        }
        if self.contact == Contact::Absent {
            // A virtual machine that resumes from a snapshot keeps its incarnation but loses changes.
            self.cursor = Cursor::default();
        }
    }

    pub(super) fn update_contact(&mut self, now_ns: u64) {
        let is_recent = |time_ns: u64| now_ns < time_ns + STATUS_TTL_NS;
        self.contact = if self.snapshot.is_some_and(|snapshot| is_recent(snapshot.requested_ns)) {
            Contact::Fresh
        } else if self.failed_ns.is_some_and(is_recent) || self.is_returning(now_ns) {
            Contact::Absent
        } else {
            Contact::Awaited
        };
    }

    /// Ends a step that used the metadata at `index`.
    pub(super) fn finish_step(&mut self, index: u64) {
        let snapshot = self.fresh_snapshot();
        if self.index() <= index || snapshot.is_none() {
            self.understood = snapshot;
        } else if self.previous_index <= index || self.previous.is_none() {
            self.understood = self.previous;
        }
        (self.previous, self.previous_index) = (snapshot, self.index());
    }

    pub(super) fn is_returning(&self, now_ns: u64) -> bool {
        self.returned_ns.is_some_and(|ns| now_ns < ns + RETURN_MAX_NS)
    }

    /// Returns a recent time such that the other owners contain all that the node had stored by then.
    pub(super) fn shared_ns(&self, now_ns: u64) -> Option<u64> {
        let shared_ns = self.snapshot?.requested_ns.checked_sub(self.status.as_ref()?.shared_age_ns.0?)?;
        (now_ns < shared_ns + STATUS_TTL_NS).then_some(shared_ns)
    }

    pub(super) fn is_steady(&self, now_ns: u64) -> bool {
        self.failed_ns.is_none()
            && now_ns >= self.responsive_since_ns + STEADY_AFTER_NS
            && self.snapshot.is_some_and(|snapshot| now_ns < snapshot.requested_ns + STEADY_AGE_MAX_NS)
    }

    pub(super) fn fresh_snapshot(&self) -> Option<Snapshot> {
        self.snapshot.filter(|_| self.contact == Contact::Fresh)
    }

    pub(super) fn fresh_status(&self) -> Option<&ReplicationStatus> {
        self.status.as_ref().filter(|_| self.contact == Contact::Fresh)
    }

    /// Returns the node's last reported metadata index, or 0.
    pub(super) fn index(&self) -> u64 {
        self.status.as_ref().map_or(0, |status| status.index)
    }
}
