//! Sends and serves the messages of the metadata lease. The rules are in [`crate::lease`].

use std::cell::RefCell;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_engine::task::join::join_all;
use tidemark_engine::task::notify::Signal;

use super::{Leader, MetaStore, RaftRpc};
use crate::lease::{DropWait, LEASE_DURATION, LeaseReport, LeaseResponse, Renewal};
use crate::{MetaError, View};

/// How long a renewal waits for this node to apply the granted index before it starts over.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a waiting drop checks for expired leases, and asks again whether a node has applied it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A drop waits for one lease duration after a data node has applied it. This allows as long again for that.
const DROP_TIMEOUT: Duration = LEASE_DURATION.saturating_mul(2);

impl MetaStore {
    /// Tries to renew the lease of this node, `local`, and returns the monotonic time at which it expires.
    /// `view` must receive each update after all other cores have it.
    pub async fn renew_lease(&self, local: NodeId, view: &View) -> Option<u64> {
        if let Some(leader) = self.leader_node(local)
            && let Some(expiry_ns) = self.renew_lease_with(&[leader], local, view).await
        {
            return Some(expiry_ns);
        }
        let nodes: Vec<NodeId> = view.current().nodes.iter().map(|node| node.id).collect();
        self.renew_lease_with(&nodes, local, view).await
    }

    async fn renew_lease_with(&self, grantors: &[NodeId], local: NodeId, view: &View) -> Option<u64> {
        let (runtime, applied) = (&self.shared.runtime, view.current().index);
        let asked_ns = runtime.monotonic_ns();
        let requests = grantors.iter().map(async |node: &NodeId| match *node == local {
            true => Some((local, self.grant_lease(local, applied).await)),
            false => Some((*node, self.request_lease(*node, applied).await?)),
        });
        let responses = join_all(requests.collect()).await.into_iter().flatten().collect();
        let renewal = Renewal { asked_ns, responses };
        runtime.timeout(APPLY_TIMEOUT, view.wait_for_index(renewal.index_to_apply())).await;
        renewal.expiry_ns(&view.current())
    }

    /// The grantor's clock follows its response, except in release 0.1.2. A node that was cut off thus
    /// catches up with that clock before it versions a delete, or a write at `quorum`.
    async fn request_lease(&self, node: NodeId, applied: u64) -> Option<LeaseResponse> {
        let bytes = self.shared.transport.call(node, RaftRpc::Lease, encode(&applied)).await?;
        if let Ok((_, timestamp)) = decode_prefix::<(LeaseResponse, u64)>(&bytes) {
            self.shared.transport.observe_clock(timestamp);
        }
        decode_prefix(&bytes).ok()
    }

    /// Handles a lease request from a node that has applied the index `applied`.
    pub(super) async fn grant_lease(&self, node: NodeId, applied: u64) -> LeaseResponse {
        // Record the grant before choosing its index, so that a report never omits a grant with an old index.
        let now_ns = self.shared.runtime.monotonic_ns();
        let is_granted = self.shared.grants.borrow_mut().grant(node, applied, &self.current(), now_ns);
        let is_leader = is_granted && self.local_read_index().await.is_some();
        LeaseResponse { index: self.current().index, is_granted, is_leader }
    }

    pub(super) fn lease_report(&self) -> LeaseReport {
        self.shared.grants.borrow().report(self.leader() == Leader::Local, self.shared.runtime.monotonic_ns())
    }

    /// Waits until each of `holders`, and each node that was removed by force, has applied the metadata in
    /// `view` or has lost its lease. All cores of this node, `local`, must have that metadata. Fails if no
    /// data node applies it in time.
    pub async fn wait_for_leases(
        &self,
        local: NodeId,
        view: &View,
        holders: &[NodeId],
    ) -> Result<(), MetaError> {
        let (runtime, transport, meta) = (&self.shared.runtime, &self.shared.transport, view.current());
        let wait = RefCell::new(DropWait::new(&meta, holders, runtime.monotonic_ns()));
        let (removal, outwaited) = (view.last_forced_removal(), &self.shared.outwaited_removal);
        if removal > outwaited.get() {
            wait.borrow_mut().include_removed_nodes(&meta);
        } else if self.is_single_node() {
            return Ok(());
        }
        wait.borrow_mut().record_applied(local, runtime.monotonic_ns());
        wait.borrow_mut().record_report(local, &self.lease_report(), runtime.monotonic_ns());
        let changed = Signal::new();
        let follow = async |node: &NodeId| {
            while !transport.has_applied(*node, meta.index).await {
                runtime.sleep(POLL_INTERVAL).await;
            }
            wait.borrow_mut().record_applied(*node, runtime.monotonic_ns());
            changed.raise();
            let response = transport.call(*node, RaftRpc::LeaseReport, Vec::new()).await;
            if let Some(Ok(report)) = response.map(|bytes| decode_prefix::<LeaseReport>(&bytes)) {
                wait.borrow_mut().record_report(*node, &report, runtime.monotonic_ns());
                changed.raise();
            }
        };
        let follow_all = async {
            let peers = holders.iter().filter(|node| **node != local && meta.node(**node).is_some());
            join_all(peers.map(&follow).collect()).await;
            std::future::pending::<()>().await;
        };
        let is_complete = || wait.borrow().is_complete(runtime.monotonic_ns());
        let completed = async {
            while !is_complete() {
                runtime.timeout(POLL_INTERVAL, changed.until(&is_complete)).await;
            }
        };
        let reason = "the change is committed, but no data node has confirmed it yet";
        let completed = runtime.timeout(DROP_TIMEOUT, or(completed, follow_all)).await;
        completed.ok_or_else(|| MetaError::Unavailable(reason.to_owned()))?;
        outwaited.set(outwaited.get().max(removal));
        Ok(())
    }
}
