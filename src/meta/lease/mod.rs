//! The metadata lease, as state machines without I/O. `raft/leases.rs` sends their messages.
//!
//! A node that holds the lease has applied every drop and delete that has been acknowledged:
//! 1. A lease lasts [`LEASE_DURATION`] from the moment at which its holder *asked* for it ([`Renewal`]).
//! 2. It is granted by a leader that a majority has confirmed, or by all data nodes together. It takes effect
//!    once the holder has applied the metadata index in those grants.
//! 3. After a data node has applied a command, both kinds of grant therefore cover that command. The leases
//!    that were granted earlier expire in bounded time, and the grantors know when ([`Grants`]).
//! 4. A drop is acknowledged once every node has applied it or its earlier lease has expired ([`DropWait`]).
//! 5. A node that was removed by force gets no more grants. The next such wait on every node also covers the
//!    lease that it had.
//!
//! All times are monotonic and local. Only durations are sent, and nothing is stored on disk.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::binary_struct;
use tidemark_engine::data::NodeId;

use crate::ClusterMeta;

/// Long enough to span a missed renewal and a leader election.
pub(crate) const LEASE_DURATION: Duration = Duration::from_secs(5);
const LEASE_NS: u64 = LEASE_DURATION.as_nanos() as u64;

/// How long other nodes assume that a lease lasts. The extra 2% allows for clock drift.
const ASSUMED_LEASE_NS: u64 = LEASE_NS + LEASE_NS / 50;

/// The response to a lease request. The request is the index that the caller has applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaseResponse {
    /// The metadata index that the caller must apply.
    pub index: u64,
    pub is_granted: bool,
    /// Whether a majority confirmed the responder as the leader after the request arrived.
    pub is_leader: bool,
}

/// How long the leases that a node has granted may still last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaseReport {
    /// Whether the report also covers the grants of all earlier leaders.
    pub is_leader: bool,
    pub remaining_ns: Vec<(NodeId, u64)>,
    /// A lower bound for every node, which covers grants that the reporter has no record of.
    pub unrecorded_ns: u64,
}

binary_struct!(LeaseResponse { index, is_granted, is_leader });
binary_struct!(LeaseReport { is_leader, remaining_ns, unrecorded_ns });

/// One attempt to renew this node's lease.
pub(crate) struct Renewal {
    pub asked_ns: u64,
    pub responses: Vec<(NodeId, LeaseResponse)>,
}

impl Renewal {
    /// Returns the index that satisfies all grants.
    pub(crate) fn index_to_apply(&self) -> u64 {
        let granted = self.responses.iter().filter(|(_, response)| response.is_granted);
        granted.map(|(_, response)| response.index).max().unwrap_or(0)
    }

    /// Returns when the new lease expires, or `None` if the grants do not suffice for a node that has applied
    /// `meta`.
    pub(crate) fn expiry_ns(&self, meta: &ClusterMeta) -> Option<u64> {
        let matched = || {
            let responses = self.responses.iter();
            responses.filter(|(_, response)| response.is_granted && response.index <= meta.index)
        };
        let mut data_nodes = meta.nodes.iter().filter(|node| node.is_data).peekable();
        let is_renewed = matched().any(|(_, response)| response.is_leader)
            || data_nodes.peek().is_some() && data_nodes.all(|node| matched().any(|(id, _)| *id == node.id));
        is_renewed.then_some(self.asked_ns + LEASE_NS)
    }
}

/// The leases that this process has granted.
pub(crate) struct Grants {
    /// The time and index of the last grant to each node.
    last: BTreeMap<NodeId, (u64, u64)>,
    /// An earlier process may have granted leases until this time.
    started_ns: u64,
    /// The last term in which this node led, and a time after its election. Earlier leaders may have granted
    /// leases until then.
    elected: (u64, u64),
}

impl Grants {
    pub(crate) fn new(now_ns: u64) -> Self {
        Self { last: BTreeMap::new(), started_ns: now_ns, elected: (0, now_ns) }
    }

    /// Records that this node is the leader in `term`.
    pub(crate) fn observe_leadership(&mut self, term: u64, now_ns: u64) {
        if self.elected.0 != term {
            self.elected = (term, now_ns);
        }
    }

