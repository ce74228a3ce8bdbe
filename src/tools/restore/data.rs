//! Restores one shard group of the target. If a source group has the same time range and number of shards,
//! and all of it is wanted, each shard is uploaded as one file. Otherwise the rows are repartitioned.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_lite::future::block_on;
use tidemark_cli::outln;
use tidemark_engine::codec::Format;
use tidemark_engine::compact::offline::{RowReader, compact_to_single_file};
use tidemark_engine::data::{Column, NodeId, Rows};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::store::{FileIdentity, RestoreRequest};
use tidemark_engine::tsm::{BlockCache, TsmReader};
use tidemark_meta::admin::node_name;
use tidemark_meta::{ClusterMeta, Feature, MetaError, ShardGroupInfo, ShardInfo};
use tidemark_model::{FieldType, MARKER_FIELD, TimeRange, series_key};

use super::field_types::{add_listed, conflict_error};
use super::tasks::Task;
use crate::common::admin_client::{AdminClient, Import, Installed, ShardReplica};
use crate::common::delivery::deliver;
use crate::common::field_types::{Types, hides, several_types};
use crate::common::shard_writer::ShardWriters;
use crate::common::temp_dir::TempDir;
use crate::repository::checkout::{Checkout, Verification};
use crate::repository::legacy::shard_dir;
use crate::select::{Part, Selected, shard_refs};
use crate::{Error, ErrorKind, Result, engine_error};

/// The pauses before a shard is sent again to a replica that is corrupt, and that the cluster is repairing.
const REPAIR_WAIT_SECONDS: [u64; 6] = [1, 2, 4, 8, 15, 30];

pub(super) struct GroupRestore<'a> {
    pub selected: &'a Selected,
    pub target: &'a AdminClient,
    /// The target's metadata when the restore began, for its cluster ID and the names of its nodes.
    pub meta: ClusterMeta,
    pub replace: bool,
    pub temp_parent: &'a Path,
}

/// The outcome for one shard group of the target.
#[derive(Default)]
pub(super) struct GroupOutcome {
    /// The values that all replicas have accepted.
    pub values: u64,
    /// Whether the source had everything, and nothing was left out.
    pub is_exact: bool,
    /// What the source lacks or what was left out, unless the plan has said so.
    pub source_problems: Vec<String>,
    /// The shards of the target that could not be written.
    pub target_problems: Vec<String>,
}

/// The files for the shards of a target group.
#[derive(Default)]
struct Converted {
    /// By the shard's position in the group.
    shards: Vec<ShardFiles>,
    problems: Vec<String>,
    is_exact: bool,
    /// Whether it has a complete copy of each source shard, and may therefore repair the target's.
    is_whole: bool,
    /// Whether the source lists markers, which the target does not support.
    lacks_markers: bool,
    /// They hold the files.
    checkouts: Vec<Checkout>,
}

#[derive(Default, Clone)]
struct ShardFiles {
    paths: Vec<PathBuf>,
    /// Whether they may have values that had been overwritten at the time of the snapshot.
    may_be_outdated: bool,
    /// The files of this same shard whose points they have.
    backed_up: Vec<FileIdentity>,
}

