//! The numbers of calls between nodes: part of the protocol, never reused. Which queue serves them, and what ends with its
//! asker.

use crate::runtime::Priority;

/// What one node asks of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Call {
    /// Messages of the consensus; no answer.
    Raft,
    /// A command for the catalogue's leader.
    Propose,
    /// A node asks to become a member, or says that it is back.
    Join,
    /// The catalogue's present index, or its state from an index on.
    Catalogue,
    /// The clock of versions, for a node that starts.
    Clock,
    /// Answered when all cores of the node have the catalogue up to an index.
    Reached,
    /// Batches for shards of the node.
    Write,
    /// The types that hold for fields of a group.
    RegisterFields,
    /// A delete for shards of the node.
    Delete,
    /// What the node owes others: from it follows how far they are.
    Debts,
    /// The types of fields that the node knows.
    KnownFields,
    /// Files of shards of the node, for another owner.
    Files,
    /// Files for shards of the node, and the types of their fields, as programs bring them.
    Bring,
    /// A node lacks writes that nobody keeps for it.
    Gaps,
    /// Rows or partials of shards of the node, in pieces.
    Scan,
    /// What exists in shards of the node.
    Catalog,
    /// Any request between cores that has no call of its own: queries that run, statistics.
    Core,
}

impl Call {
    pub const ALL: [Self; 17] = [
        Self::Raft,
        Self::Propose,
        Self::Join,
        Self::Catalogue,
        Self::Clock,
        Self::Reached,
        Self::Write,
        Self::RegisterFields,
        Self::Delete,
        Self::Debts,
        Self::KnownFields,
        Self::Files,
        Self::Bring,
        Self::Gaps,
        Self::Scan,
        Self::Catalog,
        Self::Core,
    ];

    pub fn number(self) -> u16 {
        match self {
            Self::Raft => 0x001,
            Self::Propose => 0x002,
            Self::Join => 0x003,
            Self::Catalogue => 0x004,
            Self::Clock => 0x005,
            Self::Reached => 0x006,
            Self::Write => 0x101,
            Self::RegisterFields => 0x102,
            Self::Delete => 0x103,
            Self::Debts => 0x104,
            Self::KnownFields => 0x105,
            Self::Files => 0x106,
            Self::Bring => 0x107,
            Self::Gaps => 0x108,
            Self::Scan => 0x201,
            Self::Catalog => 0x202,
            Self::Core => 0x203,
        }
    }

    pub fn from_number(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|call| call.number() == number)
    }

    pub fn priority(self) -> Priority {
        match self {
            Self::Raft
            | Self::Propose
            | Self::Join
            | Self::Catalogue
            | Self::Clock
            | Self::Reached
            | Self::RegisterFields
            | Self::Debts
            | Self::KnownFields
            | Self::Gaps
            | Self::Core => Priority::Control,
            Self::Write | Self::Delete | Self::Bring => Priority::Ingest,
            Self::Files | Self::Scan | Self::Catalog => Priority::Query,
        }
    }

    /// Whether it does nothing but answer: it ends when nobody waits for it any more.
    pub fn is_question(self) -> bool {
        matches!(
            self,
            Self::Catalogue
                | Self::Reached
                | Self::Debts
                | Self::KnownFields
                | Self::Files
                | Self::Scan
                | Self::Catalog
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_names_one_call() {
        for call in Call::ALL {
            assert_eq!(Call::from_number(call.number()), Some(call));
        }
        assert_eq!(Call::from_number(0), None);
    }
}
