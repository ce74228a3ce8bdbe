//! Registers this process with its cluster, in the background, for as long as that takes.
//!
//! The process asks its peers, because they can check that no other process runs the node. The requests also
//! announce its address. If nodes restarted at new addresses, they need that to elect a leader.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::{NodeId, binary};
use tidemark_engine::disk::Disk;
use tidemark_meta::{LossCause, MetaStore, Registration};
use tidemark_runtime::{PlainError, Priority, Runtime};

use super::decision::Refusal;
use super::lineage::Lineage;
use crate::cluster::meta::join::{JoinRequest, JoinResponse};
use crate::cluster::meta::raft_transport::MetaService;
use crate::cluster::{Nodes, RpcMethod};
use crate::cores::losses;

/// Timeout of a member's request. The peer may first wait a second for the node's previous process.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before a peer is asked again after a failure, and after it has proposed the registration.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);

/// How long a registered process keeps trying to tell the remaining peers its address.
const ANNOUNCE_PERIOD: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state of the requests to one address.
#[derive(Default, Clone, Copy)]
struct Contact {
    /// When the next request is due. `u64::MAX` while one is in flight.
    due_ns: u64,
    has_finished: bool,
    has_accepted: bool,
}

/// What a [`Registrar`] needs. It does not change.
pub(super) struct Context<D> {
    pub runtime: Runtime,
    pub meta: MetaStore,
    pub nodes: Rc<dyn Nodes>,
    pub service: Rc<MetaService>,
    pub disk: D,
    pub join: Vec<String>,
    pub on_removed: Rc<dyn Fn(String)>,
    pub cluster: u64,
    pub registration: Registration,
    pub lineage: Lineage,
    pub wal_label: String,
}

pub(super) struct Registrar<D> {
    context: Context<D>,
    contacts: RefCell<BTreeMap<String, Contact>>,
    /// The peers that know of no later run of this node.
    electorate: RefCell<Vec<NodeId>>,
    /// How many of the meta store's rollbacks have been accounted for.
    rollbacks: Cell<u64>,
    /// Set while the incarnation cannot be saved, and therefore cannot be registered.
    is_blocked: Cell<bool>,
    has_registered: Cell<bool>,
    refusal: RefCell<Option<String>>,
    /// Whether `refusal` is that the node was removed.
    is_removed: Cell<bool>,
}

/// Builds a request with the Raft member ID that the node is going to use.
pub(super) fn request(meta: &MetaStore, cluster: u64, registration: &Registration) -> JoinRequest {
    let (current, member) = (meta.current(), meta.successor().unwrap_or(meta.member()));
    let listed = current.members.iter().find(|info| info.member == member && !meta.is_recovering());
    let local_meta = listed.map(|info| (current.index, info.incarnation));
    JoinRequest { cluster, registration: Registration { member, ..registration.clone() }, local_meta }
}

/// Sends a request, and returns the peer's node ID and its response.
pub(super) async fn send(
    nodes: &dyn Nodes,
    address: &str,
    request: &JoinRequest,
    timeout: Duration,
) -> Result<(NodeId, JoinResponse), PlainError> {
    let call = nodes.call_at(address.to_owned(), RpcMethod::Join, binary::encode(request), timeout);
    let response = call.await.map_err(PlainError::new)?;
    binary::decode_prefix(&response)
        .map_err(|malformed| format!("malformed join response: {}", malformed.0).into())
}

impl<D: Disk> Registrar<D> {
    pub(super) fn start(context: Context<D>) -> Rc<Self> {
        let (contacts, electorate, is_blocked, has_registered, refusal, is_removed) = Default::default();
        let rollbacks = Cell::new(context.meta.rollbacks());
        let registrar = Rc::new(Self {
            context,
            contacts,
            electorate,
            rollbacks,
            is_blocked,
            has_registered,
            refusal,
            is_removed,
        });
        registrar.context.runtime.spawn(Priority::Control, Rc::clone(&registrar).run());
        registrar
    }

