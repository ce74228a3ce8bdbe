//! `tidemarkd restore`: restores a backup into a stopped or running server. If the target shard group has the
//! same time range and shard count, files are uploaded unchanged. Otherwise the rows are repartitioned.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_cli::server::{RestoreArgs, config_file};
use tidemark_cli::{errln, outln};
use tidemark_config::EffectiveConfig;
use tidemark_engine::compact::offline::compact_to_single_file;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::model::{Column, TimeRange, series_key};
use tidemark_engine::tsm::{BlockCache, BlockRows, ColumnSelection, FieldId, TsmReader};
use tidemark_meta::{
    ClusterMeta, Command, DatabaseInfo, RetentionPolicyInfo, RetentionPolicySpec, ShardGroupInfo,
};

use crate::common::admin_client::AdminClient;
use crate::common::backup_dir::{MANIFEST, check_complete, read_metadata, shard_dir};
use crate::common::login::connect;
use crate::common::offline_server::OfflineServer;
use crate::common::shard_groups::{RequiredRange, ensure_shard_groups};
use crate::common::shard_writer::ShardWriters;
use crate::common::subscriptions::remove_loops;
use crate::common::work_dir::WorkDir;
use crate::tsm1::wal::select_values;
use crate::{Result, failed_to};

/// The database and retention policy to restore (empty for all), and their new names (empty to keep them).
struct NameMapping {
    database: String,
    new_database: String,
    policy: String,
    new_policy: String,
}

impl NameMapping {
    fn from_args(args: &RestoreArgs) -> Result<Self> {
        let names = Self {
            database: args.selection.database().to_owned(),
            new_database: args.newdb.clone(),
            policy: args.selection.retention_policy().to_owned(),
            new_policy: args.newrp.clone(),
        };
        let is_missing_source = |new: &str, old: &str| !new.is_empty() && old.is_empty();
        if is_missing_source(&names.new_database, &names.database)
            || is_missing_source(&names.new_policy, &names.policy)
        {
            return Err("-newdb requires -database, and -newrp requires -retention".to_owned());
        }
        Ok(names)
    }

    fn target_database_name<'a>(&'a self, database: &'a DatabaseInfo) -> &'a str {
        if self.new_database.is_empty() { &database.name } else { &self.new_database }
    }

    fn target_policy_name<'a>(&'a self, policy: &'a RetentionPolicyInfo) -> &'a str {
        if self.new_policy.is_empty() { &policy.name } else { &self.new_policy }
    }

    /// Returns whether all databases are restored, under their original names.
    fn is_full_restore(&self) -> bool {
        self.database.is_empty()
    }
}

/// Runs the restore and returns whether the backup was complete.
pub fn restore(args: &RestoreArgs) -> Result<bool> {
    if crate::import::is_influxdb_backup(&args.dir) {
        return crate::import::restore_influxdb_backup(args, &args.host);
    }
    let dir = &args.dir;
    let names = NameMapping::from_args(args)?;
    let mut source = read_metadata(dir)?;
    source.databases.retain(|database| names.is_full_restore() || database.name == names.database);
    if source.databases.is_empty() {
        return Err(format!("the backup has no database {:?}", names.database));
    }
    for database in source.databases.iter_mut().filter(|_| !names.policy.is_empty()) {
        Arc::make_mut(database).retention_policies.retain(|policy| policy.name == names.policy);
    }
    if source.databases.iter().all(|database| database.retention_policies.is_empty()) {
        return Err(format!("the backup has no retention policy {:?}", names.policy));
    }
    let is_complete = check_complete(dir, &source);
    let config_path = config_file(args.config.as_ref());
    let (server, connection, work) = match args.host.is_empty() {
        false => (None, connect(&args.host, &args.login)?, WorkDir::open(Path::new("tidemark-restore"))?),
        true => {
            let config = EffectiveConfig::load(config_path.as_deref(), |name| std::env::var(name).ok());
            let config =
                config.and_then(|effective| effective.config()).map_err(|error| error.to_string())?;
            let work = WorkDir::open(&config.data.dir.join("restore"))?;
            let (server, connection) = OfflineServer::start(config_path.as_deref(), &config, work.path())?;
            (Some(server), connection, work)
        }
    };
    let restore = Restore { source: &source, dir, names, target: AdminClient { connection }, work: &work };
    restore.create_schema()?;
    restore.restore_data()?;
    restore.restore_queries_and_subscriptions()?;
    if let Some(server) = server {
        server.stop()?;
    }
    work.remove()?;
    Ok(is_complete)
}

struct Restore<'a> {
    /// The backup's metadata, reduced to the selected database and retention policy.
    source: &'a ClusterMeta,
    /// The backup directory.
    dir: &'a Path,
    names: NameMapping,
    target: AdminClient,
    work: &'a WorkDir,
}

