//! Restores one shard group of the target. If a source group has the same time range and number of shards,
//! and all of it is wanted, each shard is uploaded as one file. Otherwise the rows are repartitioned.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_lite::future::block_on;
use tidemark_cli::outln;
use tidemark_engine::compact::offline::{RowReader, compact_to_single_file};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::{NodeId, ShardRef, TimeRange, series_key};
use tidemark_engine::store::{FileIdentity, RestoreRequest};
use tidemark_engine::tsm::{BlockCache, TsmReader};
use tidemark_meta::{ShardGroupInfo, ShardInfo};

use super::field_types::{conflict_error, print_several_types};
use super::select::{Part, Request};
use crate::common::admin_client::{AdminClient, Import, Installed, ShardReplica};
use crate::common::delivery::deliver;
use crate::common::field_types::hides;
use crate::common::shard_writer::ShardWriters;
use crate::common::temp_dir::TempDir;
use crate::repository::Repository;
use crate::repository::checkout::{Checkout, Verification};
use crate::{Result, to_message};

/// The pauses before a shard is sent again to a replica that is corrupt, and that the cluster is repairing.
const REPAIR_WAIT_SECONDS: [u64; 6] = [1, 2, 4, 8, 15, 30];

pub(super) struct GroupRestore<'a> {
    pub repository: &'a Repository,
    pub target: &'a AdminClient,
    /// The ID of the target's cluster.
    pub cluster_id: u64,
    pub request: &'a Request,
    pub replace: bool,
    pub temp_parent: &'a Path,
}

/// The outcome for one shard group of the target.
#[derive(Default)]
pub(super) struct GroupOutcome {
    /// The values that all replicas have accepted.
    pub values: u64,
    /// The shards of the source that could not be read in full.
    pub source_problems: Vec<String>,
    /// The shards of the target that could not be written.
    pub target_problems: Vec<String>,
}

impl GroupOutcome {
    fn add_target_problem(&mut self, shard: &ShardInfo, problem: &str) {
        self.target_problems.push(format!("shard {}: {problem}", shard.id));
    }
}

