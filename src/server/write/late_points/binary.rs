//! The encoding of polls and reports between nodes.
//!
//! The policy ids of a poll follow all its other fields, where nodes below feature level 4 ignore them.

use tidemark_engine::binary_struct;
use tidemark_engine::data::RetentionPolicyId;
use tidemark_engine::data::binary::{BinaryCodec, Malformed};

use crate::cores::request::{LatePointRanges, LatePointsPoll, LatePointsReport, LatePointsWatch};

binary_struct!(LatePointRanges { watch_id, ranges, replica_ranges });
binary_struct!(LatePointsReport { id, by_watch });

impl BinaryCodec for LatePointsWatch {
    fn put(&self, out: &mut Vec<u8>) {
        let Self { id, policy: _, database, retention_policy, measurement, before, granularity_ns } = self;
        id.put(out);
        database.put(out);
        retention_policy.put(out);
        measurement.put(out);
        before.put(out);
        granularity_ns.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (id, database, retention_policy) = BinaryCodec::take(bytes)?;
        let (measurement, before, granularity_ns) = BinaryCodec::take(bytes)?;
        Ok(Self { id, policy: None, database, retention_policy, measurement, before, granularity_ns })
    }
}

impl BinaryCodec for LatePointsPoll {
    fn put(&self, out: &mut Vec<u8>) {
        self.watches.put(out);
        self.acknowledged.put(out);
        Vec::from_iter(self.watches.iter().map(|watch| watch.policy)).put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let mut poll = Self { watches: BinaryCodec::take(bytes)?, acknowledged: BinaryCodec::take(bytes)? };
        if !bytes.is_empty() {
            let policies: Vec<Option<RetentionPolicyId>> = BinaryCodec::take(bytes)?;
            poll.watches.iter_mut().zip(policies).for_each(|(watch, policy)| watch.policy = policy);
        }
        Ok(poll)
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::binary::{decode_exact, encode};

    use super::*;
    use crate::write::late_points::tests::watch;

    #[test]
    fn poll_extends_that_of_older_nodes() {
        let poll = |policy| LatePointsPoll {
            watches: vec![LatePointsWatch { policy, ..watch(100) }],
            acknowledged: Vec::new(),
        };
        let old_watch = ((0u32, "db".to_owned(), "rp".to_owned()), (Some(b"m".to_vec()), 100i64, 10i64));
        let (old, new) =
            (encode(&(vec![old_watch], poll(None).acknowledged)), poll(Some(RetentionPolicyId(7))));
        assert!(encode(&new).starts_with(&old));
        assert_eq!(decode_exact(&encode(&new)).ok(), Some(new));
        assert_eq!(decode_exact(&old).ok(), Some(poll(None)));
    }
}
