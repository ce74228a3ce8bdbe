//! Imports and exports whole shard files on a core.

use std::ops::Range;
use std::rc::Rc;

use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::disk::Disk;
use tidemark_engine::limits::FIELD_REQUEST_FIELDS_MAX;
use tidemark_engine::model::{ShardRef, Version, binary};
use tidemark_engine::{Error, Result};

use super::Server;

/// An operation on shard files. The response is a byte string whose encoding depends on the operation.
pub enum FileRequest {
    /// Writes part of an incoming file. The sender chooses `name`.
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
    /// Exports the rows with versions in `span` to a separate file, which stays readable for a limited time.
    /// `token` must be unique per call.
    ListNewer { shard: ShardRef, span: Range<Version>, token: u64 },
    /// Returns the HLC timestamp up to which the shard has received all writes.
    Watermark { shard: ShardRef },
    /// Returns the core's WAL id and the position up to which the shard no longer needs that WAL.
    WalPosition { shard: ShardRef },
    /// Returns the shard's [`DigestStatus`](super::digest::DigestStatus).
    Digest { shard: ShardRef },
    /// Reads a byte range of a listed file.
    Read { shard: ShardRef, file: u64, offset: u64, length: u64 },
}

/// Maximum size of one read.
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
            FileRequest::Install { shard, name } => self.install_file(shard, name).await?,
            FileRequest::InstallReplica { shard, manifest } => self.install_replica(shard, &manifest).await?,
            FileRequest::InstallNewer { shard, manifest } => self.install_newer(shard, &manifest).await?,
            FileRequest::List { shard } => return self.store.export_files(shard, self.now_ns()).await,
            FileRequest::ListNewer { shard, span, token } => {
                return self.store.export_versions(shard, span, token, self.now_ns()).await;
            }
            FileRequest::Read { shard, file, offset, length } => {
                let length = length.min(READ_BYTES_MAX) as usize;
                return self.store.read_export(shard, file, offset, length, self.now_ns()).await;
            }
            FileRequest::Watermark { shard } => {
                return Ok(binary::encode(&self.store.persisted_settled_version(shard).await?.0));
            }
            FileRequest::Digest { shard } => return Ok(binary::encode(&self.poll_digest(shard)?)),
            FileRequest::WalPosition { shard } => {
                return Ok(binary::encode(&self.store.replay_position(shard)));
            }
            FileRequest::FreeSpace => return Ok(binary::encode(&self.store.free_bytes().await?)),
        }
        Ok(Vec::new())
    }

    async fn install_newer(&self, shard: ShardRef, manifest: &[u8]) -> Result<()> {
        let manifest = parse_manifest(manifest)?;
        for file in &manifest.files {
            self.verify_and_register_fields(shard, file.id).await?;
        }
        self.store.import_versions(shard, &manifest).await
    }

    async fn install_replica(&self, shard: ShardRef, manifest: &[u8]) -> Result<()> {
        let manifest = parse_manifest(manifest)?;
        for file in &manifest.files {
            self.verify_and_register_fields(shard, file.id).await?;
        }
        let mut wal_positions = Vec::new();
        for core in 0..self.cores.count() {
            let response = self.cores.file(core, FileRequest::WalPosition { shard }).await?;
            wal_positions.extend(binary::decode_exact::<(u64, u64)>(&response));
        }
        self.store.import_replica(shard, &manifest, &wal_positions, self.now_ns()).await
    }

    async fn install_file(&self, shard: ShardRef, name: u64) -> Result<()> {
        self.verify_and_register_fields(shard, name).await?;
        self.store.import_as_oldest(shard, name).await
    }

    /// Verifies an incoming file and registers its fields. A type conflict does not reject the file, because
    /// its values were already acknowledged. The shard then stores both types.
    async fn verify_and_register_fields(&self, shard: ShardRef, name: u64) -> Result<()> {
        let (fields, mut conflict) = (self.store.check_incoming(shard, name).await?, None);
        for requested in fields.chunks(FIELD_REQUEST_FIELDS_MAX) {
            let registered = self.register_fields(shard.group, requested).await?;
            conflict = conflict.or(requested
                .iter()
                .zip(registered)
                .find(|(requested, registered)| *requested != registered));
        }
        if let Some((field, registered)) = conflict {
            tracing::warn!(
                shard = shard.shard.0,
                measurement = %String::from_utf8_lossy(&field.measurement),
                field = %String::from_utf8_lossy(&field.field),
                in_file = field.field_type.name(),
                registered = registered.field_type.name(),
                "an incoming file has a second type for a field; both are stored, and field::type selects one"
            );
        }
        Ok(())
    }
}

fn parse_manifest(bytes: &[u8]) -> Result<Manifest> {
    let malformed =
        |(_, what): (u64, &str)| Error::Invalid(format!("invalid manifest from the source replica: {what}"));
    Manifest::from_bytes(bytes).map_err(malformed)
}
