//! Contacts the addresses in `join` until a member admits this node, or [`Formation`] selects it to
//! bootstrap the cluster.

use std::cell::RefCell;
use std::time::Duration;

use tidemark_engine::task::join::join_all;
use tidemark_meta::{MetaStore, Registration};
use tidemark_runtime::Runtime;

use super::decision::Refusal;
use super::formation::{Formation, Survey};
use super::registrar::{self, RETRY_INTERVAL};
use super::{BootstrapPeers, JOIN_TIMEOUT, Result};
use crate::cluster::Nodes;
use crate::cluster::health::majority::REDUNDANT_VOTERS_MIN;
use crate::cluster::meta::discovery::{self, Discovery, EmptyNode};
use crate::cluster::meta::join::{JoinResponse, JoinResult};

/// Timeout of one join RPC. The member forwards it to the leader, which may require an election.
const JOIN_RPC_TIMEOUT: Duration = Duration::from_secs(12);

/// How long a new node delays serving for peers that are about to join. They need one retry interval.
const ASSEMBLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How often an unchanged reason for waiting is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

const NEEDS_CREDENTIALS: &str = "cannot form a cluster with http.auth-enabled, because it would admit no \
                                 node: set nodes.shared-secret or nodes.certificate on all nodes";

/// How a node gets its cluster.
pub(super) enum Admission {
    Joined(JoinResult),
    /// All listed nodes are empty, and this one must bootstrap.
    Bootstrap,
}

/// The nodes in `join`.
pub(super) struct Seeds<'a> {
    runtime: &'a Runtime,
    meta: &'a MetaStore,
    nodes: &'a dyn Nodes,
    /// Sorted and without duplicates, so that nodes can compare their lists.
    addresses: Vec<String>,
    /// The number of processes that responded to the last survey.
    running: usize,
    /// The last logged reason for waiting, and when to repeat it.
    logged: (String, u64),
    waiting_for: &'a RefCell<Option<String>>,
}

impl<'a> Seeds<'a> {
    pub(super) fn new(runtime: &'a Runtime, meta: &'a MetaStore, peers: &'a BootstrapPeers) -> Self {
        let mut addresses = peers.join.clone();
        addresses.sort();
        addresses.dedup();
        let (nodes, waiting_for) = (&*peers.nodes, &*peers.waiting_for);
        Self { runtime, meta, nodes, addresses, running: 0, logged: Default::default(), waiting_for }
    }

    /// Gets a node that belongs to `cluster` admitted again. Fails after [`JOIN_TIMEOUT`].
    pub(super) async fn rejoin(&self, cluster: u64, registration: &Registration) -> Result<JoinResult> {
        let mut addresses = self.addresses.clone();
        addresses.extend(self.meta.current().nodes.iter().map(|node| node.tcp_address.clone()));
        let joining = async {
            loop {
                if let Some(joined) = self.request_admission(&addresses, cluster, registration).await? {
                    return Ok(joined);
                }
                self.runtime.sleep(RETRY_INTERVAL).await;
            }
        };
        self.runtime.timeout(JOIN_TIMEOUT, joining).await.ok_or_else(timeout_message)?
    }

    /// Finds a cluster for an empty node. Fails after [`JOIN_TIMEOUT`], except while the node is one of
    /// several in its list and finds no member: its peers may be started at any later time.
    pub(super) async fn discover(
        &mut self,
        discovery: &Discovery,
        registration: &Registration,
    ) -> Result<Admission> {
        let empty = EmptyNode { join: self.addresses.clone(), is_meta: registration.node.is_meta };
        let (local, mut formation) = (self.meta.incarnation(), Formation::default());
        let mut since_ns = self.runtime.monotonic_ns();
        while self.runtime.monotonic_ns() - since_ns < JOIN_TIMEOUT.as_nanos() as u64 {
            discovery.set_empty(Some(empty.clone()));
            let survey = self.survey().await;
            let Err(reason) = formation.advance(&survey, local, self.runtime.monotonic_ns()) else {
                return match self.nodes.refuses_new_nodes() {
                    true => Err(NEEDS_CREDENTIALS.into()),
                    false => Ok(Admission::Bootstrap),
                };
            };
            let (members, reason) = match survey.rival_clusters() {
                Some(rivals) => (Vec::new(), rivals),
                None => (survey.members(), reason.into()),
            };
            if members.is_empty() {
                self.log_waiting(reason);
                if self.addresses.len() > 1 && survey.processes().contains(&local) {
                    since_ns = self.runtime.monotonic_ns();
                }
            } else {
                // A member may admit this node and be wiped before its response arrives.
                discovery.set_empty(None);
                if let Some(joined) = self.request_admission(&members, 0, registration).await? {
                    return Ok(Admission::Joined(joined));
                }
            }
            self.runtime.sleep(RETRY_INTERVAL).await;
        }
        Err(timeout_message().into())
    }