    /// Returns whether the local metadata lists this process with its current Raft member ID.
    pub(super) fn is_registered(&self) -> bool {
        let Context { meta, registration, .. } = &self.context;
        let expected = (meta.incarnation(), meta.member());
        !meta.is_recovering()
            && meta
                .current()
                .member(registration.node.id)
                .is_some_and(|info| (info.incarnation, info.member) == expected)
    }

    /// Returns whether the node has caught up and is the only member, so that no peer can register it.
    pub(super) fn is_last_node(&self) -> bool {
        let Context { meta, registration, .. } = &self.context;
        meta.successor().is_none()
            && matches!(&meta.current().nodes[..], [only] if only.id == registration.node.id)
    }

    /// Returns whether the process is registered, or never will be because it has no peers or its meta store
    /// has failed.
    pub(super) fn has_finished(&self) -> bool {
        self.is_registered() || self.is_last_node() || self.context.meta.fatal_error().is_some()
    }

    /// Returns whether a peer has accepted this process, or none can be asked now.
    pub(super) fn has_asked_peers(&self) -> bool {
        let contacts = self.contacts.borrow();
        self.is_blocked.get()
            || contacts.values().any(|contact| contact.has_accepted)
            || !contacts.is_empty() && contacts.values().all(|contact| contact.has_finished)
    }

    /// Waits up to `timeout` for `condition`, and returns whether it holds. Fails if the process is refused.
    pub(super) async fn wait_for(
        &self,
        timeout: Duration,
        condition: fn(&Self) -> bool,
    ) -> Result<bool, PlainError> {
        let runtime = &self.context.runtime;
        let waiting = async {
            while self.refusal.borrow().is_none() && !condition(self) {
                runtime.sleep(POLL_INTERVAL).await;
            }
        };
        let holds = runtime.timeout(timeout, waiting).await.is_some();
        self.refusal.borrow().clone().map_or(Ok(holds), |reason| Err(reason.into()))
    }

    async fn run(self: Rc<Self>) {
        let Context { runtime, meta, service, disk, lineage, wal_label, .. } = &self.context;
        while meta.current().nodes.len() < 2 && meta.is_single_node() {
            runtime.housekeeping_tick().await;
        }
        while let Err(error) = lineage.begin(disk, meta.incarnation()).await {
            if !self.is_blocked.replace(true) {
                tracing::warn!(%error, "failed to record this process in the data directory; will retry");
                // The node must not stay out of elections because its data disk is full.
                meta.restrict_elections(None);
            }
            runtime.housekeeping_tick().await;
        }
        let (announce_until_ns, mut is_confirmed) =
            (runtime.monotonic_ns() + ANNOUNCE_PERIOD.as_nanos() as u64, false);
        let mut recorded_rollbacks = 0;
        while self.refusal.borrow().is_none() {
            let rollbacks = meta.rollbacks();
            if recorded_rollbacks < rollbacks
                && Lineage::record_outdated_meta(disk, meta.current().index).await.is_ok()
            {
                (recorded_rollbacks, is_confirmed) = (rollbacks, false);
            }
            let is_registered = self.is_registered();
            if is_registered && !self.has_registered.replace(true) {
                meta.restrict_elections(None);
            }
            let is_listed = meta.current().members.iter().any(|info| info.incarnation == meta.incarnation());
            if self.has_registered.get() && !is_listed || meta.fatal_error().is_some() {
                return;
            }
            if !meta.is_single_node() && (!is_registered || runtime.monotonic_ns() < announce_until_ns) {
                self.ask_peers(is_registered);
            }
            // The cores exist once startup has finished with the directories.
            if let Some(cores) = service.cores() {
                if cores.fence_reason().is_some() {
                    return;
                }
                if self.rollbacks.replace(meta.rollbacks()) != meta.rollbacks() {
                    // Raft has found a rollback, which may have included the other directories.
                    losses::record_and_report(cores, disk, LossCause::RolledBack).await;
                }
                if is_registered && !is_confirmed {
                    let index = meta.current().index;
                    is_confirmed = Lineage::confirm(disk, wal_label, meta.incarnation(), index).await.is_ok();
                }
            }
            match (is_registered || meta.is_single_node()) && service.cores().is_some() {
                true => runtime.housekeeping_tick().await,
                false => runtime.sleep(RETRY_INTERVAL / 10).await,
            }
        }
        self.stop_serving().await;
    }