impl GroupRestore<'_> {
    /// Restores the rows of `task` that are within the time range of `group`. An error is one that would
    /// affect the other groups too, such as a full disk.
    pub(super) fn run(&self, task: &Task<'_>, group: &ShardGroupInfo) -> Result<GroupOutcome> {
        let (mut outcome, mut excluded) = (GroupOutcome::default(), task.excluded.clone());
        let converted = loop {
            let converted = self.convert(&task.parts, group, &excluded)?;
            match self.register_fields(group, &converted) {
                Ok(conflicts) if conflicts.is_empty() => break converted,
                Ok(conflicts) => {
                    outcome
                        .source_problems
                        .extend(conflicts.iter().map(|(it, live)| conflict_error(it, *live)));
                    excluded.extend(conflicts.into_iter().map(|(field, _)| field));
                }
                Err(problem) => {
                    return Ok(GroupOutcome { target_problems: vec![problem.to_string()], ..outcome });
                }
            }
        };
        if converted.lacks_markers {
            outln!("note: {}: {}", task.target.describe(), markers_left_out());
        }
        let positions =
            Vec::from_iter((0..group.shards.len()).filter(|at| !converted.shards[*at].paths.is_empty()));
        let mut install = |position: usize, shard: &ShardInfo, owner, import: &Import| {
            let files = &converted.shards[position];
            let request = RestoreRequest {
                uploads: Vec::new(),
                import_id: import.id,
                position: import.position.clone(),
                replace: self.replace && !files.may_be_outdated,
                repair: converted.is_whole,
                backed_up: files.backed_up.clone(),
            };
            send(self.target, &self.meta, group, shard, owner, &files.paths, &request)
        };
        for (position, result) in positions.iter().zip(deliver(self.target, group, &positions, &mut install))
        {
            match result {
                Ok(()) => {
                    outcome.values +=
                        block_on(summarize(&converted.shards[*position].paths)).map_err(engine_error)?.0
                }
                Err(problem) => {
                    outcome.target_problems.push(format!("shard {}: {problem}", group.shards[*position].id))
                }
            }
        }
        outcome.source_problems.extend(converted.problems);
        let text = "an incomplete shard adds points, replaces none, and may bring overwritten values back; \
                    correct them with -replace from a complete copy";
        let is_partial = converted.shards.iter().any(|it| it.may_be_outdated);
        outcome.source_problems.extend(is_partial.then(|| text.to_owned()));
        Ok(GroupOutcome { is_exact: converted.is_exact, ..outcome })
    }

    fn convert(
        &self,
        parts: &[Part<'_>],
        group: &ShardGroupInfo,
        excluded: &[FieldDefinition],
    ) -> Result<Converted> {
        let request = &self.selected.request;
        let has_all_fields = request.measurement.is_none() && excluded.is_empty();
        let mut converted = Converted {
            shards: vec![ShardFiles::default(); group.shards.len()],
            is_exact: true,
            is_whole: has_all_fields && request.scope.time.intersect(&group.range()) == group.range(),
            ..Converted::default()
        };
        for part in parts {
            let is_same_layout = has_all_fields
                && [part.time, part.group.info.range()] == [group.range(); 2]
                && part.group.info.shards.len() == group.shards.len();
            for (position, source) in shard_refs(part.group.info).enumerate() {
                let checkout = Checkout::new(TempDir::new_in(self.temp_parent)?);
                let read =
                    self.selected.read_shard(&checkout, (part.snapshot, source), Verification::Required);
                let mut lacks_markers = false;
                let result = read.and_then(|read| {
                    let (dir, time) = (shard_dir(source), part.time.intersect(&group.range()));
                    lacks_markers = read.files.is_some()
                        && !self.meta.supports(Feature::NonFiniteSamples)
                        && lists_markers(&checkout, &dir)?;
                    let files = match read.files {
                        None => Vec::new(),
                        _ if is_same_layout && !lacks_markers => Vec::from_iter(
                            merge(&checkout, &dir, self.meta.file_format())?.map(|file| (position, file)),
                        ),
                        _ => block_on(self.repartition(&checkout, &dir, time, group, excluded))?,
                    };
                    Ok((read, files))
                });
                let (read, files) = result.unwrap_or_else(|problem: Error| {
                    converted.problems.push(problem.to_string());
                    Default::default()
                });
                for (position, path) in files {
                    converted.shards[position].paths.push(path);
                    converted.shards[position].may_be_outdated |= !read.is_exact;
                }
                let is_same_shard = self.selected.cluster_id() == self.meta.cluster_id
                    && group.shards.get(position).is_some_and(|it| it.id == source.shard);
                if is_same_shard && is_same_layout && !lacks_markers && parts.len() == 1 {
                    converted.shards[position].backed_up =
                        read.files.iter().flatten().map(FileIdentity::from).collect();
                }
                converted.is_exact &= read.is_exact;
                converted.is_whole &= read.is_whole && !lacks_markers;
                converted.lacks_markers |= lacks_markers;
                converted.problems.extend(read.problems);
                converted.checkouts.push(checkout);
            }
        }
        Ok(converted)
    }

    /// Writes the requested rows of the shard in `dir` to new files. Returns each with the position of its
    /// shard in `group`.
    async fn repartition(
        &self,
        checkout: &Checkout,
        dir: &str,
        time: TimeRange,
        group: &ShardGroupInfo,
        excluded: &[FieldDefinition],
    ) -> Result<Vec<(usize, PathBuf)>> {
        let (disk, measurement) =
            (BlockingDisk::new(checkout.path()), self.selected.request.measurement.as_ref());
        let reader = RowReader::open(&disk, dir, measurement.map(String::as_bytes), time).await;
        let (mut reader, mut current_key) = (reader.map_err(engine_error)?, Vec::new());
        let mut writers =
            ShardWriters::new(disk.clone(), "part", group.shards.len(), self.meta.file_format());
        // Earlier releases would list them as a field.
        let markers =
            (!self.meta.supports(Feature::NonFiniteSamples)).then_some((MARKER_FIELD, FieldType::Integer));
        while let Some((key, mut rows)) = reader.next().await.map_err(engine_error)? {
            let measurement = series_key::measurement(key);
            let excluded = excluded.iter().filter(|it| it.measurement == *measurement);
            remove_fields(&mut rows, excluded.map(|it| (&it.field[..], it.field_type)).chain(markers));
            if rows.is_empty() {
                continue;
            }
            if key != current_key {
                writers.begin(key, series_key::hash(key)).await?;
                key.clone_into(&mut current_key);
            }
            let columns = rows.fields.iter().zip(&rows.columns).filter(|(_, column)| column.has_values());
            let columns: Vec<_> =
                columns.map(|(field, column)| (&field.name[..], field.field_type, column)).collect();
            writers.write(&rows.times, &columns).await?;
        }
        let files = writers.finish().await?.into_iter();
        Ok(files.map(|file| (file.shard, checkout.path().join(file.name))).collect())
    }

    /// Registers the fields of a group. Returns those that would hide values of a type that the files lack,
    /// each with that type.
    fn register_fields(
        &self,
        group: &ShardGroupInfo,
        converted: &Converted,
    ) -> Result<Vec<(FieldDefinition, FieldType)>> {
        let paths = Vec::from_iter(converted.shards.iter().flat_map(|it| &it.paths).cloned());
        let (fields, mut conflicts) = (block_on(summarize(&paths)).map_err(engine_error)?.1, Vec::new());
        let in_effect = self.target.register_fields(group, &fields)?;
        for (field, live) in fields.iter().zip(&in_effect).filter(|(field, live)| field != live) {
            match hides(field.field_type, live.field_type) {
                true if !fields.contains(live) => conflicts.push((field.clone(), live.field_type)),
                is_preferred => outln!("note: {}", several_types(if is_preferred { field } else { live })),
            }
        }
        Ok(conflicts)
    }
}

