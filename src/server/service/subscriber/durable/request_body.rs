//! Builds the body of a request: one gzip member with some lines of consecutive chunks.
//!
//! ```text
//! header │ deflated chunk │ plain chunks, compressed together │ deflated chunk │ final block │ CRC, length
//! ```

use std::ops::Range;

use bytes::Bytes;
use flate2::{Compress, Compression, FlushCompress};
use tidemark_engine::data::binary::Malformed;
use tidemark_engine::task::YieldBudget;
use tidemark_line_protocol::find_complete_line_end;
use zlib_rs::crc32::{crc32, crc32_combine};

use crate::cores::outbox::{Chunk, Text};

/// Deflate, no flags, no time, and an unknown operating system.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];
/// An empty block with fixed codes.
const FINAL_BLOCK: [u8; 2] = [3, 0];

/// The text that is compressed without yielding. It takes up to half a millisecond.
const STEP_BYTES: usize = 32 << 10;

/// InfluxDB's shard groups last at least an hour, and start at multiples of their duration. An aligned
/// quarter of an hour lies within one group also if that duration is, say, 90 minutes.
const SHARD_WINDOW_NS: i64 = 15 * 60 * 1_000_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    /// Deflated chunks are sent as they are.
    Fast,
    /// All text is compressed again. That about halves the bytes, for 10 ns per byte of text.
    Small,
}

/// Returns `lines`, counted from the start of the first chunk. Fails if a chunk does not inflate.
pub(super) async fn gzip_lines<'a>(
    chunks: impl Iterator<Item = &'a Chunk>,
    lines: Range<u64>,
    effort: Effort,
) -> Result<Bytes, Malformed> {
    let (mut member, budget, mut first) = (Member::new(effort), YieldBudget::new(), 0);
    for chunk in chunks {
        let points = u64::from(chunk.points);
        let wanted = lines.start.saturating_sub(first)..lines.end.saturating_sub(first).min(points);
        first += points;
        match &chunk.text {
            _ if wanted.is_empty() => {}
            Text::Deflated { blocks, crc32, text_bytes }
                if effort == Effort::Fast && wanted == (0..points) =>
            {
                member.splice(blocks, *crc32, *text_bytes);
                budget.consume(blocks.len() as u64).await;
            }
            text => {
                for step in cut(&text.inflate()?, wanted, points).chunks(STEP_BYTES) {
                    member.compress(step);
                    budget.consume(step.len() as u64 * if effort == Effort::Fast { 2 } else { 10 }).await;
                }
            }
        }
        if first >= lines.end {
            break;
        }
    }
    Ok(member.finish())
}

/// Returns whether the timestamps of `lines`, counted as for [`gzip_lines`], lie within one shard group.
pub(super) async fn is_one_shard_group<'a>(
    chunks: impl Iterator<Item = &'a Chunk>,
    lines: Range<u64>,
) -> bool {
    let (mut window, budget, mut first) = (None, YieldBudget::new(), 0);
    for chunk in chunks {
        let points = u64::from(chunk.points);
        let wanted = lines.start.saturating_sub(first)..lines.end.saturating_sub(first).min(points);
        first += points;
        if wanted.is_empty() {
            continue;
        }
        let Ok(text) = chunk.text.inflate() else { return false };
        let mut rest = cut(&text, wanted, points);
        while !rest.is_empty() {
            let Some(end) = find_complete_line_end(rest) else { return false };
            let Some(this) = timestamp(&rest[..end]).map(|it| it.div_euclid(SHARD_WINDOW_NS)) else {
                return false;
            };
            if *window.get_or_insert(this) != this {
                return false;
            }
            rest = &rest[end + 1..];
            budget.consume(2 * end as u64).await;
        }
    }
    true
}

fn timestamp(line: &[u8]) -> Option<i64> {
    std::str::from_utf8(line.rsplit(|byte| *byte == b' ').next()?).ok()?.parse().ok()
}

/// Returns some of the `count` lines of `text`.
fn cut(text: &[u8], lines: Range<u64>, count: u64) -> &[u8] {
    let skip = |at: usize, _| find_complete_line_end(&text[at..]).map_or(text.len(), |end| at + end + 1);
    let start = (0..lines.start).fold(0, skip);
    &text[start..if lines.end == count { text.len() } else { lines.fold(start, skip) }]
}

/// An incomplete gzip member.
struct Member {
    bytes: Vec<u8>,
    crc32: u32,
    /// Modulo 2^32, as in the trailer.
    text_bytes: u32,
    level: Compression,
    compressor: Option<Compress>,
}

