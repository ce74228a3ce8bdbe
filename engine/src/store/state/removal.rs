//! Pending removals, and notices about files that could not be removed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::disk::Disk;
use crate::error::Error;
use crate::shard::Shard;

/// Describes files that remain on disk and should be reported to the operator.
#[derive(Debug, Clone, PartialEq)]
pub enum FileCleanupProblem {
    /// A removal failed and will be retried.
    Failed(Error),
    /// The directory of a dropped shard holds files that the engine did not create.
    ForeignFiles { directory: String },
    /// A TSM file was found in a shard directory without a manifest, and was renamed to this path.
    Orphan { path: String },
}

/// A store's pending removals.
pub(in crate::store) struct Removals<D: Disk> {
    /// Dropped shards whose directories still exist.
    pub shards: RefCell<Vec<Rc<Shard<D>>>>,
    /// When to try again after a failure.
    pub retry_ns: Cell<Option<u64>>,
    /// When the next failure may be reported.
    pub report_ns: Cell<u64>,
    pub notices: RefCell<Vec<FileCleanupProblem>>,
}

impl<D: Disk> Default for Removals<D> {
    fn default() -> Self {
        let (shards, retry_ns, report_ns, notices) = Default::default();
        Self { shards, retry_ns, report_ns, notices }
    }
}