    /// Decides on a request from a node that has applied the index `applied`. A node that has not reached the
    /// index of its last grant is refused, so that drops do not keep waiting for a node that is stuck.
    pub(crate) fn grant(&mut self, node: NodeId, applied: u64, meta: &ClusterMeta, now_ns: u64) -> bool {
        self.last.retain(|node, (at_ns, _)| meta.node(*node).is_some() || now_ns < *at_ns + ASSUMED_LEASE_NS);
        let is_stuck = self.last.get(&node).is_some_and(|(_, index)| applied < *index);
        let is_granted = meta.node(node).is_some() && !is_stuck;
        if is_granted {
            self.last.insert(node, (now_ns, meta.index));
        }
        is_granted
    }

    pub(crate) fn report(&self, is_leader: bool, now_ns: u64) -> LeaseReport {
        let remaining = |since_ns: u64| (since_ns + ASSUMED_LEASE_NS).saturating_sub(now_ns);
        LeaseReport {
            is_leader,
            remaining_ns: self.last.iter().map(|(node, (at_ns, _))| (*node, remaining(*at_ns))).collect(),
            unrecorded_ns: remaining(if is_leader { self.elected.1 } else { self.started_ns }),
        }
    }
}

/// Decides when a committed drop or delete may be acknowledged.
pub(crate) struct DropWait {
    data_nodes: Vec<NodeId>,
    /// The nodes that have not applied the command.
    pending: BTreeMap<NodeId, Expiry>,
    /// The members, and when the leases of all other nodes expire. `None` if those are known to have expired.
    removed: Option<(Vec<NodeId>, Expiry)>,
    /// When a data node was first known to have applied the command.
    applied_ns: Option<u64>,
}

/// When a node's leases from before the command expire, by kind of grant. `u64::MAX` if not reported yet.
struct Expiry {
    from_leader_ns: u64,
    from_data_nodes_ns: u64,
}

impl Expiry {
    const UNKNOWN: Self = Self { from_leader_ns: u64::MAX, from_data_nodes_ns: u64::MAX };
}

impl DropWait {
    /// `meta` includes the command, and `holders` are the nodes that may hold a lease.
    pub(crate) fn new(meta: &ClusterMeta, holders: &[NodeId], now_ns: u64) -> Self {
        let data_nodes: Vec<_> = meta.nodes.iter().filter(|node| node.is_data).map(|node| node.id).collect();
        let pending = holders.iter().map(|node| (*node, Expiry::UNKNOWN)).collect();
        let applied_ns = data_nodes.is_empty().then_some(now_ns);
        Self { data_nodes, pending, removed: None, applied_ns }
    }

    /// Also waits for the lease of every node that is not in `meta`.
    pub(crate) fn include_removed_nodes(&mut self, meta: &ClusterMeta) {
        self.removed = Some((meta.nodes.iter().map(|node| node.id).collect(), Expiry::UNKNOWN));
    }

    pub(crate) fn record_applied(&mut self, node: NodeId, now_ns: u64) {
        self.pending.remove(&node);
        if self.data_nodes.contains(&node) {
            self.applied_ns.get_or_insert(now_ns);
        }
    }

    /// Records a report that `from` made after it had applied the command.
    pub(crate) fn record_report(&mut self, from: NodeId, report: &LeaseReport, now_ns: u64) {
        let is_from_data_node = self.data_nodes.contains(&from);
        let update = |expiry: &mut Expiry, is_holder: &dyn Fn(&NodeId) -> bool| {
            let recorded = report.remaining_ns.iter().filter(|(id, _)| is_holder(id)).map(|(_, ns)| *ns);
            let expiry_ns = now_ns.saturating_add(recorded.fold(report.unrecorded_ns, u64::max));
            if report.is_leader {
                expiry.from_leader_ns = expiry.from_leader_ns.min(expiry_ns);
            }
            if is_from_data_node {
                expiry.from_data_nodes_ns = expiry.from_data_nodes_ns.min(expiry_ns);
            }
        };
        for (node, expiry) in &mut self.pending {
            update(expiry, &|id| id == node);
        }
        if let Some((members, expiry)) = &mut self.removed {
            update(expiry, &|id| !members.contains(id));
        }
    }

    pub(crate) fn is_complete(&self, now_ns: u64) -> bool {
        let has_expired = |expiry: &Expiry| now_ns >= expiry.from_leader_ns.max(expiry.from_data_nodes_ns);
        let mut expiries = self.pending.values().chain(self.removed.iter().map(|(_, expiry)| expiry));
        self.applied_ns
            .is_some_and(|applied_ns| now_ns >= applied_ns + ASSUMED_LEASE_NS || expiries.all(has_expired))
    }
}

#[cfg(test)]
mod tests;
