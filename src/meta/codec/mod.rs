//! Binary encoding of commands and of the cluster metadata, specified in docs/internals/formats/meta.md.
//!
//! Primitive values use [`tidemark_engine::data::binary`]. The first byte of encoded metadata is its format
//! version. The positional encodings of the metadata's types are frozen; new fields go into [`format_5`].

mod format_2;
mod format_4;
mod format_5;
#[cfg(test)]
mod format_tests;

use hashbrown::HashSet;
use tidemark_engine::data::binary::{self, BinaryCodec, take_byte};
use tidemark_engine::data::{NodeId, Version};
use tidemark_engine::{binary_enum, binary_struct};

use self::format_4::Additions;
use self::format_5::{FORMAT_WITH_TAGS, Fields, TaggedFields};
use super::command::*;
use super::data::*;
use super::feature::FEATURE_LEVEL;
use super::users::{TokenHash, TokenInfo};

pub use tidemark_engine::data::binary::Malformed;

/// The newest format that this release reads. Metadata without tagged fields is written in an older one.
pub const FORMAT: u8 = FORMAT_WITH_TAGS;
/// The last positional format, which servers have written since release 0.1.2.
pub const FORMAT_WITHOUT_TAGS: u8 = 4;
const FORMAT_WITHOUT_ADDITIONS: u8 = 3;
/// The first format that was released. It has no Raft members and no `ShardOwner::slot`, which selects the
/// core that holds a replica.
const FORMAT_WITHOUT_SLOTS: u8 = 2;

pub fn encode_command(command: &Command) -> Vec<u8> {
    binary::encode(command)
}

/// The error for a command that only a later release has.
pub const UNKNOWN_COMMAND: Malformed = Malformed("unknown command");

pub fn decode_command(mut bytes: &[u8]) -> Result<Command, Malformed> {
    let command = Command::take(&mut bytes)?;
    if bytes.is_empty() { Ok(command) } else { Err(Malformed("trailing bytes after a command")) }
}

/// Encodes all of the metadata, for the journal and for other nodes.
pub fn encode_meta(meta: &ClusterMeta) -> Vec<u8> {
    format_5::encode(encode_format_4(meta), &TaggedFields::of(meta, FEATURE_LEVEL))
}

/// Encodes the metadata for a tool that reads formats up to `format` and has the feature level `level`.
/// Leaves out what the tool cannot decode. Every tool reads format 3.
pub fn encode_meta_for(meta: &ClusterMeta, format: u32, level: u32) -> Vec<u8> {
    encode_for::<TaggedFields>(meta, format, level)
}

/// Returns whether [`encode_meta_for`] leaves out a tagged field that a restore uses, such as tokens.
pub fn omits_tagged_fields(meta: &ClusterMeta, format: u32, level: u32) -> bool {
    let level = if format < FORMAT_WITH_TAGS.into() { 0 } else { level };
    let restorable = |level| TaggedFields::of(meta, level).into_restorable();
    level < FEATURE_LEVEL && restorable(level) != restorable(FEATURE_LEVEL)
}

/// Encodes the metadata of a backup, in the oldest format that holds what a restore uses.
pub fn encode_backup_meta(meta: &ClusterMeta) -> Vec<u8> {
    encode_backup::<TaggedFields>(meta, FEATURE_LEVEL)
}

pub fn decode_meta(bytes: &[u8]) -> Result<ClusterMeta, Malformed> {
    decode::<TaggedFields>(bytes).inspect(|meta| meta.users.build_index())
}

fn encode_for<F: Fields>(meta: &ClusterMeta, format: u32, level: u32) -> Vec<u8> {
    let mut meta = meta.clone();
    // The tools of earlier releases cannot decode a pattern.
    meta.pending_deletes.iter_mut().for_each(|delete| delete.target.inline_pattern());
    meta.reduce_to_level(level);
    match u8::try_from(format).unwrap_or(u8::MAX) {
        ..=FORMAT_WITHOUT_ADDITIONS => encode_format_3(&meta),
        FORMAT_WITHOUT_TAGS => encode_format_4(&meta),
        FORMAT_WITH_TAGS.. => format_5::encode(encode_format_4(&meta), &F::of(&meta, level)),
    }
}