impl Member {
    fn new(effort: Effort) -> Self {
        let level = if effort == Effort::Fast { Compression::fast() } else { Compression::default() };
        Self { bytes: GZIP_HEADER.to_vec(), crc32: 0, text_bytes: 0, level, compressor: None }
    }

    fn splice(&mut self, blocks: &[u8], crc32: u32, text_bytes: u32) {
        self.flush();
        self.bytes.extend_from_slice(blocks);
        self.crc32 = crc32_combine(self.crc32, crc32, text_bytes.into());
        self.text_bytes = self.text_bytes.wrapping_add(text_bytes);
    }

    fn compress(&mut self, text: &[u8]) {
        self.crc32 = crc32(self.crc32, text);
        self.text_bytes = self.text_bytes.wrapping_add(text.len() as u32);
        self.deflate(text, FlushCompress::None);
    }

    /// Ends the compressor's output at a byte boundary. What it compresses next refers to nothing earlier.
    fn flush(&mut self) {
        if self.compressor.as_ref().is_some_and(|compressor| compressor.total_in() > 0) {
            self.deflate(&[], FlushCompress::Sync);
            self.compressor.iter_mut().for_each(Compress::reset);
        }
    }

    fn deflate(&mut self, mut text: &[u8], flush: FlushCompress) {
        let compressor = self.compressor.get_or_insert_with(|| Compress::new(self.level, false));
        loop {
            self.bytes.reserve(STEP_BYTES);
            let before = compressor.total_in();
            compressor.compress_vec(text, &mut self.bytes, flush).expect("BUG: invalid use of a compressor");
            text = &text[(compressor.total_in() - before) as usize..];
            if text.is_empty() && self.bytes.len() < self.bytes.capacity() {
                return;
            }
        }
    }

    fn finish(mut self) -> Bytes {
        self.flush();
        self.bytes.extend(FINAL_BLOCK);
        self.bytes.extend([self.crc32, self.text_bytes].map(u32::to_le_bytes).as_flattened());
        self.bytes.into_boxed_slice().into()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::bufread::GzDecoder;
    use futures_lite::future::block_on;
    use proptest::prelude::*;

    use super::*;

    fn line(number: u64) -> String {
        let noise = xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes());
        format!("m,t=a\\ b s=\"{noise:x}\n\\\"\",v={number} {number}\n")
    }

    fn chunk(lines: Range<u64>) -> Chunk {
        let (points, text) = ((lines.end - lines.start) as u32, String::from_iter(lines.map(line)));
        Chunk { text: Text::new(text.as_bytes()), points, path: Vec::new() }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn body_is_one_gzip_member_with_the_chosen_lines(
            sizes in prop::collection::vec(prop_oneof![1..20_u64, 600..3000_u64], 1..8),
            ends in prop::option::of(any::<[prop::sample::Index; 2]>()),
            effort in prop::sample::select(&[Effort::Fast, Effort::Small][..]),
        ) {
            let mut total = 0;
            let chunks = Vec::from_iter(sizes.iter().map(|size| {
                total += size;
                chunk(total - size..total)
            }));
            let [a, b] = ends.map_or([0, total - 1], |ends| ends.map(|end| end.index(total as usize) as u64));
            let lines = a.min(b)..a.max(b) + 1;
            let body = block_on(gzip_lines(chunks.iter(), lines.clone(), effort)).expect("invalid chunk");
            let (mut decoder, mut text) = (GzDecoder::new(&body[..]), String::new());
            decoder.read_to_string(&mut text).expect("invalid gzip");
            prop_assert!(text == String::from_iter(lines.map(line)) && decoder.into_inner().is_empty());
        }
    }

    #[test]
    fn lines_are_in_one_shard_group_only_within_an_aligned_window() {
        let start = SHARD_WINDOW_NS as u64 - 3000;
        let chunks = [chunk(start..start + 2990), chunk(start + 2990..start + 3010)];
        let check = |lines| block_on(is_one_shard_group(chunks.iter(), lines));
        assert_eq!([0..3000, 3000..3010, 0..3001, 2999..3001].map(check), [true, true, false, false]);
    }

    #[test]
    fn deflated_chunk_is_compressed_again_only_on_request() {
        let chunk = chunk(0..3000);
        let body =
            |effort| block_on(gzip_lines([&chunk].into_iter(), 0..3000, effort)).expect("invalid chunk");
        assert!(body(Effort::Fast)[GZIP_HEADER.len()..].starts_with(chunk.text.stored()));
        assert!(body(Effort::Small).len() < chunk.text.stored().len() * 3 / 4);
    }
}
