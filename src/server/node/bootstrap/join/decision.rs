//! The startup decision table: maps the state of a node's directories to an action or a refusal.
//!
//! Invariants, which the tests check for every state:
//! - A new cluster or a new node starts only on directories that hold no points.
//! - A member without its data or WAL directory starts only if other nodes have all its shards. An unmounted
//!   disk looks the same as a lost one.
//! - A refusal names the next step, and never advises deleting anything.
//!
//! docs/internals/startup.md has the same table.

use tidemark_engine::data::NodeId;

/// The state of the meta directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Meta {
    Missing,
    /// A join was interrupted before the metadata arrived, or the metadata predates the node's peers.
    Incomplete,
    /// A standalone server without databases or users.
    Unused,
    /// A standalone server with databases or users, but no shards.
    StandaloneWithoutShards,
    Standalone,
    /// A cluster's metadata that lists this node.
    Member,
    /// A cluster's metadata that does not list this node. It is outdated, or the node was removed.
    Unlisted,
}

/// The state of the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Data {
    /// No shards, and no identity that a cluster has confirmed.
    Missing,
    /// Shards without an identity, as in releases without clustering.
    Unidentified,
    /// An identity, but no shards. The WAL may still hold points.
    Empty,
    Present,
    /// The identity of another node or cluster than the meta directory's.
    Foreign,
}

/// The state of the WAL directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wal {
    Missing,
    /// Created, but without segments.
    Empty,
    Present,
    /// Labeled by another node than the data directory's.
    Foreign,
}

/// Everything that the decision depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct State {
    pub meta: Meta,
    pub data: Data,
    pub wal: Wal,
    /// Whether `join` is set.
    pub joins: bool,
    /// Whether the metadata lists a shard that only this node serves, and whose loss was not accepted.
    pub has_only_replica: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Forms a new single-node cluster.
    Bootstrap,
    ResumeStandalone,
    /// Serves from the local metadata immediately, and catches up in the background.
    ResumeMember,
    /// Asks any cluster for a node ID. A repeated attempt gets the same ID. If all nodes in `join` are empty,
    /// one of them bootstraps.
    JoinAsNewNode,
    /// Fetches the metadata from the cluster that the data belongs to.
    JoinAsSameNode,
    /// Waits until the cluster has made this node a joining owner of its shards.
    ReadmitWithoutData,
}

/// A reason not to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    OnlyWal,
    MetaMissing,
    UnidentifiedData,
    MemberDataMissing,
    OnlyReplicaDataMissing,
    StandaloneDataMissing,
    OnlyReplicaWalMissing,
    StandaloneWalMissing,
    ForeignData,
    ForeignWal,
    StandaloneWithJoin,
    /// Reported by the node's cluster, not derived from the directories.
    Removed,
}

/// Returns what a node in this state does. The first matching row applies.
pub(super) fn decide(state: State) -> Result<Action, Refusal> {
    use Meta::{Incomplete, Member, Missing, Standalone, StandaloneWithoutShards, Unlisted, Unused};

    match (state.meta, state.data, state.wal, state.joins) {
        // No metadata.
        (Missing | Incomplete, Data::Missing, Wal::Present | Wal::Foreign, _) => Err(Refusal::OnlyWal),
        (Missing | Incomplete, Data::Missing, _, true) => Ok(Action::JoinAsNewNode),
        (Missing, Data::Missing, _, false) => Ok(Action::Bootstrap),
        (Missing | Incomplete, Data::Unidentified, _, _) => Err(Refusal::UnidentifiedData),
        (Missing | Incomplete, _, _, false) => Err(Refusal::MetaMissing),

        // Directories that are lost or do not belong together.
        (Member, Data::Missing, Wal::Foreign, _) => Err(Refusal::ForeignWal),
        (Member, Data::Missing, _, _) if state.has_only_replica => Err(Refusal::OnlyReplicaDataMissing),
        (Member, Data::Missing, _, _) => Ok(Action::ReadmitWithoutData),
        (Member | Unlisted, Data::Missing | Data::Unidentified, _, _) => Err(Refusal::MemberDataMissing),
        (Standalone, Data::Missing, _, _) => Err(Refusal::StandaloneDataMissing),
        (StandaloneWithoutShards | Standalone | Member | Unlisted, Data::Foreign, _, _)
        | (Unused, Data::Foreign, _, false) => Err(Refusal::ForeignData),
        (_, _, Wal::Foreign, _) => Err(Refusal::ForeignWal),
        // A node that has to fetch the metadata first repeats this check afterwards.
        (Member, _, Wal::Missing, _) if state.has_only_replica => Err(Refusal::OnlyReplicaWalMissing),
        (Standalone, _, Wal::Missing, _) => Err(Refusal::StandaloneWalMissing),

        // A member. An unused server with foreign data was interrupted after a cluster had admitted it.
        (Member, _, _, _) => Ok(Action::ResumeMember),
        (Unlisted, _, _, _) | (Missing | Incomplete, _, _, true) | (Unused, Data::Foreign, _, true) => {
            Ok(Action::JoinAsSameNode)
        }

        // A standalone server.
        (Unused, Data::Missing | Data::Empty, _, true) => Ok(Action::JoinAsNewNode),
        (Unused | StandaloneWithoutShards | Standalone, _, _, true) => Err(Refusal::StandaloneWithJoin),
        (Unused | StandaloneWithoutShards | Standalone, _, _, false) => Ok(Action::ResumeStandalone),
    }
}

