//! Reports of possible data loss, which `SHOW LOSS` lists until an administrator acknowledges them.

use tidemark_engine::data::{NodeId, ShardId};
use tidemark_model::TimeRange;

/// Limit on the shards of all reports of wrong clocks together. Each such report can name every shard.
pub(crate) const WRONG_CLOCK_SHARDS_MAX: usize = 2_500;

/// The unacknowledged reports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Losses {
    /// In order of id. Each lists at least one shard.
    pub reports: Vec<LossReport>,
    /// How many reported shards did not fit, apart from those of wrong clocks. A shard that is reported
    /// again counts again.
    pub unlisted_shards: u64,
    /// The id of the last report. Ids are never reused.
    pub last_id: u64,
}

/// One event that may have lost acknowledged writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LossReport {
    pub id: u64,
    /// The node whose replicas are affected.
    pub node: NodeId,
    pub cause: LossCause,
    /// In nanoseconds since the Unix epoch.
    pub detected_at: i64,
    /// In order of id.
    pub shards: Vec<LostShard>,
}

/// A shard in a report. It has its own copy of the names, because the report outlives a dropped shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostShard {
    pub id: ShardId,
    pub database: String,
    pub retention_policy: String,
    pub time: TimeRange,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossCause {
    LostDataDirectory,
    LostWal,
    CorruptWal,
    RolledBack,
    RemovedNode,
    DroppedHints,
    CorruptFile,
    /// The node was removed with the only replica.
    LostShard,
    /// The node had missed a change of names, and wrote to the policy that used to have the name.
    MisdirectedWrites,
    /// The node accepted writes while it was cut off and its clock differed from the others.
    WrongClock,
}

impl LossCause {
    /// Returns the name that `SHOW LOSS` prints.
    pub fn name(self) -> &'static str {
        match self {
            Self::LostDataDirectory => "lost data directory",
            Self::LostWal => "lost WAL",
            Self::CorruptWal => "corrupt WAL",
            Self::RolledBack => "rolled-back directory",
            Self::RemovedNode => "removed node",
            Self::DroppedHints => "dropped hints",
            Self::CorruptFile => "corrupt file",
            Self::LostShard => "lost shard",
            Self::MisdirectedWrites => "misdirected writes",
            Self::WrongClock => "wrong clock",
        }
    }

    /// Returns which of a shard's points can be affected, as `SHOW LOSS` prints it.
    pub fn impact(self) -> &'static str {
        match self {
            Self::LostShard => "all points are lost",
            Self::CorruptFile => "the file's unreadable points",
            Self::DroppedHints => "only writes at any, which include continuous queries, INTO and collectd",
            Self::MisdirectedWrites => "writes under an outdated name",
            Self::WrongClock => "points that were also written or deleted through another node",
            Self::LostDataDirectory => "writes that only this node had: all, if it had the only replica",
            Self::LostWal | Self::CorruptWal | Self::RolledBack | Self::RemovedNode => {
                "writes that only this node had"
            }
        }
    }
}

impl Losses {
    /// Returns the number of unacknowledged reports. All unlisted shards together count as one.
    pub fn count(&self) -> u64 {
        let visible = self.reports.iter().filter(|report| self.visible_shards(report).next().is_some());
        visible.count() as u64 + u64::from(self.unlisted_shards > 0)
    }

    /// Like [`count`](Self::count), without the reports of wrong clocks, which are only warnings.
    pub fn count_critical(&self) -> u64 {
        let is_warning = |it: &&LossReport| it.cause == LossCause::WrongClock;
        self.count() - self.reports.iter().filter(is_warning).count() as u64
    }

    /// Returns whether reports of wrong clocks may omit shards, which `unlisted_shards` does not count.
    pub fn may_omit_wrong_clocks(&self) -> bool {
        self.listed_shards(|cause| cause == LossCause::WrongClock) >= WRONG_CLOCK_SHARDS_MAX
    }

    /// Returns the number of shards in the reports with a selected cause.
    pub(crate) fn listed_shards(&self, is_selected: impl Fn(LossCause) -> bool) -> usize {
        self.reports.iter().filter(|report| is_selected(report.cause)).map(|report| report.shards.len()).sum()
    }

    /// Returns the reports that `node` has lost `shard` with its data directory. While there is one, the
    /// node's new copy must not be canceled, because its WAL may have the only copy of some writes.
    pub fn of_data_directory(&self, node: NodeId, shard: ShardId) -> impl Iterator<Item = &LossReport> {
        // A full list omits some of the node's shards.
        let is_full = self.unlisted_shards > 0;
        self.reports.iter().filter(move |report| {
            (report.node, report.cause) == (node, LossCause::LostDataDirectory)
                && (is_full || report.shards.binary_search_by_key(&shard, |lost| lost.id).is_ok())
        })
    }

    /// Returns the shards to show for `report`. A forced removal reports the node's only replicas as lost,
    /// and again among all of its shards. The second mention is hidden while the first exists.
    pub fn visible_shards<'a>(&'a self, report: &'a LossReport) -> impl Iterator<Item = &'a LostShard> {
        let others = if report.cause == LossCause::RemovedNode { &self.reports[..] } else { &[] };
        let lost = others.iter().find(|it| (it.node, it.cause) == (report.node, LossCause::LostShard));
        report.shards.iter().filter(move |shard| {
            lost.is_none_or(|lost| lost.shards.binary_search_by_key(&shard.id, |it| it.id).is_err())
        })
    }
}