impl Restore<'_> {
    fn policies(&self) -> impl Iterator<Item = (&DatabaseInfo, &RetentionPolicyInfo)> {
        self.source.databases.iter().flat_map(|database| {
            database.retention_policies.iter().map(move |policy| (&**database, &**policy))
        })
    }

    /// Creates the databases, retention policies and users that do not exist yet.
    fn create_schema(&self) -> Result<()> {
        let target_meta = self.target.metadata()?;
        for database in &self.source.databases {
            let name = self.names.target_database_name(database).to_owned();
            if target_meta.database(&name).is_none() {
                self.target.propose(&Command::CreateDatabase { name, spec: None, autocreate: false })?;
            }
        }
        for (database, policy) in self.policies() {
            let (database_name, name) =
                (self.names.target_database_name(database), self.names.target_policy_name(policy));
            let existing = target_meta.database(database_name);
            if existing.is_some_and(|info| info.retention_policy(name).is_some()) {
                continue;
            }
            let spec = RetentionPolicySpec {
                name: name.to_owned(),
                duration: Some(policy.duration),
                replica_n: None,
                shard_group_duration: Some(policy.shard_group_duration),
            };
            let make_default = existing.is_none() && database.default_retention_policy == policy.name;
            let database = database_name.to_owned();
            self.target.propose(&Command::CreateRetentionPolicy { database, spec, make_default })?;
        }
        for user in self.source.users.iter().filter(|_| self.names.is_full_restore()) {
            if target_meta.user(&user.name).is_some() {
                continue;
            }
            let (name, hash) = (user.name.clone(), user.hash.clone());
            self.target.propose(&Command::CreateUser { name, hash, admin: user.admin })?;
            for (database, privilege) in &user.privileges {
                let (user, database, privilege) = (user.name.clone(), database.clone(), *privilege);
                self.target.propose(&Command::SetPrivilege { user, database, privilege })?;
            }
        }
        Ok(())
    }

    fn restore_data(&self) -> Result<()> {
        let required_ranges = |(database, policy): (&DatabaseInfo, &RetentionPolicyInfo)| {
            let (database, policy_name) =
                (self.names.target_database_name(database), self.names.target_policy_name(policy));
            policy
                .live_groups()
                .map(|group| RequiredRange {
                    database: database.to_owned(),
                    policy: policy_name.to_owned(),
                    time: group.range(),
                })
                .collect::<Vec<_>>()
        };
        let ranges: Vec<RequiredRange> = self.policies().flat_map(required_ranges).collect();
        let target_meta = ensure_shard_groups(&self.target, &ranges)?;
        for (database, policy) in self.policies() {
            let (database_name, policy_name) =
                (self.names.target_database_name(database), self.names.target_policy_name(policy));
            let target_policy = target_meta.retention_policy(database_name, policy_name);
            let target_policy = target_policy
                .ok_or_else(|| format!("retention policy {database_name}.{policy_name} no longer exists"))?;
            for group in policy.live_groups() {
                for target_group in target_policy.groups_in(group.range()) {
                    self.restore_group(group, target_group)?;
                }
                outln!("{database_name}.{policy_name}: restored shard group {}", group.id);
            }
        }
        Ok(())
    }

    /// Uploads the rows of `source_group` that fall within the time range of `target_group`.
    fn restore_group(&self, source_group: &ShardGroupInfo, target_group: &Arc<ShardGroupInfo>) -> Result<()> {
        let disk = BlockingDisk::new(self.dir);
        // With the same time range and hash partitioning, files can be uploaded unchanged.
        let is_same_layout = source_group.range() == target_group.range()
            && source_group.shards.len() == target_group.shards.len();
        for (shard_index, shard) in source_group.shards.iter().enumerate() {
            let shard_path = shard_dir(source_group, shard);
            if !self.dir.join(&shard_path).join(MANIFEST).is_file() {
                // `check_complete` has already reported this shard.
                continue;
            }
            // Use an absolute path so that the merged file is written outside the backup.
            let merged = std::path::absolute(self.work.path().join(format!("whole-{}.tsm", shard.id)));
            let merged =
                merged.map_err(failed_to("resolve", self.work.path()))?.to_string_lossy().into_owned();
            let file = block_on(compact_to_single_file(&disk, &shard_path, &merged))
                .map_err(|error| error.to_string())?;
            let Some(file) = file else { continue };
            let upload_result = match is_same_layout {
                true => self.send(target_group, shard_index, &self.dir.join(&file)),
                false => {
                    self.repartition(&disk, &file, target_group, &format!("{}-{}", shard.id, target_group.id))
                }
            };
            if file == merged {
                fs::remove_file(&merged).map_err(failed_to("delete", Path::new(&merged)))?;
            }
            upload_result?;
        }
        Ok(())
    }

    fn send(&self, target_group: &ShardGroupInfo, shard: usize, path: &Path) -> Result<()> {
        let upload_id = series_key::hash(path.as_os_str().as_encoded_bytes());
        self.target.send(target_group, &target_group.shards[shard], upload_id, path)
    }

    /// Repartitions a file's rows across the shards of `target_group` and uploads them. `name` is the prefix
    /// of the temporary files.
    fn repartition(
        &self,
        disk: &BlockingDisk,
        file: &str,
        target_group: &ShardGroupInfo,
        name: &str,
    ) -> Result<()> {
        let mut writers =
            ShardWriters::new(BlockingDisk::new(self.work.path()), name, target_group.shards.len());
        block_on(repartition_rows(disk, file, target_group.range(), &mut writers))?;
        for output in block_on(writers.finish())? {
            let path = self.work.path().join(&output.name);
            self.send(target_group, output.shard, &path)?;
            fs::remove_file(&path).map_err(failed_to("delete", &path))?;
        }
        Ok(())
    }

    /// Creates continuous queries and subscriptions. Does nothing unless all databases are restored.
    fn restore_queries_and_subscriptions(&self) -> Result<()> {
        if !self.names.is_full_restore() {
            return Ok(());
        }
        let target_meta = self.target.metadata()?;
        for database in &self.source.databases {
            let Some(target_database) = target_meta.database(&database.name) else { continue };
            let is_new =
                |name: &str| !target_database.continuous_queries.iter().any(|query| query.name == name);
            for query in database.continuous_queries.iter().filter(|query| is_new(&query.name)) {
                self.target.execute(&query.query)?;
            }
            // Restore the last run time only for the continuous queries just created. Resetting an existing
            // query to an earlier time would make it overwrite its results for old windows.
            let runs: Vec<_> = self
                .source
                .continuous_query_runs
                .iter()
                .filter(|run| run.database == database.id && is_new(&run.name))
                .map(|run| {
                    // Versions mean nothing in another cluster.
                    let mut run =
                        tidemark_meta::ContinuousQueryRun { database: target_database.id, ..run.clone() };
                    run.recompute.extend(run.replica_ranges.drain(..).map(|(range, _)| range));
                    run
                })
                .collect();
            if !runs.is_empty() {
                self.target.propose(&Command::RecordContinuousQueryRuns { runs })?;
            }
            for policy in &database.retention_policies {
                let target_policy = target_database.retention_policy(&policy.name);
                for subscription in &policy.subscriptions {
                    let exists = target_policy.is_some_and(|info| {
                        info.subscriptions.iter().any(|existing| existing.name == subscription.name)
                    });
                    if exists {
                        continue;
                    }
                    let name =
                        format!("subscription {} of {}.{}", subscription.name, database.name, policy.name);
                    let (destinations, note) =
                        remove_loops(&name, &subscription.destinations, &self.target, &target_meta);
                    if let Some(note) = note {
                        errln!("note: {note}");
                    }
                    if destinations.is_empty() {
                        continue;
                    }
                    self.target.propose(&Command::CreateSubscription {
                        database: database.name.clone(),
                        retention_policy: policy.name.clone(),
                        name: subscription.name.clone(),
                        mode: subscription.mode,
                        destinations,
                    })?;
                }
            }
        }
        Ok(())
    }
}

