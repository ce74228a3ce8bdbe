//! Fetches data from another replica and installs it in the local one, for every kind of repair and for new
//! owners. `engine/src/store/repair.rs` describes the installation.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::{or, zip};
use tidemark_engine::Error;
use tidemark_engine::compact::manifest::{FileEntry, Manifest};
use tidemark_engine::data::binary::{decode_exact, decode_prefix};
use tidemark_engine::data::replica_state::ReplicaState;
use tidemark_engine::data::{NodeId, ShardRef};
use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::store::{Transfer, upload_id};
use tidemark_runtime::{PlainError, Runtime};

use super::move_rate::{MoveRate, Rank};
use super::shard_files::{ReplicaError, ShardFilesOp, call_owner, local_core};
use crate::cluster::request_size::RequestSize;
use crate::cluster::{NodeState, Nodes};
use crate::cores::{CopyProgress, Cores, FileRequest};

/// The pause before each chunk of a repair, which leaves capacity for client traffic.
const CHUNK_PAUSE: Duration = Duration::from_millis(5);

/// Delay before a failed chunk request is retried.
const CHUNK_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Bounds on how long a chunk is retried after its first failure. The minimum applies only while the source
/// is reachable. The maximum must not exceed the time for which the source retains the files.
const RETRY_WINDOW_MIN_NS: u64 = 10_000_000_000;
const RETRY_WINDOW_MAX_NS: u64 = 240_000_000_000;

const REPLICA_GONE: &str = "the shard no longer exists on this node";

/// The result of [`fetch`].
pub(super) struct Installed {
    pub bytes: u64,
    /// Whether the local replica was replaced.
    pub is_whole: bool,
}

/// Fetches what the local replica lacks from `source`. Replaces the replica if `is_rebuild` is set or the
/// source finds it stale. The caller must not run two fetches for one shard at a time.
pub(super) async fn fetch(
    cores: &Cores,
    nodes: &dyn Nodes,
    shard: ShardRef,
    source: NodeId,
    is_rebuild: bool,
) -> Result<Installed, PlainError> {
    fetch_from(SourceReplica::new(cores, nodes, shard, source)?, is_rebuild).await
}

/// Like a [`fetch`] that rebuilds, but at the rate for new replicas. Returns the bytes fetched.
pub(super) async fn copy(
    cores: &Cores,
    nodes: &dyn Nodes,
    shard: ShardRef,
    source: NodeId,
    rate: (&MoveRate, Rank),
) -> Result<u64, PlainError> {
    let replica = SourceReplica { rate: Some(rate), ..SourceReplica::new(cores, nodes, shard, source)? };
    Ok(fetch_from(replica, true).await?.bytes)
}

async fn fetch_from(replica: SourceReplica<'_>, is_rebuild: bool) -> Result<Installed, PlainError> {
    let fetch = async |before: ReplicaState| {
        let transfer = replica.export((!is_rebuild).then(|| before.clone())).await?;
        let installed = Installed {
            bytes: replica.fetch_files(&transfer.manifest).await?,
            is_whole: transfer.since.is_none(),
        };
        replica.install(transfer, before).await.map(|()| installed)
    };
    replica.repair(fetch).await
}

/// Replaces the local replica with its union with the one on `source`. Either may be corrupt. Returns false,
/// and changes nothing, if neither can supply some rows. It counts as a [`fetch`] of the shard.
pub(super) async fn merge(
    cores: &Cores,
    nodes: &dyn Nodes,
    shard: ShardRef,
    source: NodeId,
) -> Result<bool, PlainError> {
    let replica = SourceReplica { may_be_corrupt: true, ..SourceReplica::new(cores, nodes, shard, source)? };
    let merge = async |before: ReplicaState| {
        let source = Box::new(replica.export(None).await?.manifest);
        replica.fetch_files(&source).await?;
        let union = replica.run_locally(FileRequest::Unite { shard, source }).await.and_then(|response| {
            decode_exact::<Option<Transfer>>(&response).map_err(|malformed| malformed.0.into())
        });
        if !matches!(union, Ok(Some(_))) {
            // Either one may have a corrupt file that it does not know about. Errors are ignored,
            // because the next merge asks again.
            let _ = replica.run_locally(FileRequest::Verify { shard }).await;
            let _ = replica.call(ShardFilesOp::Verify).await;
        }
        match union? {
            Some(union) => replica.install_union(union, before).await.map(|()| true),
            None => Ok(false),
        }
    };
    replica.repair(merge).await
}