/// Adds files to one replica.
fn send(
    target: &AdminClient,
    meta: &ClusterMeta,
    group: &ShardGroupInfo,
    shard: &ShardInfo,
    owner: NodeId,
    files: &[PathBuf],
    request: &RestoreRequest,
) -> Result<Installed> {
    let (replica, mut failures) = (ShardReplica::new(group, shard, owner), 0);
    let owner = node_name(meta, owner);
    loop {
        // Random IDs keep concurrent restores apart.
        let uploads: Vec<u64> = files.iter().map(|path| RandomState::new().hash_one(path)).collect();
        files.iter().zip(&uploads).try_for_each(|(path, id)| target.upload(replica, *id, path))?;
        let request = RestoreRequest { uploads, ..request.clone() };
        let error = match target.restore(replica, &request) {
            Ok(outcome) => {
                if outcome.is_repaired {
                    print_repair(shard, &owner);
                }
                return Ok(outcome.position);
            }
            Err(error) => error,
        };
        match (error.kind() == ErrorKind::Corrupt, REPAIR_WAIT_SECONDS.get(failures)) {
            (true, Some(seconds)) if shard.owners.len() > 1 => {
                outln!("note: waiting for the cluster to repair shard {} on node {owner}", shard.id);
                std::thread::sleep(Duration::from_secs(*seconds));
            }
            (true, _) if !request.repair && shard.owners.len() == 1 => {
                return Err(error.advice("to repair it, restore its whole shard group, without -measurement"));
            }
            // The server may have restarted and lost the uploads, or have lost its response.
            (false, _) if failures == 0 => {}
            _ => return Err(error.context(format!("node {owner}"))),
        }
        failures += 1;
    }
}

