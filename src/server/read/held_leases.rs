//! The schema leases of one core. It renews those that its queries have needed recently.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_runtime::Priority;

use crate::cluster::Nodes;
use crate::cluster::schema_lease::SchemaLease;
use crate::cores::Cores;

const RENEWAL_INTERVAL: Duration = Duration::from_millis(300);

/// Renewals stop this long after the last query. It covers the usual refresh intervals of dashboards.
const IDLE_NS: u64 = 70_000_000_000;

/// Each entry has a task that renews and finally removes it.
#[derive(Default)]
pub(super) struct HeldLeases(RefCell<BTreeMap<NodeId, Entry>>);

struct Entry {
    lease: Option<SchemaLease>,
    needed_ns: u64,
}

impl HeldLeases {
    /// Returns a node's schema version if this core has a lease on it. Obtains one for later calls.
    pub(super) fn version(
        self: &Rc<Self>,
        cores: &Cores,
        nodes: &Rc<dyn Nodes>,
        node: NodeId,
    ) -> Option<u64> {
        let needed_ns = cores.runtime().monotonic_ns();
        if let Some(entry) = self.0.borrow_mut().get_mut(&node) {
            entry.needed_ns = needed_ns;
            return entry.lease?.version(cores);
        }
        self.0.borrow_mut().insert(node, Entry { lease: None, needed_ns });
        cores
            .runtime()
            .spawn(Priority::Control, Rc::clone(self).renew(cores.clone(), Rc::clone(nodes), node));
        None
    }

    async fn renew(self: Rc<Self>, cores: Cores, nodes: Rc<dyn Nodes>, node: NodeId) {
        let is_needed = |entry: &Entry| cores.runtime().monotonic_ns() < entry.needed_ns + IDLE_NS;
        while self.0.borrow().get(&node).is_some_and(is_needed) {
            let lease = SchemaLease::request(&cores, &*nodes, node).await;
            self.0.borrow_mut().entry(node).and_modify(|entry| entry.lease = lease);
            cores.runtime().sleep(RENEWAL_INTERVAL).await;
        }
        self.0.borrow_mut().remove(&node);
    }
}