/// Like [`merge`], but with every other owner, and gives up the rows that none can supply. It starts
/// with `best`.
pub(super) async fn salvage(
    cores: &Cores,
    nodes: &dyn Nodes,
    shard: ShardRef,
    best: NodeId,
) -> Result<(), PlainError> {
    let meta = cores.view().current();
    let info = meta.live_group(shard.group).and_then(|group| group.shard(shard.shard));
    let owners = info.into_iter().flat_map(|info| &info.owners).map(|owner| owner.node);
    let donors = [best].into_iter().chain(owners.filter(|node| ![best, nodes.local_id()].contains(node)));
    let first = SourceReplica::new(cores, nodes, shard, best)?;
    let salvage = async |before: ReplicaState| {
        let mut manifests = Vec::new();
        for (index, node) in donors.enumerate() {
            let replica = SourceReplica { node, index, may_be_corrupt: true, ..first.clone() };
            let manifest = replica.export(None).await?.manifest;
            replica.fetch_files(&manifest).await?;
            manifests.push(manifest);
        }
        let response = first.run_locally(FileRequest::Salvage { shard, donors: manifests }).await?;
        let transfer: Transfer = decode_exact(&response).map_err(|malformed| malformed.0)?;
        first.install_union(transfer, before).await
    };
    first.repair(salvage).await
}

/// A remote replica to fetch from, and the local core that stores the files.
#[derive(Clone)]
struct SourceReplica<'a> {
    cores: &'a Cores,
    nodes: &'a dyn Nodes,
    node: NodeId,
    /// Its position among the sources of the repair.
    index: usize,
    shard: ShardRef,
    core: usize,
    /// If set, the missing parts of its files arrive as zeros, which fail their checksums.
    may_be_corrupt: bool,
    /// Set for the first copy of a new replica.
    rate: Option<(&'a MoveRate, Rank)>,
    /// The IDs of the files whose download has begun.
    uploads: Rc<RefCell<Vec<u64>>>,
}

impl<'a> SourceReplica<'a> {
    fn new(
        cores: &'a Cores,
        nodes: &'a dyn Nodes,
        shard: ShardRef,
        node: NodeId,
    ) -> Result<Self, PlainError> {
        let core = local_core(cores, shard.shard, shard.group).ok_or(REPLICA_GONE)?;
        Ok(Self {
            cores,
            nodes,
            node,
            index: 0,
            shard,
            core,
            may_be_corrupt: false,
            rate: None,
            uploads: Rc::default(),
        })
    }

    /// Calls `work` with the local replica's state, and holds its watermark meanwhile. Cancels the work if
    /// the replica is removed.
    async fn repair<T>(
        &self,
        work: impl AsyncFnOnce(ReplicaState) -> Result<T, PlainError>,
    ) -> Result<T, PlainError> {
        let before = self.run_locally(FileRequest::BeginRepair { shard: self.shard }).await?;
        let result = match decode_exact(&before) {
            Ok(before) => or(self.fail_when_removed(), work(before)).await,
            Err(malformed) => Err(malformed.0.into()),
        };
        self.cores.copies().borrow_mut().remove(&self.shard.shard);
        let uploads = if result.is_ok() { Vec::new() } else { self.uploads.take() };
        self.run_locally(FileRequest::EndRepair { shard: self.shard, uploads }).await?;
        result
    }

    async fn fail_when_removed<T>(&self) -> Result<T, PlainError> {
        while local_core(self.cores, self.shard.shard, self.shard.group) == Some(self.core) {
            let next_index = self.cores.view().current().index + 1;
            self.cores.view().wait_for_index(next_index).await;
        }
        Err(REPLICA_GONE.into())
    }

    async fn export(&self, receiver: Option<ReplicaState>) -> Result<Transfer, PlainError> {
        let response = self.call(ShardFilesOp::Export(receiver, self.cores.runtime().random())).await?;
        decode_prefix(&response).map_err(|malformed| malformed.0.into())
    }

    async fn install(&self, transfer: Transfer, before: ReplicaState) -> Result<(), PlainError> {
        let (shard, transfer, before) = (self.shard, Box::new(transfer), Box::new(before));
        let request = FileRequest::InstallTransfer { shard, transfer, before };
        let installed = self.cores.run_file_request(self.core, request).await;
        if let Err(Error::Corrupted { .. }) = installed {
            // The source sends its files without verifying them, so it may not know. If this request fails,
            // the next attempt repeats it.
            let _ = self.call(ShardFilesOp::Verify).await;
        }
        installed.map(drop).map_err(PlainError::new)
    }

