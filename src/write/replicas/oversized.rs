//! Decides how an owner catches up after it rejects some rows of a batch as too large.
//!
//! The owner has stored the batch's other rows. If another owner may store the whole batch, a hint is enough.
//! If every owner rejects a row, a hint could never be delivered. Owners with different memory limits may
//! still have rejected different rows, so each owner that lacks a row that another one stored must fetch it.
//! Fetched rows arrive in a file, so the limits on writes do not apply to them.
//!
//! A fetch is requested only when it is needed, because the owner is reported as missing writes until the
//! fetch is done.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::model::NodeId;
use tidemark_engine::task::notify::Signal;
use xxhash_rust::xxh3::xxh3_64;

use crate::cluster::replication::split::{Part, Response};
use crate::write::RoutedBatch;

/// What an owner needs after it has rejected a batch as too large.
pub(super) enum Repair {
    /// Another owner has stored the whole batch, or may store it later.
    Hint,
    /// No owner can store the whole batch, but another one has stored a row that this owner rejected.
    Fetch,
    /// Every owner rejected the rows that this owner lacks.
    Nothing,
}

/// The rows of a write that each owner rejected as too large. Batches are identified by their index.
pub(super) struct OversizedRows {
    batches: RefCell<Vec<BatchRejections>>,
    /// Raised when an owner has responded to all of its requests, or they have failed.
    changed: Signal,
}

struct BatchRejections {
    /// The number of owners that have not finished, including those that do not serve queries.
    outstanding: usize,
    /// True if an owner finished with any result other than "too large".
    may_fit: bool,
    /// The hashes of the rows that each owner rejected.
    rows: BTreeMap<NodeId, BTreeSet<u64>>,
}

impl OversizedRows {
    pub(super) fn new(batches: &[RoutedBatch]) -> Self {
        let batches = batches.iter().map(|routed| BatchRejections {
            outstanding: routed.shard().owners.len(),
            may_fit: false,
            rows: BTreeMap::new(),
        });
        Self { batches: RefCell::new(batches.collect()), changed: Signal::new() }
    }

    /// Records `node`'s responses to one request. A batch may be split across requests; `parts` holds the
    /// slices of batches in this one. `batch_index` maps the position stored in a part to the index of its
    /// batch.
    ///
    /// Only the rejection of a request with a single row is final, because larger requests are split and sent
    /// again. That row is encoded identically for every owner, so its hash identifies it.
    pub(super) fn record_responses(
        &self,
        node: NodeId,
        parts: &[Part<'_>],
        responses: &[impl Response],
        batch_index: impl Fn(usize) -> usize,
    ) {
        if let ([(position, part)], [response]) = (parts, responses)
            && response.is_too_large()
            && part.row_count() == 1
        {
            let batch = &mut self.batches.borrow_mut()[batch_index(*position)];
            batch.rows.entry(node).or_default().insert(xxh3_64(part.as_bytes()));
        }
    }

    /// Records that an owner has finished with the batches in `sent`, and which of them were too large for
    /// it. Must be called once for each owner.
    pub(super) fn record_finished(&self, sent: &[usize], too_large: &[usize]) {
        for index in sent {
            let batch = &mut self.batches.borrow_mut()[*index];
            batch.outstanding -= 1;
            batch.may_fit |= !too_large.contains(index);
        }
        self.changed.raise();
    }

    /// Returns what `node` needs after it rejected a batch as too large. Waits for the other owners to finish
    /// if the result depends on them.
    pub(super) async fn repair_for(&self, batch_index: usize, node: NodeId) -> Repair {
        let is_known = || {
            let batch = &self.batches.borrow()[batch_index];
            batch.may_fit || batch.outstanding == 0
        };
        self.changed.until(is_known).await;
        let BatchRejections { may_fit, rows, .. } = &self.batches.borrow()[batch_index];
        let is_stored_elsewhere = |row| rows.values().any(|rejected| !rejected.contains(row));
        if *may_fit {
            Repair::Hint
        } else if rows.get(&node).into_iter().flatten().any(is_stored_elsewhere) {
            Repair::Fetch
        } else {
            Repair::Nothing
        }
    }
}
