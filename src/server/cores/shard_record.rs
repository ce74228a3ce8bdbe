//! Keeps the node's [record of shards](known_shards) up to date, and checks new metadata against it.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::zip;
use tidemark_engine::Result;
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_engine::store::Store;
use tidemark_meta::ClusterMeta;
use tidemark_meta::known_shards::{self, KnownShard, Record};
use tidemark_runtime::{PlainError, Priority, Runtime};

/// How long new shards wait to be recorded before they take writes. A node must follow its metadata even on
/// a disk that is full or hangs.
const RECORD_TIMEOUT: Duration = Duration::from_millis(250);

const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Each append takes a whole block, so a journal is rewritten after this many.
const APPENDS_MAX: usize = 256;

/// Returns the recorded shards, unless the metadata, the files and the WALs disagree about one of them.
pub(crate) fn check_at_startup(
    record: Record,
    meta: &ClusterMeta,
) -> std::result::Result<Vec<KnownShard>, PlainError> {
    let result = match record.contested.first() {
        None => check(&record.shards, meta),
        Some(group) => Err(format!(
            "the WAL may hold deletes or rows of another shard group with the id {group}: mount the WAL \
             directory that belongs to data.dir, or follow \"Restore only the meta directory\" in the manual"
        )
        .into()),
    };
    match (result, record.missing_copy_advice()) {
        (Ok(()), _) => Ok(record.shards),
        (Err(error), None) => Err(error),
        (Err(error), Some(advice)) => Err(format!("{advice}. Otherwise, {error}").into()),
    }
}

/// Replaces both copies before a store opens, so that neither describes new points as those of another
/// history or of an earlier release. `later` and `retained` are as in [`Wanted`].
///
/// A node must start on a full disk, so errors are left to [`ShardRecord`], which writes the copies again.
pub(crate) async fn save_at_startup<D: Disk>(
    disk: &D,
    meta: &Arc<ClusterMeta>,
    later: &[KnownShard],
    retained: &[KnownShard],
) {
    let wanted =
        Wanted { meta: Arc::clone(meta), later: later.into(), retained: retained.into(), new: Vec::new() };
    let save = async |dir: &'static str| {
        known_shards::create_copy(disk, dir).await?;
        let mut writer = Writer { disk: disk.clone(), dir, open: None };
        writer.record(&wanted).await?;
        let Some(open) = writer.open else { return Ok(()) };
        open.journal.close().await
    };
    let results = zip(save(known_shards::DIRS[0]), save(known_shards::DIRS[1])).await;
    if let Err(error) = results.0.and(results.1) {
        tracing::warn!(%error, "failed to update this node's list of shards; it tries again");
    }
}

/// Fails if `meta` would make this node serve the files of one of `known` as those of another shard.
fn check(known: &[KnownShard], meta: &ClusterMeta) -> std::result::Result<(), PlainError> {
    let Some(KnownShard { shard, .. }) = known_shards::displaced(known, meta).pop() else { return Ok(()) };
    Err(format!(
        "the cluster's metadata was restored from an older copy, and has given the id of shard {shard} to \
         another shard: stop this node, save its points with `tidemarkd inspect export`, once with and once \
         without `-unlisted DATABASE`, and then replace the node"
    )
    .into())
}

/// What the journals must hold.
struct Wanted {
    /// Always the latest version, so that the record keeps no older one in memory.
    meta: Arc<ClusterMeta>,
    /// The recorded shards whose ids `meta` has yet to allocate.
    later: Vec<KnownShard>,
    /// The recorded shards whose files the node retains. They stay recorded, whatever `meta` says.
    retained: Rc<[KnownShard]>,
    /// The shards that were created since the last call of [`Self::take`].
    new: Vec<KnownShard>,
}

impl Wanted {
    fn take(&mut self) -> Self {
        Self {
            meta: Arc::clone(&self.meta),
            later: self.later.clone(),
            retained: Rc::clone(&self.retained),
            new: std::mem::take(&mut self.new),
        }
    }
}

pub(super) struct ShardRecord {
    runtime: Runtime,
    wanted: Rc<RefCell<Wanted>>,
    /// The writer drops each request once it has tried to record [`Self::wanted`].
    requests: flume::Sender<flume::Sender<()>>,
}

