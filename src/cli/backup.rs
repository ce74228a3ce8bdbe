//! The flags of `tidemarkd backup` and `tidemarkd restore`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::server::{Login, Selection, path};

#[derive(Debug, PartialEq, Args)]
pub struct BackupArgs {
    /// A directory or `s3://BUCKET/PREFIX`. It must be new, empty, or hold earlier backups.
    #[arg(value_name = "REPOSITORY", value_parser = path)]
    pub dir: PathBuf,
    /// HTTP address of the server. Any node of a cluster provides a backup of the whole cluster. To fail
    /// over, list several nodes, separated by commas. Default: `127.0.0.1:8086`.
    #[arg(long, value_name = "HOST:PORT", default_value = "")]
    pub host: String,
    #[command(flatten)]
    pub login: Login,
    #[command(flatten)]
    pub selection: Selection,
    /// Include only shard groups that cover this RFC 3339 time or a later one.
    #[arg(long, value_name = "TIME", default_value = "")]
    pub start: String,
    /// Include only shard groups that begin before this RFC 3339 time.
    #[arg(long, value_name = "TIME", default_value = "")]
    pub end: String,
    /// InfluxDB's older name for `-start`.
    #[arg(long, value_name = "TIME", default_value = "")]
    pub since: String,
    /// Include only the shard group that has this shard, as listed by `SHOW SHARDS`.
    #[arg(long, value_name = "ID")]
    pub shard: Option<u64>,
    /// Skip an unavailable shard without waiting for it. The exit code is still 1.
    #[arg(long)]
    pub skip_errors: bool,
    /// Read all files in the repository again instead of a sample, and repair those that the server still
    /// has.
    #[arg(long)]
    pub verify: bool,
    /// Write the format that `influxd restore -portable` reads, instead of a repository. Each run adds a full
    /// backup to the directory and keeps the files that are already there.
    #[arg(long)]
    pub portable: bool,
    /// Limit the download to this many bytes per second, for example `50m`.
    #[arg(long, value_name = "SIZE", default_value = "")]
    pub rate: String,
    /// Start a new repository although the disk that held earlier ones at this path is not mounted.
    #[arg(long)]
    pub init: bool,
}