impl GroupRestore<'_> {
    /// Restores the rows of `parts` that are within the time range of `group`. An error is one that would
    /// affect the other groups too, such as a full disk.
    pub(super) fn run(&self, parts: &[Part<'_>], group: &ShardGroupInfo) -> Result<GroupOutcome> {
        let (work, mut outcome) = (TempDir::new_in(self.temp_parent)?, GroupOutcome::default());
        let (mut files, mut checkouts) = (vec![Vec::new(); group.shards.len()], Vec::new());
        for part in parts {
            let is_same_layout = self.request.measurement.is_none()
                && [part.time, part.group.info.range()] == [group.range(); 2]
                && part.group.info.shards.len() == group.shards.len();
            for (position, source) in part.group.info.shards.iter().enumerate() {
                let checkout = Checkout::new(TempDir::new_in(work.path())?);
                let source = ShardRef { group: part.group.info.id, shard: source.id };
                let converted =
                    self.check_out(&checkout, part, source).and_then(|dir| match is_same_layout {
                        true => merge(&checkout, &dir)
                            .map(|file| Vec::from_iter(file.map(|file| (position, file)))),
                        false => block_on(self.repartition(
                            &checkout,
                            &dir,
                            part.time.intersect(&group.range()),
                            group,
                        )),
                    });
                match converted {
                    Ok(converted) => {
                        converted.into_iter().for_each(|(position, file)| files[position].push(file));
                        outcome.source_problems.extend(part.snapshot.shortfall(source.shard));
                    }
                    Err(problem) => outcome.source_problems.push(problem),
                }
                checkouts.push(checkout);
            }
        }
        let is_whole = self.request.measurement.is_none()
            && self.request.scope.time.intersect(&group.range()) == group.range()
            && outcome.source_problems.is_empty();
        let (mut positions, mut values, group_files) = (Vec::new(), Vec::new(), files.concat());
        for (position, files) in files.iter().enumerate().filter(|(_, files)| !files.is_empty()) {
            match self.register_fields(group, files, &group_files) {
                Ok(count) => {
                    positions.push(position);
                    values.push(count);
                }
                Err(problem) => outcome.add_target_problem(&group.shards[position], &problem),
            }
        }
        let mut install = |position: usize, shard: &ShardInfo, owner, import: &Import| {
            let request = RestoreRequest {
                uploads: Vec::new(),
                import_id: import.id,
                position: import.position.clone(),
                replace: self.replace,
                repair: is_whole,
                backed_up: self.backed_up_files(parts, shard),
            };
            self.send(group, shard, owner, &files[position], &request)
        };
        let results = deliver(self.target, group, &positions, &mut install);
        for ((position, values), result) in positions.into_iter().zip(values).zip(results) {
            match result {
                Ok(()) => outcome.values += values,
                Err(problem) => outcome.add_target_problem(&group.shards[position], &problem),
            }
        }
        Ok(outcome)
    }

    /// Returns the files that `shard` had in the backup, if all of it comes from one snapshot of it.
    fn backed_up_files(&self, parts: &[Part<'_>], shard: &ShardInfo) -> Vec<FileIdentity> {
        let [Part { snapshot, group, time }] = parts else { return Vec::new() };
        let is_same = snapshot.meta.cluster_id == self.cluster_id
            && group.info.shard(shard.id).is_some()
            && *time == group.info.range();
        let stored = snapshot.shard(shard.id).ok().filter(|_| is_same);
        stored.iter().flat_map(|stored| &stored.manifest.files).map(FileIdentity::from).collect()
    }

    fn check_out(&self, checkout: &Checkout, part: &Part<'_>, shard: ShardRef) -> Result<String> {
        checkout.add_shard(
            self.repository,
            (shard, part.snapshot.shard(shard.shard)?),
            Verification::Required,
        )
    }

    /// Writes the requested rows of the shard in `dir` to new files. Returns each with the position of its
    /// shard in `group`.
    async fn repartition(
        &self,
        checkout: &Checkout,
        dir: &str,
        time: TimeRange,
        group: &ShardGroupInfo,
    ) -> Result<Vec<(usize, PathBuf)>> {
        let (disk, measurement) = (BlockingDisk::new(checkout.path()), self.request.measurement.as_ref());
        let reader = RowReader::open(&disk, dir, measurement.map(String::as_bytes), time).await;
        let (mut reader, mut current_key) = (reader.map_err(to_message)?, Vec::new());
        let mut writers = ShardWriters::new(disk.clone(), "part", group.shards.len());
        while let Some((key, rows)) = reader.next().await.map_err(to_message)? {
            if key != current_key {
                writers.begin(key, series_key::hash(key)).await?;
                key.clone_into(&mut current_key);
            }
            let columns = rows.fields.iter().zip(&rows.columns).filter(|(_, column)| column.has_values());
            let columns: Vec<_> =
                columns.map(|(field, column)| (&field.name[..], field.field_type, column)).collect();
            writers.write(&rows.times, &columns).await?;
        }
        Ok(writers
            .finish()
            .await?
            .into_iter()
            .map(|file| (file.shard, checkout.path().join(file.name)))
            .collect())
    }

    /// Registers the fields of a shard's files. Returns their number of values. Fails if they would hide
    /// values of a type that is not in `group_files`, the files for all shards of the group.
    fn register_fields(
        &self,
        group: &ShardGroupInfo,
        files: &[PathBuf],
        group_files: &[PathBuf],
    ) -> Result<u64> {
        let (values, fields) = block_on(summarize(files)).map_err(to_message)?;
        let in_effect = self.target.register_fields(group, &fields)?;
        if fields == in_effect {
            return Ok(values);
        }
        let (_, restored) = block_on(summarize(group_files)).map_err(to_message)?;
        for (field, live) in fields.iter().zip(&in_effect).filter(|(field, live)| field != live) {
            let is_preferred = hides(field.field_type, live.field_type);
            if is_preferred && !restored.contains(live) {
                return Err(conflict_error(field, live.field_type));
            }
            print_several_types(if is_preferred { field } else { live });
        }
        Ok(values)
    }

    /// Adds files to one replica.
    fn send(
        &self,
        group: &ShardGroupInfo,
        shard: &ShardInfo,
        owner: NodeId,
        files: &[PathBuf],
        request: &RestoreRequest,
    ) -> Result<Installed> {
        let (replica, mut failures) = (ShardReplica::new(group, shard, owner), 0);
        loop {
            // Random IDs keep concurrent restores apart.
            let uploads: Vec<u64> = files.iter().map(|path| RandomState::new().hash_one(path)).collect();
            files.iter().zip(&uploads).try_for_each(|(path, id)| self.target.upload(replica, *id, path))?;
            let request = RestoreRequest { uploads, ..request.clone() };
            let error = match self.target.restore(replica, &request) {
                Ok(outcome) => {
                    if outcome.is_repaired {
                        print_repair(shard, owner);
                    }
                    return Ok(outcome.position.into());
                }
                Err(error) => error,
            };
            match (AdminClient::is_corruption(&error), REPAIR_WAIT_SECONDS.get(failures)) {
                (true, Some(seconds)) if shard.owners.len() > 1 => {
                    outln!("note: waiting for the cluster to repair shard {} on node {owner}", shard.id);
                    std::thread::sleep(Duration::from_secs(*seconds));
                }
                (true, _) if !request.repair && shard.owners.len() == 1 => {
                    return Err(format!(
                        "{error}; to repair it, restore its whole shard group, without -measurement"
                    ));
                }
                // The server may have restarted and lost the uploads, or have lost its response.
                (false, _) if failures == 0 => {}
                _ => return Err(format!("node {owner}: {error}")),
            }
            failures += 1;
        }
    }
}

fn print_repair(shard: &ShardInfo, owner: NodeId) {
    outln!(
        "note: shard {} had corrupt files and is readable again. Points that were only in their unreadable \
         parts are lost, and the values that those points overwrote can reappear unless -replace is given; \
         see quarantine/ in the data directory of node {owner}",
        shard.id
    );
}

/// Returns a file with all rows of the shard in `dir`, if it has any.
fn merge(checkout: &Checkout, dir: &str) -> Result<Option<PathBuf>> {
    let merged = block_on(compact_to_single_file(&BlockingDisk::new(checkout.path()), dir, "merged.tsm"));
    Ok(merged.map_err(to_message)?.map(|file| checkout.path().join(file)))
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
