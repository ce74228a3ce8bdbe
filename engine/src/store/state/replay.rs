//! State retained from replaying the WALs at startup.

use crate::disk::Disk;
use crate::journal::ReplayReport;
use crate::wal::WalReplay;

/// The result of replaying one WAL at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayedWal {
    pub wal_id: u64,
    /// Any corruption listed here affects acknowledged writes and must be reported to the operator.
    pub report: ReplayReport,
}

/// The fully replayed WAL of a core that no longer exists.
pub(in crate::store) struct OrphanWal<D: Disk> {
    pub wal_id: u64,
    pub replay: WalReplay<D>,
}