/// A backup has the contents of format 3, but needs format 4 for write limits, and 5 for tagged fields.
fn encode_backup<F: Fields>(meta: &ClusterMeta, level: u32) -> Vec<u8> {
    let mut legacy = encode_format_3(meta);
    if let Some(additions) = Additions::of_write_limits(meta) {
        legacy[0] = FORMAT_WITHOUT_TAGS;
        additions.put(&mut legacy);
    }
    format_5::encode(legacy, &F::of(meta, level).into_restorable())
}

fn encode_format_4(meta: &ClusterMeta) -> Vec<u8> {
    let mut out = vec![FORMAT_WITHOUT_TAGS];
    meta.put(&mut out);
    Additions::of(meta).put(&mut out);
    out
}

fn encode_format_3(meta: &ClusterMeta) -> Vec<u8> {
    let (mut meta, mut out) = (meta.clone(), vec![FORMAT_WITHOUT_ADDITIONS]);
    for run in &mut meta.continuous_query_runs {
        run.recompute.extend(run.replica_ranges.drain(..).map(|(range, _)| range));
        run.undo_rewind();
        run.undo_catch_up();
    }
    // This format has no creation times, so a query that has not run gets its starting point as progress.
    let runs = &mut meta.continuous_query_runs;
    let recorded: HashSet<_> = runs.iter().map(|run| (run.database, run.name.clone())).collect();
    for database in &meta.databases {
        let starts = database.continuous_queries.iter().filter_map(|query| {
            Some(ContinuousQueryRun {
                database: database.id,
                name: query.name.clone(),
                last_run: query.created_at?,
                recompute: Vec::new(),
                replica_ranges: Vec::new(),
                error: String::new(),
                rewind: None,
                catch_up: None,
            })
        });
        runs.extend(starts.filter(|run| !recorded.contains(&(run.database, run.name.clone()))));
    }
    meta.put(&mut out);
    out
}

fn decode<F: Fields>(bytes: &[u8]) -> Result<ClusterMeta, Malformed> {
    let Some((&FORMAT_WITH_TAGS, rest)) = bytes.split_first() else { return decode_legacy(bytes) };
    let (legacy, fields) = format_5::decode::<F>(rest)?;
    let mut meta = decode_legacy(&legacy)?;
    fields.add_to(&mut meta)?;
    Ok(meta)
}

fn decode_legacy(bytes: &[u8]) -> Result<ClusterMeta, Malformed> {
    let (format, rest) = bytes.split_first().ok_or(Malformed("empty metadata"))?;
    match *format {
        FORMAT_WITHOUT_TAGS => {
            binary::decode_exact::<(ClusterMeta, Additions)>(rest).map(|(meta, added)| added.add_to(meta))
        }
        FORMAT_WITHOUT_ADDITIONS => binary::decode_exact(rest),
        FORMAT_WITHOUT_SLOTS => format_2::decode(rest),
        _ => Err(Malformed("unknown metadata format")),
    }
}

/// Like `binary_struct`, but leaves out the fields after the semicolon, which are encoded in [`Additions`]
/// or in [`TaggedFields`].
macro_rules! format_3_struct {
    ($type:ty { $($field:ident),*; $($added:ident),* }) => {
        impl BinaryCodec for $type {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
                Ok(Self { $($field: BinaryCodec::take(bytes)?,)* $($added: Default::default()),* })
            }
        }
    };
}