    /// Installs a transfer whose file was written locally, and is discarded if that fails.
    async fn install_union(&self, union: Transfer, before: ReplicaState) -> Result<(), PlainError> {
        self.uploads.borrow_mut().extend(union.manifest.files.iter().map(|file| file.id));
        self.install(union, before).await
    }

    async fn call(&self, op: ShardFilesOp) -> Result<Vec<u8>, PlainError> {
        let response = call_owner(self.nodes, self.node, self.shard, op).await;
        response.map_err(|failure| failure.message(self.cores).into())
    }

    async fn run_locally(&self, request: FileRequest) -> Result<Vec<u8>, PlainError> {
        self.cores.run_file_request(self.core, request).await.map_err(PlainError::new)
    }

    /// Fetches all files in a manifest and returns their total size in bytes.
    async fn fetch_files(&self, manifest: &Manifest) -> Result<u64, PlainError> {
        let (shard, runtime) = (self.shard, self.cores.runtime());
        let needed: u64 = manifest.files.iter().map(|file| file.bytes).fold(0, u64::saturating_add);
        self.check_free_space(needed).await?;
        let started_ns = runtime.monotonic_ns();
        let publish = |fetched_bytes| {
            let (shard, elapsed_ns) = (shard.shard, runtime.monotonic_ns() - started_ns);
            let progress =
                CopyProgress { shard, source: self.node, bytes: needed, fetched_bytes, elapsed_ns };
            self.cores.copies().borrow_mut().insert(shard, progress);
        };
        publish(0);
        let bytes_max = self.cores.memory().transfer_chunk;
        let bytes_max = self.rate.map_or(bytes_max, |(rate, _)| rate.chunk_bytes_max().min(bytes_max));
        let size = RequestSize::new(bytes_max);
        let write = async |chunk: Option<FileRequest>| match chunk {
            Some(request) => self.run_locally(request).await.map(drop),
            None => Ok(()),
        };
        // Each chunk is written while the next one is read.
        let (mut unwritten, mut fetched_bytes) = (None, 0);
        for file in &manifest.files {
            let name = upload_id(self.index, file.id);
            self.uploads.borrow_mut().push(name);
            let mut offset = 0;
            while offset < file.bytes {
                let read = self.read_chunk(file, offset, &size, started_ns);
                let (bytes, written) = zip(read, write(unwritten.take())).await;
                written?;
                let mut bytes = bytes?;
                let length = bytes.len() as u64;
                bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
                unwritten = Some(FileRequest::Put { shard, name, offset, bytes });
                (offset, fetched_bytes) = (offset + length, fetched_bytes + length);
                publish(fetched_bytes);
            }
        }
        write(unwritten).await?;
        Ok(fetched_bytes)
    }

    /// All transfers together may use half of the free space, which leaves the rest for client writes.
    async fn check_free_space(&self, needed: u64) -> Result<(), PlainError> {
        let free = self.run_locally(FileRequest::FreeSpace).await?;
        let free: u64 = decode_exact(&free).map_err(|malformed| malformed.0)?;
        let reserved =
            self.cores.copies().borrow().values().map(CopyProgress::bytes_left).fold(0, u64::saturating_add);
        if (free / 2).saturating_sub(reserved) < needed {
            return Err(format!(
                "not enough disk space to copy shard {}: it needs {needed} bytes and running copies need \
                 {reserved}, more than half of the {free} bytes free",
                self.shard.shard
            )
            .into());
        }
        Ok(())
    }

