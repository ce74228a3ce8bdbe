//! Binary encoding of commands and of the cluster metadata, specified in docs/formats/meta.md.
//!
//! Primitive values use [`tidemark_engine::model::binary`]. The first byte of encoded metadata is its format
//! version.

mod format_2;

use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::{self, Coded, take_byte};
use tidemark_engine::{coded_enum, coded_struct};

use super::command::*;
use super::data::*;

pub use tidemark_engine::model::binary::Malformed;

/// Current format version. Format 1 has no continuous query runs, and format 2 has no shard slots or members.
const FORMAT: u8 = 3;
const FORMAT_WITHOUT_SLOTS: u8 = 2;
const FORMAT_WITHOUT_RUNS: u8 = 1;

pub fn encode_command(command: &Command) -> Vec<u8> {
    binary::bytes_of(command)
}

pub fn decode_command(mut bytes: &[u8]) -> Result<Command, Malformed> {
    let command = Command::take(&mut bytes)?;
    if bytes.is_empty() { Ok(command) } else { Err(Malformed("trailing bytes after a command")) }
}

pub fn encode_data(data: &Data) -> Vec<u8> {
    let mut out = vec![FORMAT];
    data.put(&mut out);
    out
}

pub fn decode_data(bytes: &[u8]) -> Result<Data, Malformed> {
    let (format, rest) = bytes.split_first().ok_or(Malformed("empty metadata"))?;
    match *format {
        FORMAT => binary::whole(rest),
        FORMAT_WITHOUT_SLOTS => binary::whole::<format_2::State>(rest).map(Data::from),
        FORMAT_WITHOUT_RUNS => {
            // Append an empty list of runs to get format 2.
            binary::whole::<format_2::State>(&[rest, &[0]].concat()).map(Data::from)
        }
        _ => Err(Malformed("unknown metadata format")),
    }
}

coded_enum!(Privilege { 0 => None, 1 => Read, 2 => Write, 3 => All });
coded_enum!(SubscriptionMode { 0 => All, 1 => Any });
coded_struct!(NodeInfo { id, http_address, tcp_address, is_meta, is_data, cores });
coded_struct!(DatabaseInfo { id, name, default_retention_policy, retention_policies, continuous_queries });
coded_struct!(RetentionPolicyInfo {
    id,
    name,
    duration,
    shard_group_duration,
    replica_n,
    shard_groups,
    subscriptions
});
coded_struct!(ShardGroupInfo { id, start, end, deleted_at, registrar, shards });
coded_struct!(ShardInfo { id, epoch, owners });
coded_struct!(ShardOwner { node, slot, state });
coded_enum!(OwnerState { 0 => Joining, 1 => Serving, 2 => Leaving });
coded_struct!(ContinuousQueryInfo { name, query });
coded_struct!(ContinuousQueryRun { database, name, last_run, due_again, error });
coded_struct!(SubscriptionInfo { name, mode, destinations });
coded_struct!(UserInfo { name, hash, admin, privileges });
coded_struct!(PendingDelete { id, version, asked, target, left, is_answered });
coded_struct!(DeleteTarget { database, retention_policy, measurements, series, time, whole_measurements });
coded_struct!(RetentionPolicySpec { name, duration, replica_n, shard_group_duration });
coded_struct!(RetentionPolicyChange { duration, replica_n, shard_group_duration, make_default });
coded_struct!(Data {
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
    members
});
coded_struct!(MemberInfo { node, token, member, version });
coded_struct!(ShardMove { group, shard, from, to });

/// Implements the encoding of `Command` from a table of command numbers. A number must never be reused.
macro_rules! coded_command {
    ($($number:literal => $variant:ident { $($field:ident),* }),* $(,)?) => {
        impl Coded for Command {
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
                        $(let $field = Coded::take(bytes)?;)*
                        Command::$variant { $($field),* }
                    })*
                    // Legacy encodings from releases without clustering.
                    20 => Command::StartDelete {
                        version: (0, 0),
                        asked: NodeId(1),
                        target: Coded::take(bytes)?,
                    },
                    8 => Command::CreateShardGroup {
                        database: Coded::take(bytes)?,
                        retention_policy: Coded::take(bytes)?,
                        timestamp: Coded::take(bytes)?,
                        slices: Coded::take(bytes)?,
                        silent: Vec::new(),
                    },
                    _ => return Err(Malformed("unknown command")),
                })
            }
        }
    };
}

