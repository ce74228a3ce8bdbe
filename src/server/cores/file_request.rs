//! Requests that import or export whole shard files. [`super::serve::files`] serves them.

use tidemark_engine::binary_struct;
use tidemark_engine::codec::Format;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::data::replica_state::ReplicaState;
use tidemark_engine::data::{NodeId, ShardRef};
use tidemark_engine::store::{ImportPosition, RestoreRequest, Transfer};

use super::ReplicaCheck;

/// An operation on shard files. The response is a byte string whose encoding depends on the operation.
pub enum FileRequest {
    /// Writes a byte range of an incoming file. `name` is an id that the sender chooses for the file.
    Put { shard: ShardRef, name: u64, offset: u64, bytes: Vec<u8> },
    /// Installs a fully received file as the oldest file of its shard. Returns the position for the next
    /// owner, or `None` if the file cannot be added at `position`. Release 0.1.1 sends no `import_id`.
    Install { shard: ShardRef, name: u64, import_id: Option<u64>, position: Option<Box<ImportPosition>> },
    /// Verifies a shard, and adds fully received files to it if there are any. Returns a `RestoreOutcome`.
    Restore { shard: ShardRef, request: Box<RestoreRequest> },
    /// Records that every owner has an import. Returns false if the replica lacks it.
    CompleteImport { shard: ShardRef, import_id: u64 },
    /// Holds the replica's watermark until [`EndRepair`](Self::EndRepair), and returns its state.
    BeginRepair { shard: ShardRef },
    /// Installs another node's response to [`Export`](Self::Export), whose files were sent under their ids on
    /// that node. `before` is the response to [`BeginRepair`](Self::BeginRepair).
    InstallTransfer { shard: ShardRef, transfer: Box<Transfer>, before: Box<ReplicaState> },
    /// Also removes the incoming files in `uploads` that were not installed.
    EndRepair { shard: ShardRef, uploads: Vec<u64> },
    /// Returns the state of a replica.
    State { shard: ShardRef },
    /// Drops a replica that has moved away. Returns whether this core has no files of it left.
    RemoveReplica { shard: ShardRef },
    /// Lets a shard return, because all cores have removed the replica that left at metadata `index`.
    FinishRemoval { shard: ShardRef, index: u64 },
    /// Returns the free disk space in bytes.
    FreeSpace,
    /// Flushes a shard and returns its manifest. The listed files stay readable for a limited time.
    /// `format` is the newest that the caller reads.
    List { shard: ShardRef, format: Format },
    /// Returns a [`Transfer`] with what `receiver` lacks, or with the whole replica. Its files stay readable
    /// for a limited time. `token` must be unique per call.
    Export { shard: ShardRef, receiver: Option<Box<ReplicaState>>, token: u64 },
    /// Returns the core's WAL id and the position up to which the shard no longer needs that WAL.
    WalPosition { shard: ShardRef },
    /// Returns the part of the shard's digest that starts at a series key, or `None` if the core is busy with
    /// other digests.
    Digest { shard: ShardRef, first_key: Vec<u8> },
    /// Passes a request to the replication tracker. Must be sent to core 0.
    RequestRepair { shard: ShardRef, request: RepairRequest },
    /// Returns a [`Transfer`] with the union of the local replica and another, whose files were sent. Returns
    /// `None` if neither can supply some rows.
    Unite { shard: ShardRef, source: Box<Manifest> },
    /// Like [`Unite`](Self::Unite), but with several other replicas, and gives up those rows.
    Salvage { shard: ShardRef, donors: Vec<Manifest> },
    /// Starts verifying the shard's files.
    Verify { shard: ShardRef },
    /// See [`ReplicaCheck`] for the responses.
    Check { shard: ShardRef, check: ReplicaCheck },
    /// Reads a byte range of a listed file.
    Read { shard: ShardRef, file: u64, offset: u64, length: u64 },
}

/// Tells a node that anti-entropy has found its replica to differ from the one on `source`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepairRequest {
    pub source: NodeId,
    /// The number of time ranges that differ.
    pub ranges: u64,
    /// If set, the source is in the majority and replaces the replica. Otherwise the two are merged.
    pub is_outvoted: bool,
}

binary_struct!(RepairRequest { source, ranges, is_outvoted });

/// Maximum size of one read.
pub(super) const READ_BYTES_MAX: u64 = 4 << 20;

impl FileRequest {
    /// Returns the size of the file data that the request or its response carries.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Put { bytes, .. } => bytes.len() as u64,
            Self::Read { length, .. } => (*length).min(READ_BYTES_MAX),
            _ => 0,
        }
    }
}