impl Refusal {
    /// Returns the error for the operator. `node` is this node's ID, or 0 if it is unknown.
    pub(super) fn message(self, node: NodeId) -> String {
        const MOVE_ASIDE: &str = "move the contents of meta.dir, data.dir and data.wal-dir aside";
        let id = if node == NodeId(0) { "<id>".to_owned() } else { node.0.to_string() };
        let replace = format!(
            "If it is lost, replace this node: run `tidemarkd cluster remove {id}` on another node, \
             {MOVE_ASIDE}, and start with -join. Keep the old files until the cluster is fully replicated"
        );
        let start_over = format!("{MOVE_ASIDE}, start the server, and restore a backup");
        match self {
            Self::OnlyWal => format!(
                "found a WAL, but no metadata or data: mount or correct meta.dir and data.dir. If they are \
                 lost, {MOVE_ASIDE} and start again; for a cluster node, set -join and run \
                 `tidemarkd cluster remove` with its old id"
            ),
            Self::MetaMissing => format!(
                "this node has run before, but meta.dir has no metadata, or only an old copy: mount or \
                 correct meta.dir. If it is lost, start a cluster node with -join and the address of another \
                 node. For a standalone server, {start_over}"
            ),
            Self::UnidentifiedData => format!(
                "data.dir has shards, but meta.dir has no metadata: mount or correct meta.dir. If it is \
                 lost, {start_over}"
            ),
            Self::MemberDataMissing => format!(
                "meta.dir belongs to a cluster node, but data.dir does not have that node's data: mount or \
                 correct data.dir. {replace}"
            ),
            Self::StandaloneDataMissing => format!(
                "the metadata lists shards, but data.dir has none: mount or correct data.dir. If it is \
                 lost, {start_over}"
            ),
            Self::OnlyReplicaDataMissing => {
                "data.dir is unexpectedly empty, and this node has the only replica \
                 of some shards: is its disk mounted? To start anyway and lose those shards' points, create \
                 a directory named accept-data-loss in data.dir"
                    .to_owned()
            }
            Self::OnlyReplicaWalMissing => {
                "the WAL directory is unexpectedly empty, and this node has the only \
                 replica of some shards: is its disk mounted? To start anyway and lose their writes in the \
                 WAL, create a directory named 0 in it"
                    .to_owned()
            }
            Self::StandaloneWalMissing => "the WAL directory (data.wal-dir, or wal in data.dir) is \
                 unexpectedly empty: is its disk mounted? To start anyway and lose the writes in the WAL, \
                 create a directory named 0 in it"
                .to_owned(),
            Self::ForeignData => "meta.dir and data.dir belong to different nodes or clusters: mount or \
                 configure the directories of one node. If one of them is lost, set its key to a new \
                 directory and start again for the next step"
                .to_owned(),
            Self::ForeignWal => "the WAL belongs to another node than data.dir: mount or correct \
                 data.wal-dir. If this node's WAL is lost, move the contents of the WAL directory aside and \
                 start again for the next step"
                .to_owned(),
            Self::StandaloneWithJoin => format!(
                "-join is set, but this node is a cluster of its own with databases, users or shards: start \
                 it without -join. To add it to another cluster, back it up, {MOVE_ASIDE}, and start with \
                 -join"
            ),
            Self::Removed => format!(
                "this node was removed from the cluster. To add it again, {MOVE_ASIDE}, and start with \
                 -join. Keep the old files until the cluster is fully replicated"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA: [Data; 5] = [Data::Missing, Data::Unidentified, Data::Empty, Data::Present, Data::Foreign];
    const WAL: [Wal; 4] = [Wal::Missing, Wal::Empty, Wal::Present, Wal::Foreign];

    /// Every cell, without and with `join`: a word per state in `DATA`, and in it a letter per state in
    /// `WAL`. See [`letter`].
    const TABLE: [(Meta, [&str; 2]); 7] = [
        (Meta::Missing, ["BBoo uuuu mmmm mmmm mmmm", "NNoo uuuu JJJx JJJx JJJx"]),
        (Meta::Incomplete, ["mmoo uuuu mmmm mmmm mmmm", "NNoo uuuu JJJx JJJx JJJx"]),
        (Meta::Unused, ["SSSx SSSx SSSx SSSx ffff", "NNNx jjjx NNNx jjjx JJJx"]),
        (Meta::StandaloneWithoutShards, ["SSSx SSSx SSSx SSSx ffff", "jjjx jjjx jjjx jjjx ffff"]),
        (Meta::Standalone, ["eeee vSSx vSSx vSSx ffff", "eeee vjjx vjjx vjjx ffff"]),
        (Meta::Member, ["RRRx dddd MMMx MMMx ffff", "RRRx dddd MMMx MMMx ffff"]),
        (Meta::Unlisted, ["dddd dddd JJJx JJJx ffff", "dddd dddd JJJx JJJx ffff"]),
    ];

    /// The row of a member that has the only replica of a shard. The other rows do not depend on that.
    const ONLY_REPLICA_ROW: &str = "lllx dddd wMMx wMMx ffff";

    fn letter(decision: Result<Action, Refusal>) -> char {
        match decision {
            Ok(Action::Bootstrap) => 'B',
            Ok(Action::ResumeStandalone) => 'S',
            Ok(Action::ResumeMember) => 'M',
            Ok(Action::JoinAsNewNode) => 'N',
            Ok(Action::JoinAsSameNode) => 'J',
            Ok(Action::ReadmitWithoutData) => 'R',
            Err(Refusal::OnlyReplicaDataMissing) => 'l',
            Err(Refusal::OnlyWal) => 'o',
            Err(Refusal::MetaMissing) => 'm',
            Err(Refusal::UnidentifiedData) => 'u',
            Err(Refusal::MemberDataMissing) => 'd',
            Err(Refusal::StandaloneDataMissing) => 'e',
            Err(Refusal::OnlyReplicaWalMissing) => 'w',
            Err(Refusal::StandaloneWalMissing) => 'v',
            Err(Refusal::ForeignData) => 'f',
            Err(Refusal::ForeignWal) => 'x',
            Err(Refusal::StandaloneWithJoin) => 'j',
            Err(Refusal::Removed) => 'r',
        }
    }

    /// Returns every state with the letter of its expected decision.
    fn cells() -> Vec<(State, char)> {
        let mut cells = Vec::new();
        for (meta, rows) in TABLE {
            for (joins, row) in [false, true].into_iter().zip(rows) {
                for has_only_replica in [false, true] {
                    let row = if has_only_replica && meta == Meta::Member { ONLY_REPLICA_ROW } else { row };
                    let state = |data, wal| State { meta, data, wal, joins, has_only_replica };
                    let states = DATA.into_iter().flat_map(|data| WAL.map(|wal| state(data, wal)));
                    cells.extend(states.zip(row.chars().filter(|letter| *letter != ' ')));
                }
            }
        }
        assert_eq!(cells.len(), TABLE.len() * DATA.len() * WAL.len() * 4);
        cells
    }

    #[test]
    fn every_cell_has_the_expected_decision() {
        for (state, expected) in cells() {
            assert_eq!(letter(decide(state)), expected, "{state:?}");
        }
    }

    #[test]
    fn no_cell_endangers_data() {
        for (state, _) in cells() {
            let State { meta, data, wal, .. } = state;
            let is_blank = data == Data::Missing && matches!(wal, Wal::Missing | Wal::Empty);
            let is_safe = match decide(state) {
                Ok(Action::Bootstrap) => is_blank && meta == Meta::Missing,
                Ok(Action::JoinAsNewNode) => {
                    is_blank || meta == Meta::Unused && matches!(data, Data::Missing | Data::Empty)
                }
                Ok(action @ (Action::ResumeMember | Action::JoinAsSameNode)) => {
                    let loses_writes =
                        action == Action::ResumeMember && wal == Wal::Missing && state.has_only_replica;
                    !matches!(data, Data::Missing | Data::Unidentified)
                        && wal != Wal::Foreign
                        && !loses_writes
                }
                Ok(Action::ReadmitWithoutData) => !state.has_only_replica && wal != Wal::Foreign,
                Ok(Action::ResumeStandalone) => data != Data::Foreign && wal != Wal::Foreign,
                Err(refusal) => {
                    // Removing a member from the cluster deletes none of its files.
                    let message = refusal.message(NodeId(2)).replace("cluster remove", "");
                    !["delete", "remove", "empty dir"].iter().any(|advice| message.contains(advice))
                }
            };
            assert!(is_safe, "{state:?}");
        }
    }
}
