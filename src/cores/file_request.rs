//! Requests that import or export whole shard files. [`super::serve::files`] serves them.

use std::ops::Range;

use tidemark_engine::model::{ShardRef, Version};

/// An operation on shard files. The response is a byte string whose encoding depends on the operation.
pub enum FileRequest {
    /// Writes a byte range of an incoming file. `name` is an id that the sender chooses for the file.
    Put { shard: ShardRef, name: u64, offset: u64, bytes: Vec<u8> },
    /// Installs a fully received file as the oldest file of its shard.
    Install { shard: ShardRef, name: u64 },
    /// Installs the files of another replica as the oldest files of the shard. They were sent under their
    /// file ids on the source node, and `manifest` is that node's response to [`List`](Self::List).
    InstallReplica { shard: ShardRef, manifest: Vec<u8> },
    /// Installs the files from another node's [`ListNewer`](Self::ListNewer) response as the newest files of
    /// the shard.
    InstallNewer { shard: ShardRef, manifest: Vec<u8> },
    /// Returns the free disk space in bytes.
    FreeSpace,
    /// Flushes a shard and returns its manifest. The listed files stay readable for a limited time.
    List { shard: ShardRef },
    /// Exports the rows with versions in `span` to a separate file and returns a manifest that lists it. The
    /// file stays readable for a limited time. `token` must be unique per call.
    ListNewer { shard: ShardRef, span: Range<Version>, token: u64 },
    /// Returns the hybrid logical clock timestamp up to which the shard has received all writes.
    Watermark { shard: ShardRef },
    /// Returns the core's WAL id and the position up to which the shard no longer needs that WAL.
    WalPosition { shard: ShardRef },
    /// Returns the shard's [`DigestStatus`](super::DigestStatus).
    Digest { shard: ShardRef },
    /// Reads a byte range of a listed file.
    Read { shard: ShardRef, file: u64, offset: u64, length: u64 },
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