binary_enum!(Privilege { 0 => None, 1 => Read, 2 => Write, 3 => All });
binary_enum!(SubscriptionMode { 0 => All, 1 => Any });
binary_struct!(NodeInfo { id, http_address, tcp_address, is_meta, is_data, cores });
format_3_struct!(DatabaseInfo {
    id,
    name,
    default_retention_policy,
    retention_policies,
    continuous_queries;
    series_limit
});
format_3_struct!(RetentionPolicyInfo {
    id,
    name,
    duration,
    shard_group_duration,
    replica_n,
    shard_groups,
    subscriptions;
    durable_subscriptions,
    write_limits,
    bucket
});
format_3_struct!(ShardGroupInfo {
    id,
    start,
    end,
    deleted_at,
    type_authority,
    shards;
    last_delete,
    fingerprint
});
binary_struct!(ShardInfo { id, epoch, owners });
binary_struct!(ShardOwner { node, slot, state });
binary_enum!(OwnerState { 0 => Joining, 1 => Serving, 2 => Leaving });
format_3_struct!(ContinuousQueryInfo { name, query; created_at });
format_3_struct!(ContinuousQueryRun {
    database,
    name,
    last_run,
    recompute,
    error;
    replica_ranges,
    rewind,
    catch_up
});
binary_struct!(SubscriptionInfo { name, mode, destinations });
format_3_struct!(UserInfo { name, hash, admin, privileges; tokens });
format_3_struct!(Grant { database, privilege; is_append });
binary_struct!(TokenInfo { name, hash, created_at, expires_at });
binary_struct!(PendingDelete { id, version, coordinator, target, remaining, is_acknowledged });
binary_struct!(RetentionPolicySpec { name, duration, replica_n, shard_group_duration });
binary_struct!(RetentionPolicyChange { duration, replica_n, shard_group_duration, make_default });
format_3_struct!(ClusterMeta {
    index,
    cluster_id,
    nodes,
    databases,
    users,
    pending_deletes,
    last_id,
    last_shard_group_id,
    last_shard_id,
    continuous_query_runs,
    members;
    feature_level,
    losses,
    removals,
    last_backup,
    repositories,
    topology,
    recoveries,
    unconfirmed_types,
    last_type_resets,
    former_names,
    last_forced_removal
});
format_3_struct!(MemberInfo { node, token, member, version; incarnation, superseded, feature_level });
binary_struct!(Registration { node, token, member, version, incarnation, feature_level, data, predecessors });
binary_enum!(DataDirectory { 0 => Present, 1 => Missing, 2 => Abandoned });
binary_struct!(GroupPlan { basis, time, shards, type_authority });
binary_struct!(NewOwner { shard, epoch, node, slot });
binary_struct!(OwnerChange { group, before, owners });
binary_struct!(ShardMove { group, shard, from, to });

impl BinaryCodec for Users {
    fn put(&self, out: &mut Vec<u8>) {
        self.to_vec().put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Vec::<UserInfo>::take(bytes)?.into_iter().collect())
    }
}

impl BinaryCodec for TokenHash {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (hash, rest) = bytes.split_first_chunk().ok_or(Malformed("truncated token hash"))?;
        *bytes = rest;
        Ok(Self(*hash))
    }
}

/// Replaces the boolean `drops_measurements` if a list of fields follows. Earlier releases reject it.
const DROPS_FIELDS: u8 = 2;
/// The same if a pattern follows.
const HAS_PATTERN: u8 = 3;

impl BinaryCodec for DeleteTarget {
    fn put(&self, out: &mut Vec<u8>) {
        (self.database, self.retention_policy).put(out);
        self.measurements.put(out);
        self.series.put(out);
        self.time.put(out);
        match (&self.fields, &self.pattern) {
            (None, None) => self.drops_measurements.put(out),
            (None, Some(pattern)) => {
                out.push(HAS_PATTERN);
                pattern.put(out);
            }
            (Some(fields), _) => {
                out.push(DROPS_FIELDS);
                fields.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (database, retention_policy) = BinaryCodec::take(bytes)?;
        let (measurements, series, time) = BinaryCodec::take(bytes)?;
        let (drops_measurements, pattern, fields) = match take_byte(bytes)? {
            flag @ (0 | 1) => (flag == 1, None, None),
            DROPS_FIELDS => (false, None, Some(BinaryCodec::take(bytes)?)),
            HAS_PATTERN => (false, Some(BinaryCodec::take(bytes)?), None),
            _ => return Err(Malformed("unknown kind of delete")),
        };
        Ok(Self {
            database,
            retention_policy,
            measurements,
            series,
            time,
            drops_measurements,
            pattern,
            fields,
        })
    }
}

/// Implements the encoding of `Command` from a table of command numbers. A new command takes the number
/// after the highest, never one from a gap.
macro_rules! binary_command {
    ($($number:literal => $variant:ident { $($field:ident),* }),* $(,)?) => {
        impl Command {
            pub(crate) fn number(&self) -> u8 {
                match self {
                    $(Command::$variant { .. } => $number,)*
                }
            }
        }

        impl BinaryCodec for Command {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $(Command::$variant { $($field),* } => {
                        out.push($number);
                        $($field.put(out);)*
                    })*
                }
            }

            fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
                Ok(match take_byte(bytes)? {
                    $($number => {
                        $(let $field = BinaryCodec::take(bytes)?;)*
                        Command::$variant { $($field),* }
                    })*
                    // Legacy encodings from releases without clustering.
                    20 => Command::LegacyStartDelete {
                        version: Version::default(),
                        coordinator: NodeId(1),
                        target: BinaryCodec::take(bytes)?,
                    },
                    8 => Command::CreateShardGroup {
                        database: BinaryCodec::take(bytes)?,
                        retention_policy: BinaryCodec::take(bytes)?,
                        timestamp: BinaryCodec::take(bytes)?,
                        shards_per_node: BinaryCodec::take(bytes)?,
                        unreachable: Vec::new(),
                    },
                    _ => return Err(UNKNOWN_COMMAND),
                })
            }
        }
    };
}