    /// Sends the requests that are due.
    fn ask_peers(self: &Rc<Self>, is_registered: bool) {
        let Context { runtime, service, join, registration, .. } = &self.context;
        let peers = service
            .meta_with_current_addresses()
            .nodes
            .into_iter()
            .filter(|node| node.id != registration.node.id);
        for address in join.iter().cloned().chain(peers.map(|node| node.tcp_address)) {
            let mut contacts = self.contacts.borrow_mut();
            let contact = contacts.entry(address.clone()).or_default();
            let is_done = is_registered && contact.has_accepted;
            if !is_done && contact.due_ns <= runtime.monotonic_ns() {
                contact.due_ns = u64::MAX;
                runtime.spawn(Priority::Control, Rc::clone(self).ask(address));
            }
        }
    }

    async fn ask(self: Rc<Self>, address: String) {
        let Context { runtime, meta, nodes, service, cluster, registration, .. } = &self.context;
        let request = request(meta, *cluster, registration);
        let response =
            runtime.timeout(ANNOUNCE_TIMEOUT, send(&**nodes, &address, &request, ANNOUNCE_TIMEOUT)).await;
        let mut contact = Contact { has_finished: true, ..Contact::default() };
        let mut delay = RETRY_INTERVAL;
        match response.and_then(Result::ok) {
            Some((peer, JoinResponse::Joined(joined))) => {
                service.update_addresses(&joined);
                self.add_to_electorate(peer);
                (contact.has_accepted, delay) = (true, REPEAT_INTERVAL);
            }
            Some((peer, JoinResponse::RetryLater(_))) => self.add_to_electorate(peer),
            // Such a peer has older metadata. The membership check covers a registered process.
            Some(_) if self.has_registered.get() => {}
            Some((_, JoinResponse::RolledBack)) => {
                meta.report_rollback(request.registration.member).await;
                // The registration reports the loss.
                self.rollbacks.set(meta.rollbacks());
                delay = Duration::ZERO;
            }
            Some((_, JoinResponse::Removed)) if self.refusal.borrow().is_none() => {
                self.is_removed.set(true);
                self.refuse(self.message(Refusal::Removed));
            }
            Some((_, JoinResponse::OnlyReplica)) => {
                self.refuse(self.message(Refusal::OnlyReplicaDataMissing))
            }
            Some((_, JoinResponse::Refused(reason))) => self.refuse(reason),
            Some((_, JoinResponse::Removed)) | None => {}
        }
        contact.due_ns = runtime.monotonic_ns() + delay.as_nanos() as u64;
        self.contacts.borrow_mut().insert(address, contact);
    }

    fn add_to_electorate(&self, peer: NodeId) {
        let mut electorate = self.electorate.borrow_mut();
        if !electorate.contains(&peer) && !self.has_registered.get() && !self.is_blocked.get() {
            electorate.push(peer);
            self.context.meta.restrict_elections(Some(electorate.clone()));
        }
    }

    fn message(&self, refusal: Refusal) -> String {
        refusal.message(self.context.registration.node.id)
    }

    fn refuse(&self, reason: String) {
        self.refusal.borrow_mut().get_or_insert(reason);
    }

    /// Acts on a refusal that startup did not wait for.
    async fn stop_serving(&self) {
        let Context { runtime, meta, service, on_removed, .. } = &self.context;
        let reason = self.refusal.borrow().clone().unwrap_or_default();
        loop {
            match service.cores() {
                Some(_) if self.is_removed.get() => return on_removed(reason),
                // A clone that exited would be restarted until it found the original down.
                Some(cores) => break cores.fence(reason),
                None => runtime.sleep(RETRY_INTERVAL).await,
            }
        }
        let _ = meta.close().await;
    }
}