fn print_repair(shard: &ShardInfo, owner: &str) {
    outln!(
        "note: shard {} had corrupt files and is readable again. Points that were only in their unreadable \
         parts are lost, and the values that those points overwrote can reappear unless -replace is given; \
         see quarantine/ in the data directory of node {owner}",
        shard.id
    );
}

pub(super) fn markers_left_out() -> String {
    format!("any Prometheus samples that are not finite are not restored: {}", MetaError::UpgradeIncomplete)
}

/// Returns whether a file of the shard in `dir` lists the marker field.
fn lists_markers(checkout: &Checkout, dir: &str) -> Result<bool> {
    let mut types = Types::new();
    block_on(add_listed(&BlockingDisk::new(checkout.path()), dir, &mut types)).map_err(engine_error)?;
    Ok(types.keys().any(|(_, field)| field == MARKER_FIELD))
}

/// Removes the columns of `fields`, and the rows that have no other value.
fn remove_fields<'a>(rows: &mut Rows, fields: impl Iterator<Item = (&'a [u8], FieldType)>) {
    for (field, field_type) in fields {
        if let Some(at) = rows.fields.iter().position(|it| it.name == field && it.field_type == field_type) {
            rows.columns[at] = Column::absent(field_type, rows.len());
            rows.drop_absent();
        }
    }
}

/// Returns a file with all rows of the shard in `dir`, if it has any, in `format` or an older one.
fn merge(checkout: &Checkout, dir: &str, format: Format) -> Result<Option<PathBuf>> {
    let disk = BlockingDisk::new(checkout.path());
    let merged = block_on(compact_to_single_file(&disk, dir, "merged.tsm", format));
    Ok(merged.map_err(engine_error)?.map(|file| checkout.path().join(file)))
}

/// Returns the number of values in the files, and their fields.
async fn summarize(files: &[PathBuf]) -> tidemark_engine::Result<(u64, Vec<FieldDefinition>)> {
    let (disk, mut values, mut fields, mut seen) = (BlockingDisk::new("/"), 0, Vec::new(), BTreeSet::new());
    for path in files {
        let reader = TsmReader::open(&disk, &path.to_string_lossy(), BlockCache::new(0)).await?;
        values += reader.meta().values;
        let definitions = reader.schema().await?.field_definitions();
        let is_new = |it: &FieldDefinition| {
            seen.insert((it.measurement.clone(), it.field.clone(), it.field_type.name()))
        };
        fields.extend(definitions.into_iter().filter(is_new));
    }
    Ok((values, fields))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::fixtures::{ERROR_RESPONSES, failing_server, group};

    #[test]
    fn corrupt_replica_is_recognized_by_header_or_text() {
        for (headers, message, is_corrupt) in ERROR_RESPONSES {
            let target = AdminClient::with_local_clock(failing_server(headers, message));
            let (meta, group, request) = (ClusterMeta::default(), group(), RestoreRequest::default());
            let error = send(&target, &meta, &group, &group.shards[0], NodeId(1), &[], &request).unwrap_err();
            let expected = match is_corrupt {
                true => {
                    format!("{message}; to repair it, restore its whole shard group, without -measurement")
                }
                false => format!("node 1: {message}"),
            };
            assert_eq!((error.kind() == ErrorKind::Corrupt, error.to_string()), (is_corrupt, expected));
        }
    }
}