    /// Waits for its turn, and returns the chunk at `offset`. The transfer began at `started_ns`.
    async fn read_chunk(
        &self,
        file: &FileEntry,
        offset: u64,
        size: &RequestSize,
        started_ns: u64,
    ) -> Result<Vec<u8>, PlainError> {
        let (runtime, length) = (self.cores.runtime(), Cell::new(size.bytes().min(file.bytes - offset)));
        match self.rate {
            Some((rate, rank)) => rate.acquire(runtime, rank, length.get()).await,
            None => runtime.sleep(CHUNK_PAUSE).await,
        }
        let is_reachable = || self.nodes.state(self.node) != NodeState::Unreachable;
        let read = async |length| {
            let (op, sent_ns) = (ShardFilesOp::ReadChunk(file.id, offset, length), runtime.monotonic_ns());
            let response = call_owner(self.nodes, self.node, self.shard, op).await;
            let elapsed = Duration::from_nanos(runtime.monotonic_ns() - sent_ns);
            size.record(length, (!matches!(response, Err(ReplicaError::Unavailable(_)))).then_some(elapsed));
            response
        };
        // A retry asks for less, because the connection may not last for the whole chunk.
        let attempt = async || {
            length.set(length.get().min(size.bytes()));
            read(length.get()).await
        };
        let chunk = match fetch_chunk(runtime, started_ns, is_reachable, attempt).await {
            Err(ReplicaError::Rejected(_, Error::Corrupted { .. })) if self.may_be_corrupt => {
                let probe = async |length| {
                    fetch_chunk(runtime, started_ns, is_reachable, async || read(length).await).await
                };
                read_truncated_chunk(length.get(), probe).await
            }
            chunk => chunk,
        };
        let (bytes, length) = (chunk.map_err(|failure| failure.message(self.cores))?, length.get());
        if bytes.len() as u64 != length {
            let node = self.nodes.name(self.node);
            return Err(format!("node {node} returned {} bytes instead of {length}", bytes.len()).into());
        }
        Ok(bytes)
    }
}

/// Returns the readable start of a chunk of `length` bytes that the source has rejected, padded with zeros.
/// The source rejects any read past the end of a truncated file, so this searches for that end.
async fn read_truncated_chunk(
    length: u64,
    read: impl AsyncFn(u64) -> Result<Vec<u8>, ReplicaError>,
) -> Result<Vec<u8>, ReplicaError> {
    // Most such chunks are missing entirely.
    let (mut bytes, mut readable, mut rejected, mut probe) = (Vec::new(), 0, length, 1);
    while readable + 1 < rejected {
        match read(probe).await {
            Ok(start) => (bytes, readable) = (start, probe),
            Err(ReplicaError::Rejected(_, Error::Corrupted { .. })) => rejected = probe,
            Err(failure) => return Err(failure),
        }
        probe = readable.midpoint(rejected);
    }
    bytes.resize(length as usize, 0);
    Ok(bytes)
}

/// Fetches a chunk, retrying while the source is unavailable. Retries last about as long as the copy has
/// taken since `started_ns`, because that is the cost of restarting the copy.
async fn fetch_chunk(
    runtime: &Runtime,
    started_ns: u64,
    is_reachable: impl Fn() -> bool,
    read_chunk: impl AsyncFn() -> Result<Vec<u8>, ReplicaError>,
) -> Result<Vec<u8>, ReplicaError> {
    let (copied_ns, mut failed_ns) = (runtime.monotonic_ns() - started_ns, None);
    let mut should_retry = || {
        let min_ns = if is_reachable() { RETRY_WINDOW_MIN_NS } else { 0 };
        let now_ns = runtime.monotonic_ns();
        now_ns - *failed_ns.get_or_insert(now_ns) < copied_ns.clamp(min_ns, RETRY_WINDOW_MAX_NS)
    };
    loop {
        match read_chunk().await {
            Err(ReplicaError::Unavailable(_)) if should_retry() => runtime.sleep(CHUNK_RETRY_DELAY).await,
            response => return response,
        }
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;

    #[test]
    fn long_copy_survives_partition_and_short_copy_restarts() {
        let resumes = |copied_s, partition_s: u64, is_reachable| {
            let simulation = tidemark_runtime::sim::Simulation::new(1);
            let runtime = simulation.runtime();
            simulation.block_on(async move {
                let started_ns = runtime.monotonic_ns();
                runtime.sleep(Duration::from_secs(copied_s)).await;
                let healed_ms = runtime.monotonic_ms() + partition_s * 1_000;
                let read_chunk = async || {
                    (runtime.monotonic_ms() >= healed_ms)
                        .then(Vec::new)
                        .ok_or(ReplicaError::Unavailable("cut".to_owned()))
                };
                fetch_chunk(&runtime, started_ns, || is_reachable, read_chunk).await.is_ok()
            })
        };
        assert!(resumes(600, 120, false));
        assert!(!resumes(600, 300, false), "the source does not retain the files that long");
        assert!(!resumes(1, 5, false), "another replica may be reachable");
        assert!(resumes(1, 5, true));
    }
}