    /// Waits until a peer has recorded its membership. Until then, a wipe of the node that bootstrapped
    /// would leave no trace of the cluster, so that node must not accept writes.
    pub(super) async fn wait_for_second_member(&mut self) {
        loop {
            let (survey, local) = (self.survey().await, self.meta.incarnation());
            let has_member = survey.reports().any(|(_, peer)| peer.is_member && peer.incarnation != local);
            if has_member && !self.meta.is_single_node() {
                return;
            }
            self.log_waiting("this node has bootstrapped, and no other node has joined yet".to_owned());
            self.runtime.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits briefly until the cluster, which had `known` nodes, has as many as were seen running. A database
    /// that a client creates earlier would get fewer replicas. Also waits until it can lose any node.
    pub(super) async fn wait_for_running_peers(&self, known: usize) {
        let lacks_voters = || {
            let meta = self.meta.current();
            let candidates = meta.nodes.iter().filter(|node| node.is_meta).count();
            self.running >= REDUNDANT_VOTERS_MIN
                && self.meta.voters() < REDUNDANT_VOTERS_MIN
                && (meta.nodes.len() < self.running || candidates >= REDUNDANT_VOTERS_MIN)
        };
        let assembled = async {
            while known.max(self.meta.current().nodes.len()) < self.running || lacks_voters() {
                self.runtime.sleep(RETRY_INTERVAL / 10).await;
            }
        };
        self.runtime.timeout(ASSEMBLY_TIMEOUT, assembled).await;
    }

    async fn survey(&mut self) -> Survey {
        let requests = self.addresses.iter().map(|address| discovery::request(self.nodes, address));
        let responses = join_all(requests.collect()).await;
        let survey = Survey(self.addresses.iter().cloned().zip(responses).collect());
        self.running = survey.processes().len();
        survey
    }

    /// Tries each address once. Returns `None` if none could decide, and an error if the node is refused.
    async fn request_admission(
        &self,
        addresses: &[String],
        cluster: u64,
        registration: &Registration,
    ) -> Result<Option<JoinResult>> {
        for address in addresses {
            let request = registrar::request(self.meta, cluster, registration);
            let response = registrar::send(self.nodes, address, &request, JOIN_RPC_TIMEOUT).await;
            let reason = match response.map(|(_, response)| response) {
                Ok(JoinResponse::Joined(joined)) => return Ok(Some(joined)),
                Ok(JoinResponse::Refused(reason)) => return Err(reason.into()),
                Ok(JoinResponse::Removed) => {
                    return Err(Refusal::Removed.message(registration.node.id).into());
                }
                Ok(JoinResponse::RetryLater(reason)) => reason,
                Err(error) => error.to_string(),
                Ok(other) => format!("unexpected response: {other:?}"),
            };
            tracing::warn!(address, reason, "failed to join the cluster; will retry");
            self.waiting_for.replace(Some(format!("{address}: {reason}")));
        }
        Ok(None)
    }

    fn log_waiting(&mut self, reason: String) {
        self.waiting_for.replace(Some(reason.clone()));
        let now_ns = self.runtime.monotonic_ns();
        if reason != self.logged.0 || now_ns >= self.logged.1 {
            tracing::warn!(reason, "cannot join or form a cluster yet; will retry");
            self.logged = (reason, now_ns + LOG_INTERVAL.as_nanos() as u64);
        }
    }
}

fn timeout_message() -> String {
    format!(
        "failed to join the cluster: no member admitted this node within {JOIN_TIMEOUT:?}. The warnings in \
         the log give the reason for each address; correct it and start the node again. To add a node of \
         another cluster to this one, move the contents of meta.dir, data.dir and data.wal-dir aside first"
    )
}
