//! Finds a series that is too long for the sink, while the sink can still start over in another form.
//!
//! Counting costs a second pass, mostly over block summaries. So it happens only once a read has grown to
//! nearly what the sink holds back.

use std::cell::Cell;

use tidemark_engine::data::ColumnData;
use tidemark_engine::scan::label_set;
use tidemark_engine::scan::request::{PartialCall, PartialKind, ScanChunk, ScanOutput, ScanRequest};

use super::{CHUNK_NS, MILLISECOND_NS, Part, Read, xor};
use crate::error::Result;
use crate::exec::merge::{MergedChunk, MergedScan};
use crate::exec::read_ahead::ReadAhead;
use crate::result::ResultSink;
use crate::source::{ChunkStream, DataSource};

/// A sink that limits the length of series must hold back this much of its output.
pub const UNCHECKED_BYTES_MAX: u64 = 3_000_000;

/// A frame takes at most this many times the bytes of its label set, besides the samples and a fixed part.
const LABEL_EXPANSION: u64 = 2;
const FRAME_BYTES: u64 = 128;

/// The tags in which Telegraf and Prometheus name the source of a series.
const SENDER_TAGS: [&[u8]; 2] = [b"host", b"instance"];

/// An upper bound for the size of the output so far. It exceeds [`UNCHECKED_BYTES_MAX`] after the check.
pub(super) type UncheckedOutput = Cell<u64>;

impl<D: DataSource> Read<'_, D> {
    /// Checks the lengths of all series if `next` may be the first chunk that the sink cannot hold back.
    pub(super) async fn check_lengths_in_time(
        &self,
        next: &MergedChunk,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        let label_bytes = next.group.values.iter().map(Vec::len).sum::<usize>() as u64;
        let sample_bytes = xor::SAMPLE_BYTES_MAX * next.times.len() as u64;
        let before = self.unchecked.get();
        self.unchecked.set(before + FRAME_BYTES + LABEL_EXPANSION * label_bytes + sample_bytes);
        let is_due = (before..self.unchecked.get()).contains(&UNCHECKED_BYTES_MAX);
        if let Some(max) = sink.series_samples_max().filter(|_| is_due)
            && Box::pin(self.has_longer_series(max)).await?
        {
            return Err(sink.refuse_long_series());
        }
        Ok(())
    }

    async fn has_longer_series(&self, max: u64) -> Result<bool> {
        let time = self.selector.time;
        if time.end.abs_diff(time.start) / MILLISECOND_NS as u64 <= max {
            return Ok(false);
        }
        let counting = |at: usize| {
            let calls = Vec::from([0, 1].map(|column| PartialCall { column, kind: PartialKind::Count }));
            let output = ScanOutput::Partials { window: None, calls };
            ScanRequest { output, ..self.scan_request(&self.schemas[at], Part::Whole) }
        };
        let mut ahead = ReadAhead::new(self.source, self.context, self.schemas.len());
        for index in 0..self.schemas.len() {
            // Coarser groups are cheaper to count, and usually have too few samples already.
            let totals = ahead.take(index, |at, storage| {
                let request = ScanRequest { dimensions: Vec::new(), ..counting(at) };
                Box::pin(async move { storage.scan(&self.policy, &request).await })
            });
            let mut is_over = self.has_count_over(totals.await?, max).await?;
            let senders =
                self.schemas[index].tag_keys.iter().filter(|key| SENDER_TAGS.contains(&key.as_slice()));
            for dimensions in [senders.cloned().collect(), vec![label_set::DIMENSION.to_vec()]] {
                if is_over && !Vec::is_empty(&dimensions) {
                    let request = ScanRequest { dimensions, ..counting(index) };
                    is_over =
                        self.has_count_over(self.source.scan(&self.policy, &request).await?, max).await?;
                }
            }
            if is_over {
                return Ok(true);
            }
            ahead.reclaim_memory();
        }
        Ok(false)
    }

    /// Returns whether the counts of any group add up to more than `max`.
    async fn has_count_over(&self, streams: Vec<impl ChunkStream>, max: u64) -> Result<bool> {
        let mut scan = MergedScan::new(streams, false);
        while let Some((_, chunks)) = scan.next_group(self.context).await? {
            if chunks.iter().map(total_count).fold(0, u64::saturating_add) > max {
                return Ok(true);
            }
            self.context.consume_cpu_budget(CHUNK_NS).await?;
        }
        Ok(false)
    }
}

fn total_count(chunk: &ScanChunk) -> u64 {
    let ScanChunk::Partials { partials, .. } = chunk else { return 0 };
    let counts = partials.iter().flat_map(|partial| match &partial.values.data {
        ColumnData::Integer(counts) => counts.as_slice(),
        _ => &[],
    });
    counts.fold(0, |total, count| total.saturating_add(count.unsigned_abs()))
}