coded_command! {
    1 => Found { cluster_id },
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
    23 => NoteContinuousQueryRuns { runs },
    24 => Join { node, token, member, version },
    25 => CreateShardGroup { database, retention_policy, timestamp, slices, silent },
    26 => MoveRegistrar { group, silent },
    27 => StartDelete { version, asked, target },
    28 => NoteDelete { id, done },
    29 => RemoveNode { id },
    30 => AddOwners { silent },
    31 => NoteCopied { group, shard, node },
    32 => MoveShards { moves },
    33 => NoteLeft { left },
    34 => GiveUpCopy { group, shard, node },
    40 => CreateShardGroupOver { database, retention_policy, time, slices },
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;
    use tidemark_engine::model::{DatabaseId, ShardGroupId, TagFilter, TimeRange};

    use super::super::apply::apply;
    use super::*;

    /// Returns most kinds of commands, in an order in which all of them succeed.
    pub fn commands() -> Vec<Command> {
        let text = |text: &str| text.to_owned();
        let spec = RetentionPolicySpec {
            name: text("rp"),
            duration: Some(7_200_000_000_000),
            replica_n: Some(1),
            shard_group_duration: None,
        };
        let filter = TagFilter::And(vec![
            TagFilter::Equal { name: b"host".to_vec(), value: b"a".to_vec() },
            TagFilter::Or(vec![
                TagFilter::NotMatches { name: b"dc".to_vec(), pattern: text("^x") },
                TagFilter::Constant(true),
            ]),
        ]);
        vec![
            Command::Found { cluster_id: 99 },
            Command::SetNode {
                id: NodeId(1),
                http_address: text("h:1"),
                tcp_address: text("h:2"),
                is_meta: true,
                is_data: true,
                cores: 2,
            },
            Command::CreateDatabase { name: text("db"), spec: None, autocreate: true },
            Command::CreateRetentionPolicy { database: text("db"), spec, make_default: true },
            Command::CreateShardGroup {
                database: text("db"),
                retention_policy: text("rp"),
                timestamp: -5,
                slices: 0,
                silent: vec![NodeId(7)],
            },
            Command::CreateShardGroupOver {
                database: text("db"),
                retention_policy: text("rp"),
                time: TimeRange::new(-20, -10),
                slices: 1,
            },
            Command::CreateUser { name: text("u"), hash: text("$argon2id$"), admin: true },
            Command::SetPrivilege { user: text("u"), database: text("db"), privilege: Privilege::Read },
            Command::CreateContinuousQuery { database: text("db"), name: text("cq"), query: text("SELECT") },
            Command::NoteContinuousQueryRuns {
                runs: vec![ContinuousQueryRun {
                    // Ids come from one sequence. The node has 1, so the database has 2.
                    database: DatabaseId(2),
                    name: text("cq"),
                    last_run: 60,
                    due_again: vec![TimeRange::new(-10, 0), TimeRange::new(20, 30)],
                    error: text("database not found: x"),
                }],
            },
            Command::CreateSubscription {
                database: text("db"),
                retention_policy: text("rp"),
                name: text("s"),
                mode: SubscriptionMode::Any,
                destinations: vec![text("udp://h:1")],
            },
            Command::StartDelete {
                version: (0, 0),
                asked: NodeId(1),
                target: DeleteTarget {
                    database: DatabaseId(2),
                    retention_policy: None,
                    measurements: Some(vec![b"m".to_vec()]),
                    series: Some(filter),
                    time: TimeRange::ALL,
                    whole_measurements: false,
                },
            },
            Command::MoveRegistrar { group: ShardGroupId(1), silent: vec![NodeId(300)] },
            Command::DeleteShardGroup { id: ShardGroupId(1), now: 7 },
            Command::Join {
                node: NodeInfo {
                    id: NodeId(0),
                    http_address: text("i:1"),
                    tcp_address: text("i:2"),
                    is_meta: false,
                    is_data: true,
                    cores: 4,
                },
                token: u64::MAX,
                member: 12,
                version: text("1.0.0"),
            },
        ]
    }

    #[test]
    fn commands_and_the_state_they_lead_to_read_back() {
        let mut data = Data::default();
        for command in commands() {
            assert_eq!(decode_command(&encode_command(&command)), Ok(command.clone()));
            apply(&mut data, &command).expect("applies");
        }
        assert_eq!(decode_data(&encode_data(&data)), Ok(data));
    }

    #[test]
    fn truncated_bytes_are_refused() {
        for command in commands() {
            let bytes = encode_command(&command);
            for length in 0..bytes.len() {
                assert!(decode_command(&bytes[..length]).is_err());
            }
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_command(&bytes);
            let _ = decode_data(&bytes);
        }
    }
}
