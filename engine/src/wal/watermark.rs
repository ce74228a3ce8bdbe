//! Tracks the WAL sequence numbers that each shard has not yet snapshotted. The lowest of them is the shard's
//! *low watermark*, which is unrelated to the replication watermark. Low watermarks determine when a segment
//! can be released, and which shard pins it.
//!
//! For each shard, only the first and last sequence number in each segment (a *span*) are tracked, because
//! only whole segments are released. A segment is identified by its *epoch*.

use std::collections::VecDeque;

use hashbrown::HashMap;

use crate::data::ShardId;

#[derive(Default)]
pub(super) struct Watermarks {
    /// Each shard's spans in ascending order. No list is empty.
    shards: HashMap<ShardId, VecDeque<Span>>,
}

struct Span {
    epoch: u64,
    first: u64,
    last: u64,
}

impl Watermarks {
    /// Records a durable entry for the shard. Sequence numbers must be passed in ascending order.
    pub(super) fn record(&mut self, shard: ShardId, epoch: u64, sequence: u64) {
        let spans = self.shards.entry(shard).or_default();
        match spans.back_mut() {
            Some(span) if span.epoch == epoch => span.last = sequence,
            _ => spans.push_back(Span { epoch, first: sequence, last: sequence }),
        }
    }

    pub(super) fn mark_snapshotted(&mut self, shard: ShardId, through: u64) {
        let Some(spans) = self.shards.get_mut(&shard) else {
            return;
        };
        while spans.front().is_some_and(|span| span.last <= through) {
            spans.pop_front();
        }
        match spans.front_mut() {
            // `first` becomes a lower bound, because the shard's next entry is only known to come after
            // `through`.
            Some(span) => span.first = span.first.max(through + 1),
            None => {
                self.shards.remove(&shard);
            }
        }
    }

    pub(super) fn low_watermark(&self, shard: ShardId) -> Option<u64> {
        Some(self.shards.get(&shard)?.front()?.first)
    }

    /// Returns the shard with the lowest unsnapshotted sequence number, and that number. If several shards
    /// share it, returns the lowest shard ID, so that the result is deterministic.
    pub(super) fn lowest(&self) -> Option<(ShardId, u64)> {
        let lows = self.shards.iter().filter_map(|(shard, spans)| Some((spans.front()?.first, *shard)));
        lows.min().map(|(first, shard)| (shard, first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_is_the_shard_with_oldest_unsnapshotted_entry() {
        let mut watermarks = Watermarks::default();
        let (a, b, c) = (ShardId(1), ShardId(2), ShardId(3));
        assert_eq!(watermarks.lowest(), None);
        for (shard, epoch, sequence) in [(a, 1, 1), (b, 1, 2), (a, 1, 3), (c, 2, 4), (a, 2, 5), (b, 2, 5)] {
            watermarks.record(shard, epoch, sequence);
        }
        let check = |watermarks: &Watermarks, lows: [Option<u64>; 3], lowest: Option<(ShardId, u64)>| {
            assert_eq!(
                [watermarks.low_watermark(a), watermarks.low_watermark(b), watermarks.low_watermark(c)],
                lows
            );
            assert_eq!(watermarks.lowest(), lowest);
        };
        check(&watermarks, [Some(1), Some(2), Some(4)], Some((a, 1)));
        watermarks.mark_snapshotted(a, 1);
        check(&watermarks, [Some(2), Some(2), Some(4)], Some((a, 2)));
        watermarks.mark_snapshotted(a, 3);
        check(&watermarks, [Some(5), Some(2), Some(4)], Some((b, 2)));
        watermarks.mark_snapshotted(b, 9);
        check(&watermarks, [Some(5), None, Some(4)], Some((c, 4)));
        watermarks.mark_snapshotted(c, u64::MAX);
        watermarks.mark_snapshotted(a, 4);
        check(&watermarks, [Some(5), None, None], Some((a, 5)));
        watermarks.mark_snapshotted(a, 5);
        check(&watermarks, [None; 3], None);
    }
}
