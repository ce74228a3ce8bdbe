//! Consistency levels: how many replicas must store a write durably before it is acknowledged.

use tidemark_engine::data::NodeId;
use tidemark_meta::ShardInfo;

/// The value of the `consistency` parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// One replica, or a durable hint.
    Any,
    /// Like `Any`, but also waits for every replica that responds promptly. `SELECT INTO` uses it, so that
    /// its writes are visible on all nodes when it returns. Clients cannot request this level.
    Reachable,
    #[default]
    One,
    Quorum,
    All,
}

impl Consistency {
    /// Parses the parameter, ignoring case. An empty string selects the default.
    pub(crate) fn from_token(token: &str) -> Option<Self> {
        let levels = [
            ("", Self::One),
            ("any", Self::Any),
            ("one", Self::One),
            ("quorum", Self::Quorum),
            ("all", Self::All),
        ];
        levels.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(token)).map(|(_, level)| level)
    }

    /// Returns whether a hint counts as an acknowledgment from its replica.
    pub(crate) fn counts_hints(self) -> bool {
        matches!(self, Self::Any | Self::Reachable)
    }

    /// Returns the owners whose acknowledgments count. At `all` these include a joining or replaced owner,
    /// which serves queries on the nodes that have newer or older metadata.
    pub(crate) fn counted_owners(self, shard: &ShardInfo) -> impl Iterator<Item = NodeId> {
        let owners = shard.owners.iter().map(|owner| owner.node);
        owners.filter(move |node| self == Self::All || shard.serving_replicas().any(|other| other == *node))
    }

    /// Returns the number of acknowledgments required from `replica_count` replicas.
    pub fn required_acks(self, replica_count: usize) -> usize {
        match self {
            Self::Any | Self::Reachable | Self::One => 1,
            Self::Quorum => replica_count / 2 + 1,
            Self::All => replica_count,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_ignores_case_and_rejects_unknown_levels() {
        assert_eq!(Consistency::from_token(""), Some(Consistency::One));
        assert_eq!(Consistency::from_token("QUORUM"), Some(Consistency::Quorum));
        assert_eq!(Consistency::from_token("two"), None);
    }

    #[test]
    fn quorum_is_a_majority() {
        let required =
            |level: Consistency| (1..=5).map(|owners| level.required_acks(owners)).collect::<Vec<_>>();
        assert_eq!(required(Consistency::Quorum), [1, 2, 2, 3, 3]);
        assert_eq!(required(Consistency::All), [1, 2, 3, 4, 5]);
        assert_eq!(required(Consistency::Any), [1; 5]);
    }
}
