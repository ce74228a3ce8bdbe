//! A durable record of the windows that new continuous queries still have to compute.
//!
//! Results on the target do not show who wrote them. Each query's starting point is therefore chosen before
//! the tool writes any, and a rerun reads it from a file instead of choosing again.
//!
//! Invariants:
//! - An entry is saved before any result that it accounts for is written.
//! - It keeps its starting point until the query exists and all its windows are computed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tidemark_engine::binary_struct;
use tidemark_engine::disk::file_system::sync_dir;
use tidemark_engine::model::{TimeRange, binary};
use tidemark_meta::ClusterMeta;
use xxhash_rust::xxh3::xxh3_64;

use super::apply::find_query;
use super::{ContinuousQuery, Database, Schema, location, measurements};
use crate::common::owned_dir::private_file;
use crate::common::work_dir::BACKLOG_PREFIX;
use crate::{Result, failed_to};

/// The missed windows of one query. Times are in Unix nanoseconds.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Entry {
    pub database: String,
    pub name: String,
    /// The scheduled runs after this time are due.
    pub last_run: i64,
    /// Further ranges to compute.
    pub recompute: Vec<TimeRange>,
    /// The tool is responsible for the windows that have ended by this time, and has computed no later one.
    pub claimed_until: i64,
    /// Whether the tool may have computed a window or created the query.
    pub has_started: bool,
    /// Whether the windows are computed. The entry then no longer holds the starting point.
    pub is_done: bool,
}

binary_struct!(Entry { database, name, last_run, recompute, claimed_until, has_started, is_done });

impl Entry {
    pub(super) fn is_for(&self, database: &Database, query: &ContinuousQuery) -> bool {
        self.database == database.name && self.name == query.name
    }
}

pub(crate) struct Backlog {
    pub(super) path: PathBuf,
    pub(super) entries: Vec<Entry>,
}

impl Backlog {
    /// Loads what an earlier run with the same queries and target cluster has left in `dir`.
    pub(crate) fn open(dir: &Path, schema: &Schema, cluster_id: u64) -> Result<Self> {
        let queries = schema.databases.iter().flat_map(|database| &database.continuous_queries);
        let queries = queries.filter_map(|it| Some((it.query.clone(), it.run.as_ref()?.last_run)));
        let id = xxh3_64(&binary::encode(&(cluster_id, Vec::from_iter(queries))));
        let path = dir.join(format!("{BACKLOG_PREFIX}{id:016x}"));
        let entries = match File::open(&path) {
            Ok(file) => read_entries(file, dir).map_err(failed_to("read", &path))?,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(failed_to("open", &path)(error)),
        };
        Ok(Self { path, entries })
    }

    pub(super) fn entry(&mut self, database: &Database, query: &ContinuousQuery) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.is_for(database, query))
    }

    /// Returns the databases and retention policies that are read by the queries of `schema` that the target
    /// lacks, or whose missed windows are not all computed.
    pub(crate) fn pending_inputs(&self, schema: &Schema, target: &ClusterMeta) -> BTreeSet<(String, String)> {
        let mut inputs = BTreeSet::new();
        for (database, query) in schema.queries().filter(|(_, query)| !query.was_broken) {
            let is_pending = find_query(target, database, query).is_none()
                || self.entries.iter().any(|entry| entry.is_for(database, query) && !entry.is_done);
            if is_pending && let Ok(mut create) = database.parse(query) {
                create.select.target = None;
                let read = measurements(&mut create.select).into_iter().map(|it| location(it));
                inputs.extend(read.map(|(database, policy)| (database.to_owned(), policy.to_owned())));
            }
        }
        inputs
    }

    pub(super) fn remove(&mut self, database: &Database, query: &ContinuousQuery) {
        self.entries.retain(|entry| !entry.is_for(database, query));
    }

    /// Replaces the file durably, or deletes it if there are no entries.
    pub(super) fn save(&self) -> Result<()> {
        let (path, temp_path) = (&self.path, self.path.with_extension("tmp"));
        // A killed run may have left it. If it stays, creating it fails below.
        let _ = fs::remove_file(&temp_path);
        let changed = match self.entries.is_empty() {
            true if !path.exists() => return Ok(()),
            true => fs::remove_file(path),
            false => private_file().create_new(true).open(&temp_path).and_then(|mut file| {
                let bytes = binary::encode(&self.entries);
                file.write_all(&[&xxh3_64(&bytes).to_le_bytes()[..], &bytes].concat())?;
                file.sync_all()?;
                fs::rename(&temp_path, path)
            }),
        };
        changed.and_then(|()| path.parent().map_or(Ok(()), sync_dir)).map_err(failed_to("update", path))
    }
}

fn read_entries(mut file: File, dir: &Path) -> std::io::Result<Vec<Entry>> {
    // Anyone can create a file in a directory such as /var/tmp.
    // SAFETY: `geteuid` has no preconditions.
    if ![unsafe { libc::geteuid() }, dir.metadata()?.uid()].contains(&file.metadata()?.uid()) {
        return Err(std::io::Error::other("it belongs to another user; run the command as that user"));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let intact = bytes.split_first_chunk().filter(|(sum, rest)| u64::from_le_bytes(**sum) == xxh3_64(rest));
    intact.and_then(|(_, rest)| binary::decode_exact(rest).ok()).ok_or_else(|| {
        std::io::Error::other("it is corrupt; delete it to continue after the server's newest results")
    })
}
