//! Requests that import or export whole shard files. [`super::serve::files`] serves them.

use tidemark_engine::model::ShardRef;
use tidemark_engine::model::replica_state::ReplicaState;
use tidemark_engine::store::Transfer;

/// An operation on shard files. The response is a byte string whose encoding depends on the operation.
pub enum FileRequest {
    /// Writes a byte range of an incoming file. `name` is an id that the sender chooses for the file.
    Put {
        shard: ShardRef,
        name: u64,
        offset: u64,
        bytes: Vec<u8>,
    },
    /// Installs a fully received file as the oldest file of its shard.
    Install {
        shard: ShardRef,
        name: u64,
    },
    /// Holds the replica's watermark until [`EndRepair`](Self::EndRepair), and returns its state.
    BeginRepair {
        shard: ShardRef,
    },
    /// Installs another node's response to [`Export`](Self::Export), whose files were sent under their ids on
    /// that node. `before` is the response to [`BeginRepair`](Self::BeginRepair).
    InstallTransfer {
        shard: ShardRef,
        transfer: Box<Transfer>,
        before: Box<ReplicaState>,
    },
    EndRepair {
        shard: ShardRef,
    },
    /// Returns the free disk space in bytes.
    FreeSpace,
    /// Flushes a shard and returns its manifest. The listed files stay readable for a limited time.
    List {
        shard: ShardRef,
    },
    /// Returns a [`Transfer`] with what `receiver` lacks, or with the whole replica. Its files stay readable
    /// for a limited time. `token` must be unique per call.
    Export {
        shard: ShardRef,
        receiver: Option<Box<ReplicaState>>,
        token: u64,
    },
    /// Returns the core's WAL id and the position up to which the shard no longer needs that WAL.
    WalPosition {
        shard: ShardRef,
    },
    /// Returns the shard's [`DigestStatus`](super::DigestStatus).
    Digest {
        shard: ShardRef,
    },
    /// Reads a byte range of a listed file.
    Read {
        shard: ShardRef,
        file: u64,
        offset: u64,
        length: u64,
    },
}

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
