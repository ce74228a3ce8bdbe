//! Remembers the nodes on which a statement's reads have failed, so that it can start over on other replicas.
//!
//! A stream cannot move to another replica once the executor has consumed part of it. The statement can still
//! start over, until it sends its first row to the client or writes it with `INTO`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_engine::scan::request::ScanChunk;
use tidemark_engine::{Error, Result};
use tidemark_query::source::ChunkStream;
use tidemark_query::source::batch::BufferedScan;

use crate::cores::ScanStream;

/// The nodes that a statement reads only where no other replica is left. Clones share the set.
#[derive(Clone, Default)]
pub(crate) struct FailedNodes(Rc<Inner>);

#[derive(Default)]
struct Inner {
    nodes: RefCell<BTreeSet<NodeId>>,
    has_grown: Cell<bool>,
}

impl FailedNodes {
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.nodes.borrow().contains(&node)
    }

    /// Adds a node. Returns false if it had failed before.
    pub(super) fn insert(&self, node: NodeId) -> bool {
        let is_new = self.0.nodes.borrow_mut().insert(node);
        self.0.has_grown.update(|has_grown| has_grown || is_new);
        is_new
    }

    /// Returns whether a node has failed for the first time in the current attempt. Another attempt would
    /// then choose other replicas, so a statement starts over at most once per node.
    pub(crate) fn has_grown(&self) -> bool {
        self.0.has_grown.get()
    }

    pub(crate) fn begin_attempt(&self) {
        self.0.has_grown.set(false);
    }
}

/// Returns whether a read failed because of the local replica, so that another one may succeed. The errors of
/// remote replicas have other variants.
pub(super) fn is_local_fault(error: &Error) -> bool {
    matches!(error, Error::Corrupted { .. } | Error::Io { .. } | Error::Closed)
}

/// A stream of a statement's scan.
pub(crate) struct ReplicaStream {
    pub(super) stream: ScanStream,
    /// This node and where to record its failure. `None` if there are no other nodes.
    pub(super) local: Option<(NodeId, FailedNodes)>,
}

impl ChunkStream for ReplicaStream {
    fn buffered(scan: BufferedScan) -> Self {
        Self { stream: ScanStream::on_demand(Box::new(scan)), local: None }
    }

    async fn next(&mut self) -> Result<Option<ScanChunk>> {
        let next = self.stream.next().await;
        if let (Err(error), Some((node, failed))) = (&next, &self.local)
            && is_local_fault(error)
        {
            failed.insert(*node);
        }
        next
    }

    fn peak_bytes(&self) -> u64 {
        self.stream.peak_bytes()
    }
}