#[derive(Debug, PartialEq, Args)]
pub struct ListArgs {
    /// A directory or `s3://BUCKET/PREFIX`.
    #[arg(value_name = "REPOSITORY", value_parser = path)]
    pub dir: PathBuf,
    /// Print JSON instead of a table.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, PartialEq, Args)]
pub struct VerifyArgs {
    /// A directory or `s3://BUCKET/PREFIX`.
    #[arg(value_name = "REPOSITORY", value_parser = path)]
    pub dir: PathBuf,
    /// Verify only this snapshot.
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
}

#[derive(Debug, PartialEq, Args)]
pub struct PruneArgs {
    /// A directory or `s3://BUCKET/PREFIX`.
    #[arg(value_name = "REPOSITORY", value_parser = path)]
    pub dir: PathBuf,
    /// Keep this many of the newest snapshots.
    #[arg(long, value_name = "N")]
    pub keep_last: Option<usize>,
    /// Keep every snapshot from this long before the newest one, in hours, days or weeks: `36h`, `2d`, `1w`.
    #[arg(long, value_name = "DURATION")]
    pub keep_within: Option<String>,
    /// Keep the newest snapshot of each of the last `N` days that have one.
    #[arg(long, value_name = "N")]
    pub keep_daily: Option<usize>,
    /// The same for weeks, which begin on Monday.
    #[arg(long, value_name = "N")]
    pub keep_weekly: Option<usize>,
    /// The same for months.
    #[arg(long, value_name = "N")]
    pub keep_monthly: Option<usize>,
    /// Apply the `-keep` flags only to the snapshots of the server or cluster at this HTTP address. To fail
    /// over, list several nodes, separated by commas. Default: prune the snapshots of all clusters.
    #[arg(long, value_name = "HOST:PORT")]
    pub host: Option<String>,
    #[command(flatten)]
    pub login: Login,
    /// Remove only this snapshot, even if it is corrupt or the last one.
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    /// Also delete the files that no snapshot lists. They may be the only copy if a snapshot was lost.
    #[arg(long)]
    pub delete_unlisted: bool,
    /// Print what would be removed, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, PartialEq, Args)]
pub struct RestoreArgs {
    /// A repository, or a directory of backups in one of InfluxDB's formats.
    #[arg(value_name = "REPOSITORY", value_parser = path)]
    pub dir: PathBuf,
    /// Configuration file of the stopped server to restore into. The default is the same as for `run`.
    #[arg(long, value_name = "FILE", value_parser = path)]
    pub config: Option<PathBuf>,
    /// Restore into the running server, or any node of a cluster, at this HTTP address instead. To fail over,
    /// list several nodes, separated by commas.
    #[arg(long, value_name = "HOST:PORT", default_value = "")]
    pub host: String,
    #[command(flatten)]
    pub login: Login,
    #[command(flatten)]
    pub choice: SnapshotChoice,
    #[command(flatten)]
    pub selection: Selection,
    /// Include only this measurement.
    #[arg(long, value_name = "NAME")]
    pub measurement: Option<String>,
    /// Include only points at or after this RFC 3339 time.
    #[arg(long, value_name = "TIME")]
    pub start: Option<String>,
    /// Include only points before this RFC 3339 time.
    #[arg(long, value_name = "TIME")]
    pub end: Option<String>,
    /// Include only the shard group that had this shard when it was backed up.
    #[arg(long, value_name = "ID")]
    pub shard: Option<u64>,
    /// Restore the database under this name. Requires `-database` if the backup has several.
    #[arg(long, value_name = "NAME")]
    pub newdb: Option<String>,
    /// Restore the retention policy under this name. Requires `-retention`.
    #[arg(long, value_name = "NAME")]
    pub newrp: Option<String>,
    /// If a point exists in both places, take the backup's value. Points that only the server has are kept.
    #[arg(long)]
    pub replace: bool,
    /// `create` or `skip` the subscriptions. Without this flag, they are created only in the cluster that was
    /// backed up. Elsewhere they are printed, and the exit code is 1.
    #[arg(long, value_name = "CHOICE")]
    pub subscriptions: Option<SubscriptionChoice>,
    /// Skip the shard groups that their retention policy would delete at once, instead of failing.
    #[arg(long)]
    pub skip_expired: bool,
    /// For backups in InfluxDB's formats: leave out absent archives instead of failing.
    #[arg(long)]
    pub ignore_missing: bool,
    /// Print the plan, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Directory for temporary files. It needs space for about twice the largest shard group. With
    /// `-fill-gaps`, allow three times, or four from S3. Default: `TMPDIR` or `/var/tmp` with `-host`, and
    /// otherwise the data directory.
    #[arg(long, value_name = "DIRECTORY", value_parser = path)]
    pub work: Option<PathBuf>,
    /// As in InfluxDB: without `-config` or `-host`, restore into the server at `127.0.0.1:8086`. The format
    /// of the backup is detected.
    #[arg(long)]
    pub portable: bool,
    /// The same as `-portable`.
    #[arg(long)]
    pub online: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SubscriptionChoice {
    Create,
    Skip,
}

/// Which snapshots of a repository a command reads.
#[derive(Debug, Default, PartialEq, Args)]
pub struct SnapshotChoice {
    /// Read this snapshot, as listed by `tidemarkd backup list`.
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    /// Ignore the backups that were made after this RFC 3339 time.
    #[arg(long, value_name = "TIME")]
    pub time: Option<String>,
    /// Read only the snapshots of this cluster, as listed by `tidemarkd backup list`.
    #[arg(long, value_name = "ID")]
    pub cluster: Option<u64>,
    /// If the snapshot lacks a shard or a part of one, add the newest older snapshot that has all of it.
    /// Points that were deleted in between come back.
    #[arg(long)]
    pub fill_gaps: bool,
}