impl ShardRecord {
    /// `later` and `retained` are as in [`Wanted`].
    pub(super) fn start<D: Disk>(
        runtime: &Runtime,
        (store, disk): (Store<D>, D),
        meta: Arc<ClusterMeta>,
        later: Vec<KnownShard>,
        retained: Vec<KnownShard>,
    ) -> Self {
        let wanted =
            Rc::new(RefCell::new(Wanted { meta, later, retained: retained.into(), new: Vec::new() }));
        let (requests, receiver) = flume::unbounded();
        runtime.spawn(Priority::Control, write(runtime.clone(), store, disk, Rc::clone(&wanted), receiver));
        Self { runtime: runtime.clone(), wanted, requests }
    }

    /// Records the new shards of `meta`. After an error, the node must not install it.
    pub(super) async fn admit(&self, meta: &Arc<ClusterMeta>) -> std::result::Result<(), PlainError> {
        {
            let mut wanted = self.wanted.borrow_mut();
            if meta.last_shard_id == wanted.meta.last_shard_id {
                wanted.meta = Arc::clone(meta);
                return Ok(());
            }
            check(&wanted.later, meta)?;
            wanted.later.retain(|it| it.shard.0 > meta.last_shard_id);
            let older = std::mem::replace(&mut wanted.meta, Arc::clone(meta));
            let changes = meta.groups_changed_since(&older);
            let shards = changes.iter().filter_map(|it| it.new).flat_map(|it| KnownShard::of_group(it));
            wanted.new.extend(shards.filter(|it| it.shard.0 > older.last_shard_id));
        }
        let (request, done) = flume::bounded(1);
        let _ = self.requests.send(request);
        self.runtime.timeout(RECORD_TIMEOUT, done.recv_async()).await;
        Ok(())
    }
}

async fn write<D: Disk>(
    runtime: Runtime,
    store: Store<D>,
    disk: D,
    wanted: Rc<RefCell<Wanted>>,
    requests: flume::Receiver<flume::Sender<()>>,
) {
    let [mut first, mut second] =
        known_shards::DIRS.map(|dir| Writer { disk: disk.clone(), dir, open: None });
    let (mut waiting, mut has_failed) = (Vec::new(), false);
    loop {
        waiting.extend(requests.drain());
        let results = {
            let wanted = wanted.borrow_mut().take();
            zip(first.record(&wanted), second.record(&wanted)).await
        };
        waiting.clear();
        let errors = Vec::from_iter([results.0, results.1].into_iter().filter_map(Result::err));
        if let Some(error) = errors.iter().find(|error| error.is_failed_write()) {
            return store.set_read_only(error);
        }
        if let Some(error) = errors.first().filter(|_| !has_failed) {
            tracing::warn!(%error, "failed to update this node's list of shards; it tries again");
        }
        has_failed = !errors.is_empty();
        let request = match has_failed {
            true => runtime.timeout(RETRY_INTERVAL, requests.recv_async()).await,
            false => Some(requests.recv_async().await),
        };
        let Ok(request) = request.transpose() else { return };
        waiting.extend(request);
    }
}

/// Writes one copy of the record.
struct Writer<D: Disk> {
    disk: D,
    dir: &'static str,
    /// `None` at first and after an error.
    open: Option<OpenJournal<D>>,
}

struct OpenJournal<D: Disk> {
    journal: Journal<D>,
    appends: usize,
}

impl<D: Disk> Writer<D> {
    async fn record(&mut self, Wanted { meta, later, retained, new }: &Wanted) -> Result<()> {
        if meta.last_shard_id == 0 && later.is_empty() {
            return Ok(());
        }
        let encode = |shards: &[KnownShard]| known_shards::encode_records(meta.cluster_id, shards);
        let (journal, appends) = match self.open.take().filter(|open| open.appends < APPENDS_MAX) {
            Some(OpenJournal { journal, appends }) => {
                for record in encode(new) {
                    journal.append(&record).await?;
                }
                (journal, appends + 1)
            }
            None => {
                let options = JournalOptions::without_preallocation();
                let (journal, _) = Journal::open(self.disk.clone(), self.dir, options, |_, _| Ok(())).await?;
                let unlisted = later.iter().chain(retained.iter()).copied();
                let records = encode(&Vec::from_iter(KnownShard::all_of(meta).chain(unlisted)));
                journal.rewrite(&Vec::from_iter(records.iter().map(Vec::as_slice))).await?;
                (journal, 0)
            }
        };
        self.open = Some(OpenJournal { journal, appends });
        Ok(())
    }
}