async fn repartition_rows(
    disk: &BlockingDisk,
    file: &str,
    time: TimeRange,
    writers: &mut ShardWriters,
) -> Result<()> {
    let to_message = |error: tidemark_engine::Error| error.to_string();
    let reader = TsmReader::open(disk, file, BlockCache::new(0)).await.map_err(to_message)?;
    let schema = reader.schema().await.map_err(to_message)?;
    let fields: HashMap<FieldId, (&[u8], _)> = schema
        .fields
        .iter()
        .enumerate()
        .map(|(at, field)| (FieldId(at as u32), (field.name.as_slice(), field.field_type)))
        .collect();
    let (mut cursor, mut series) = (reader.uncached_cursor(), Default::default());
    while cursor.next_into(&mut series).await.map_err(to_message)? {
        let mut is_series_started = false;
        let mut blocks = series.blocks.as_slice();
        while !blocks.is_empty() {
            let run = reader.read_blocks(blocks, ColumnSelection::All).await.map_err(to_message)?;
            blocks = &blocks[run.len()..];
            for rows in run.into_iter().map(|rows| filter_rows_by_time(rows, time)) {
                if rows.times.is_empty() {
                    continue;
                }
                if !std::mem::replace(&mut is_series_started, true) {
                    writers.begin(&series.key, series_key::hash(&series.key)).await?;
                }
                let columns: Vec<_> = rows
                    .columns
                    .iter()
                    .map(|(field, column)| (fields[field].0, fields[field].1, column))
                    .collect();
                writers.write(&rows.times, &columns).await?;
            }
        }
    }
    Ok(())
}

fn filter_rows_by_time(rows: BlockRows, time: TimeRange) -> BlockRows {
    let selected: Vec<usize> = (0..rows.times.len()).filter(|&at| time.contains(rows.times[at])).collect();
    if selected.len() == rows.times.len() {
        return rows;
    }
    let select_rows = |(field, column): (FieldId, Column)| {
        let present = column.present.map(|bits| {
            let mut selected_bits = tidemark_engine::model::Bitmap::default();
            selected.iter().for_each(|&at| selected_bits.push(bits.get(at)));
            selected_bits
        });
        (field, Column { data: select_values(&column.data, &selected), present })
    };
    BlockRows {
        times: selected.iter().map(|&at| rows.times[at]).collect(),
        columns: rows.columns.into_iter().map(select_rows).collect(),
    }
}
