//! The features that a cluster may use only once all its nodes support them, and the level of each.
//!
//! Ask with [`ClusterMeta::supports`](crate::ClusterMeta::supports). The level of a released feature never
//! changes, and everything that one release adds shares one level.

/// The highest feature level that this release supports. Do not gate a feature on it, because an upgrade to
/// the next release would then turn that feature off until the last node has restarted.
pub const FEATURE_LEVEL: u32 = 6;

/// Something that the nodes of an earlier release cannot decode, or would handle differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Zones, decommissioning, rebalancing by size, and repairs on demand.
    Operations,
    /// Remote scans with summaries, candidates, derivations, calendar windows, segments or sketches.
    ExtendedScans,
    /// Renames, write limits, `DROP FIELD`, deletes in one policy, and the tracking of freed field types.
    SchemaChanges,
    /// Leases that let a query skip the nodes without matching series.
    SchemaLeases,
    /// Commands whose names are bound to ids.
    BoundCommands,
    /// The missed windows of restored continuous queries.
    CatchUps,
    /// Deletes that select measurements by a pattern.
    DeletePatterns,
    /// Carries in partial sums of integers.
    ExactSums,
    /// The record of the names that retention policies have lost.
    FormerNames,
    /// The RPC that returns the load of a shard group.
    GroupLoad,
    /// The name of a dropped default policy stays the default, as in InfluxDB.
    KeptDefaultPolicy,
    /// Reports of writes under an outdated name.
    MisdirectedWriteReports,
    /// Continuous queries with general expressions, a maximum age, or a cast in `ORDER BY`.
    NewerQuerySyntax,
    /// A remote scan sizes its buffers from its node's pool, not from the memory limit in the request.
    NodeQueryPool,
    /// The record of where backup repositories were.
    RepositoryPlaces,
    /// The command that revokes a privilege without reading it first.
    RevokeCommand,
    /// The rewinds of continuous queries, and the removals that a standalone node records for them.
    Rewinds,
    /// Metadata snapshots that are sent in pieces.
    SnapshotPieces,
    /// Reports of writes that a node with a wrong clock accepted.
    WrongClockReports,
    /// Batches whose tables are compressed.
    CompressedBatches,
    /// Schema queries for one page of a listing.
    ListingPages,
    /// Regexes with a list of alternatives that is too long for an automaton.
    LongRegexLists,
    /// Continuous queries with `time_weighted_sum`, or with the tolerance or condition of a counter.
    MeterFunctions,
    /// `CREATE SUBSCRIPTION … DURABLE`, and the RPCs that report its backlogs.
    DurableSubscriptions,
    /// TSM files of format 3.
    ExtendedFiles,
    /// The RPC that carries many scans or schema queries.
    ReadBatches,
    /// The RPC with which a replica that lacks memory has a coordinator disconnect its stalled clients.
    ShortageReports,
    /// A delete that frees field types is also pending on the nodes that store no data.
    WitnessTypeResets,
    /// Reports of wrong clocks have their own limit, and the shards beyond it are no loss.
    WrongClockQuota,
    /// `CREATE TOKEN`.
    Tokens,
    /// `GRANT APPEND`.
    AppendGrants,
    /// `ALTER DATABASE … SERIES LIMIT`.
    SeriesLimits,
    /// The RPC that returns a node's counters by user.
    UserUsage,
    /// Retention policies that remember the ID and names of a bucket.
    Buckets,
    /// The record of the last removal of a node that may still hold a lease.
    ForcedRemovals,
    /// The command that skips the ids that restored metadata has forgotten, and the fingerprints of groups.
    SkippedIds,
    /// The field that holds Prometheus samples that are not finite.
    NonFiniteSamples,
    /// Scans that group series by their Prometheus labels.
    LabelSetScans,
}

impl Feature {
    /// Returns the lowest feature level that has this feature.
    pub const fn level(self) -> u32 {
        match self {
            // Release 0.1.1 has level 0. `cluster recover` raises that to 2, so released logs have commands
            // that ran at this level, and it cannot be merged into the next.
            Self::Operations => 2,
            // Release 0.1.2.
            Self::ExtendedScans | Self::SchemaChanges | Self::SchemaLeases => 4,
            // Release 0.2.0.
            Self::BoundCommands
            | Self::CatchUps
            | Self::DeletePatterns
            | Self::ExactSums
            | Self::FormerNames
            | Self::GroupLoad
            | Self::KeptDefaultPolicy
            | Self::MisdirectedWriteReports
            | Self::NewerQuerySyntax
            | Self::NodeQueryPool
            | Self::RepositoryPlaces
            | Self::RevokeCommand
            | Self::Rewinds
            | Self::SnapshotPieces
            | Self::WrongClockReports => 5,
            // Release 0.3.0.
            Self::CompressedBatches
            | Self::ListingPages
            | Self::LongRegexLists
            | Self::MeterFunctions
            | Self::DurableSubscriptions
            | Self::ExtendedFiles
            | Self::ReadBatches
            | Self::ShortageReports
            | Self::WitnessTypeResets
            | Self::WrongClockQuota
            | Self::Tokens
            | Self::AppendGrants
            | Self::SeriesLimits
            | Self::UserUsage
            | Self::Buckets
            | Self::ForcedRemovals
            | Self::SkippedIds
            | Self::NonFiniteSamples
            | Self::LabelSetScans => 6,
        }
    }
}