binary_command! {
    1 => Bootstrap { cluster_id },
    2 => SetNode { id, http_address, tcp_address, is_meta, is_data, cores },
    3 => CreateDatabase { name, spec, autocreate },
    4 => DropDatabase { name },
    5 => CreateRetentionPolicy { database, spec, make_default },
    6 => AlterRetentionPolicy { database, name, change },
    7 => DropRetentionPolicy { database, name },
    9 => DeleteShardGroup { id, now },
    10 => DropShard { id, now },
    11 => PruneShardGroups { before },
    12 => CreateUser { name, hash, admin },
    13 => SetPassword { name, hash },
    14 => DropUser { name },
    15 => SetPrivilege { user, database, privilege },
    16 => SetAdmin { user, admin },
    17 => CreateContinuousQuery { database, name, query },
    18 => DropContinuousQuery { database, name },
    19 => CreateSubscription { database, retention_policy, name, mode, destinations },
    21 => FinishDelete { id },
    22 => DropSubscription { database, retention_policy, name },
    23 => RecordContinuousQueryRuns { runs },
    24 => Join { node, token, member, version },
    25 => CreateShardGroup { database, retention_policy, timestamp, shards_per_node, unreachable },
    26 => MoveTypeAuthority { group, unreachable },
    27 => LegacyStartDelete { version, coordinator, target },
    28 => AcknowledgeDelete { id, applied_by },
    29 => RemoveNode { id },
    30 => AddOwners { unreachable },
    31 => FinishCopy { group, shard, node },
    32 => MoveShards { moves },
    33 => FinishMoves { owners },
    34 => DropReplica { group, shard, node },
    35 => ReassignEmptyShard { shard, epoch, to },
    40 => CreateShardGroupWithRange { database, retention_policy, time, shards_per_node },
    41 => StartDelete { version, coordinator, target },
    42 => Register { registration, replaces, now },
    43 => RaiseFeatureLevel { level },
    44 => ReportLoss { node, cause, shards, now },
    45 => AcknowledgeLoss { id },
    46 => RemoveUnreachableNode { id, now },
    47 => PlaceShardGroup { database, retention_policy, timestamp, plan },
    48 => PlaceOwners { owners },
    60 => Drop { version, target },
    61 => RecordContinuousQueryProgress { runs },
    62 => RecordBackup { now },
    63 => CreateContinuousQueryAt { database, name, query, now },
    64 => AbandonNode { id, accepted_index, successors, version, now },
    65 => SetZone { node, zone },
    66 => PauseRebalancing { is_paused },
    67 => ChangeOwners { changes },
    68 => FinishCopies { node, shards },
    69 => Rebalance { changes },
    70 => StartDecommission { node },
    71 => CancelDecommission { node },
    72 => DrainNode { node },
    73 => FinishDecommission { node, drain_index, incarnation },
    74 => CreateDatabaseWithLimits { name, spec, limits },
    75 => CreatePolicyWithLimits { database, spec, make_default, limits },
    76 => AlterPolicyWithLimits { database, name, change, limits },
    77 => Rename { plan },
    78 => StartNamedDelete { version, coordinator, target, name },
    79 => ConfirmTypes { node, groups },
    80 => RecordContinuousQueryStates { runs },
    81 => RecordRemovals { removals },
    82 => RecordRepository { place },
    83 => RestoreContinuousQueries { queries, now },
    84 => RevokePrivilege { user, database, privilege },
    85 => ReportMisdirectedWrites { node, shards, now },
    86 => Bound { names, command },
    87 => CreateTokens { user, tokens },
    88 => DropToken { user, name },
    89 => SetAppend { user, database, is_granted },
    90 => SetSeriesLimit { database, max },
    91 => SetSeriesStops { database, max, stops },
    92 => CreateDurableSubscription { database, retention_policy, name, destinations },
    93 => AlterSubscription { database, retention_policy, name, destinations },
    94 => SetBucket { database, policy, bucket },
    95 => CreateTokenUser { name, admin, tokens },
    96 => ForgetForcedRemoval { index },
    97 => SkipIds { group, shard },
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;
    use tidemark_engine::data::{DatabaseId, ShardGroupId, ShardId, TagFilter};
    use tidemark_model::TimeRange;

    use super::super::apply::apply;
    use super::*;

    /// Returns most kinds of commands, in an order in which all of them succeed.
    pub(crate) fn commands() -> Vec<Command> {
        let string = |string: &str| string.to_owned();
        let spec = RetentionPolicySpec {
            name: string("rp"),
            duration: Some(7_200_000_000_000),
            replica_n: Some(1),
            shard_group_duration: None,
        };
        let filter = TagFilter::And(vec![
            TagFilter::Equal { name: b"host".to_vec(), value: b"a".to_vec() },
            TagFilter::Or(vec![
                TagFilter::NotMatches { name: b"dc".to_vec(), pattern: "^x".into() },
                TagFilter::Constant(true),
            ]),
        ]);
        vec![
            Command::Bootstrap { cluster_id: 99 },
            Command::SetNode {
                id: NodeId(1),
                http_address: string("h:1"),
                tcp_address: string("h:2"),
                is_meta: true,
                is_data: true,
                cores: 2,
            },
            Command::CreateDatabase { name: string("db"), spec: None, autocreate: true },
            Command::CreateRetentionPolicy { database: string("db"), spec, make_default: true },
            Command::CreateShardGroup {
                database: string("db"),
                retention_policy: string("rp"),
                timestamp: -5,
                shards_per_node: 0,
                unreachable: vec![NodeId(7)],
            },
            Command::CreateShardGroupWithRange {
                database: string("db"),
                retention_policy: string("rp"),
                time: TimeRange::new(-20, -10),
                shards_per_node: 1,
            },
            Command::CreateUser { name: string("u"), hash: string("$argon2id$"), admin: true },
            Command::SetPrivilege { user: string("u"), database: string("db"), privilege: Privilege::Read },
            Command::CreateContinuousQuery {
                database: string("db"),
                name: string("cq"),
                query: string("SELECT"),
            },
            Command::RecordContinuousQueryRuns {
                runs: vec![ContinuousQueryRun {
                    // Ids come from one sequence. The node has 1, so the database has 2.
                    database: DatabaseId(2),
                    name: string("cq"),
                    last_run: 60,
                    recompute: vec![TimeRange::new(-10, 0), TimeRange::new(20, 30)],
                    replica_ranges: Vec::new(),
                    error: string("database not found: x"),
                    rewind: None,
                    catch_up: None,
                }],
            },
            Command::CreateSubscription {
                database: string("db"),
                retention_policy: string("rp"),
                name: string("s"),
                mode: SubscriptionMode::Any,
                destinations: vec![string("udp://h:1")],
            },
            Command::StartDelete {
                version: Version::default(),
                coordinator: NodeId(1),
                target: DeleteTarget {
                    database: DatabaseId(2),
                    retention_policy: None,
                    measurements: Some(vec![b"m".to_vec()]),
                    series: Some(filter),
                    time: TimeRange::ALL,
                    drops_measurements: false,
                    pattern: None,
                    fields: None,
                },
            },
            Command::MoveTypeAuthority { group: ShardGroupId(1), unreachable: vec![NodeId(300)] },
            Command::DeleteShardGroup { id: ShardGroupId(1), now: 7 },
            Command::Join {
                node: NodeInfo {
                    id: NodeId(0),
                    http_address: string("i:1"),
                    tcp_address: string("i:2"),
                    is_meta: false,
                    is_data: true,
                    cores: 4,
                },
                token: u64::MAX,
                member: 12,
                version: string("1.0.0"),
            },
        ]
    }

    #[test]
    fn commands_and_metadata_round_trip() {
        let mut meta = ClusterMeta::default();
        for command in commands() {
            assert_eq!(decode_command(&encode_command(&command)), Ok(command.clone()));
            apply(&mut meta, &command).expect("failed to apply the command");
        }
        assert_eq!(decode_meta(&encode_meta(&meta)), Ok(meta));
    }

    #[test]
    fn additions_of_format_4_round_trip() {
        let mut meta = ClusterMeta::default();
        let delete = commands().into_iter().find(|command| matches!(command, Command::StartDelete { .. }));
        let Some(Command::StartDelete { coordinator, target, .. }) = delete else { panic!("no delete") };
        let (node, cause, shards) = (coordinator, crate::LossCause::LostWal, vec![ShardId(3)]);
        let run = ContinuousQueryRun {
            database: DatabaseId(2),
            name: "cq".to_owned(),
            last_run: 60,
            recompute: Vec::new(),
            replica_ranges: vec![(TimeRange::new(0, 10), Version::new(7, 1))],
            error: String::new(),
            rewind: None,
            catch_up: None,
        };
        let rewind =
            Some(crate::Rewind { last_run: 90, expired_before: 7, released: vec![TimeRange::new(60, 70)] });
        let drop = |target| Command::Drop { version: Version::new(9, 1), target };
        let (database, name, query) = ("db".to_owned(), "new".to_owned(), "SELECT".to_owned());
        let restored = crate::RestoredQuery {
            database: database.clone(),
            name: "restored".to_owned(),
            query: query.clone(),
            last_run: Some(3),
            pending: vec![TimeRange::new(0, 1)],
            results: crate::ExistingResults::Keep,
        };
        let added = [
            Command::CreateContinuousQueryAt { database, name, query, now: 5 },
            Command::RecordContinuousQueryProgress { runs: vec![RunProgress(run.clone())] },
            Command::RecordContinuousQueryStates { runs: vec![(RunProgress(run), rewind.clone(), None)] },
            Command::RestoreContinuousQueries { queries: vec![restored], now: 5 },
            drop(DropTarget::Database { name: "missing".to_owned() }),
            drop(DropTarget::RetentionPolicy { database: "db".to_owned(), name: "missing".to_owned() }),
            drop(DropTarget::Shard { id: ShardId(99), now: 9 }),
            // Create the deleted shard group again.
            commands()[4].clone(),
            Command::StartDelete { version: Version::new(8, 1), coordinator, target },
            Command::ReportLoss { node, cause, shards, now: 9 },
        ];
        for command in commands().iter().chain(&added) {
            assert_eq!(decode_command(&encode_command(command)).as_ref(), Ok(command));
            apply(&mut meta, command).expect("failed to apply the command");
        }
        (meta.feature_level, meta.members[0].incarnation, meta.members[0].feature_level) = (1, 2, 3);
        assert_eq!(meta.continuous_query_runs[0].rewind, rewind);
        assert!(
            meta.losses.count() == 1
                && meta.live_shards().all(|(group, _)| group.last_delete == Version::new(8, 1))
        );
        assert_eq!(decode_meta(&encode_meta(&meta)), Ok(meta));
    }

    #[test]
    fn last_backup_never_decreases_and_is_not_in_format_3() {
        let mut meta = ClusterMeta::default();
        for (now, expected) in [(-1, 0), (7, 7), (5, 7), (9, 9)] {
            let command = Command::RecordBackup { now };
            assert_eq!(decode_command(&encode_command(&command)).as_ref(), Ok(&command));
            apply(&mut meta, &command).expect("failed to apply the command");
            assert_eq!(decode_meta(&encode_meta(&meta)).map(|meta| meta.last_backup), Ok(expected));
        }
        assert_eq!(encode_format_3(&meta), [3, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn truncated_commands_are_rejected() {
        for command in commands() {
            let bytes = encode_command(&command);
            for length in 0..bytes.len() {
                assert!(decode_command(&bytes[..length]).is_err());
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_command(&bytes);
            let _ = decode_meta(&bytes);
        }
    }
}
