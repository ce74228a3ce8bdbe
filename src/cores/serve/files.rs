//! Whole files for the shards of a core, as other programs bring them.

use std::ops::Range;
use std::rc::Rc;

use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::disk::Disk;
use tidemark_engine::limits::FIELD_REQUEST_FIELDS_MAX;
use tidemark_engine::model::{Version, coded};
use tidemark_engine::scan::request::ShardRef;
use tidemark_engine::{Error, Result};

use super::Server;

/// What may be asked about files. Answers are bytes, for whoever knows the question.
pub enum FileRequest {
    /// Writes a part of a file on its way in; `name` is its sender's.
    Put { shard: ShardRef, name: u64, offset: u64, bytes: Vec<u8> },
    /// All parts are here: the file becomes the oldest of its shard.
    Take { shard: ShardRef, name: u64 },
    /// All files of another node's copy are here, under their numbers there: they become the oldest of the shard. `manifest`: as
    /// [`List`](Self::List) gave it there.
    TakeCopy { shard: ShardRef, manifest: Vec<u8> },
    /// The same for what [`ListNewer`](Self::ListNewer) gave there: they become the newest.
    TakeNewer { shard: ShardRef, manifest: Vec<u8> },
    /// How many bytes the disk still takes.
    Room,
    /// Brings all of a shard into files, and names them: they can be read for a while.
    List { shard: ShardRef },
    /// Brings what has such versions into a file of its own: it can be read in the same way. `token`: another one for
    /// each call.
    ListNewer { shard: ShardRef, span: Range<Version>, token: u64 },
    /// The clock up to which all that was written has been in the shard.
    Settled { shard: ShardRef },
    /// The core's WAL, and up to where the shard does not need it.
    Replayed { shard: ShardRef },
    /// What it holds, as [`ContentNow`](super::contents::ContentNow).
    Content { shard: ShardRef },
    /// Bytes of one of them.
    Read { shard: ShardRef, file: u64, offset: u64, length: u64 },
}

/// Bytes read at once.
const READ_BYTES_MAX: u64 = 4 << 20;

impl FileRequest {
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Put { bytes, .. } => bytes.len() as u64,
            Self::Read { length, .. } => (*length).min(READ_BYTES_MAX),
            _ => 0,
        }
    }
}

impl<D: Disk> Server<D> {
    pub(super) async fn file(self: &Rc<Self>, request: FileRequest) -> Result<Vec<u8>> {
        match request {
            FileRequest::Put { shard, name, offset, bytes } => {
                self.store.put_part(shard, name, offset, &bytes).await?;
            }
            FileRequest::Take { shard, name } => self.take_file(shard, name).await?,
            FileRequest::TakeCopy { shard, manifest } => self.take_copy(shard, &manifest).await?,
            FileRequest::TakeNewer { shard, manifest } => self.take_newer(shard, &manifest).await?,
            FileRequest::List { shard } => return self.store.begin_outgoing(shard, self.now_ns()).await,
            FileRequest::ListNewer { shard, span, token } => {
                return self.store.begin_newer(shard, span, token, self.now_ns()).await;
            }
            FileRequest::Read { shard, file, offset, length } => {
                let length = length.min(READ_BYTES_MAX) as usize;
                return self.store.read_outgoing(shard, file, offset, length, self.now_ns()).await;
            }
            FileRequest::Settled { shard } => {
                return Ok(coded::bytes_of(&self.store.settled_in(shard).await?.0));
            }
            FileRequest::Content { shard } => return Ok(coded::bytes_of(&self.content(shard)?)),
            FileRequest::Replayed { shard } => return Ok(coded::bytes_of(&self.store.replayed(shard))),
            FileRequest::Room => return Ok(coded::bytes_of(&self.store.free_bytes().await?)),
        }
        Ok(Vec::new())
    }

    async fn take_newer(&self, shard: ShardRef, manifest: &[u8]) -> Result<()> {
        let manifest = manifest_of(manifest)?;
        for file in &manifest.files {
            self.learn_fields(shard, file.id).await?;
        }
        self.store.take_newer(shard, &manifest).await
    }

    async fn take_copy(&self, shard: ShardRef, manifest: &[u8]) -> Result<()> {
        let manifest = manifest_of(manifest)?;
        for file in &manifest.files {
            self.learn_fields(shard, file.id).await?;
        }
        let mut replayed = Vec::new();
        for core in 0..self.cores.count() {
            let answer = self.cores.file(core, FileRequest::Replayed { shard }).await?;
            replayed.extend(coded::whole::<(u64, u64)>(&answer));
        }
        self.store.take_copy(shard, &manifest, &replayed, self.now_ns()).await
    }

    async fn take_file(&self, shard: ShardRef, name: u64) -> Result<()> {
        self.learn_fields(shard, name).await?;
        self.store.take_beneath(shard, name).await
    }

    /// Verifies an incoming file and registers its fields. A field that has another type here does not keep the
    /// file out, because its values were acknowledged once: the shard stores both types.
    async fn learn_fields(&self, shard: ShardRef, name: u64) -> Result<()> {
        let (fields, mut conflict) = (self.store.check_incoming(shard, name).await?, None);
        for asked in fields.chunks(FIELD_REQUEST_FIELDS_MAX) {
            let held = self.register_fields(shard.group, asked).await?;
            conflict = conflict.or(asked.iter().zip(held).find(|(asked, held)| *asked != held));
        }
        if let Some((field, held)) = conflict {
            tracing::warn!(
                shard = shard.shard.0,
                measurement = %String::from_utf8_lossy(&field.measurement),
                field = %String::from_utf8_lossy(&field.field),
                in_file = field.field_type.name(),
                registered = held.field_type.name(),
                "an incoming file has a field with a second type; both are stored, and field::type selects one"
            );
        }
        Ok(())
    }
}

fn manifest_of(bytes: &[u8]) -> Result<Manifest> {
    let malformed = |(_, what): (u64, &str)| Error::Invalid(format!("manifest of a copy: {what}"));
    Manifest::from_bytes(bytes).map_err(malformed)
}
