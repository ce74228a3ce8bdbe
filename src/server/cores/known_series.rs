//! The series that stopped measurements still accept, as a Bloom filter.
//!
//! It contains every series that its census listed. A false positive admits a new series.

use tidemark_meta::{Stop, StopKind};
use tidemark_model::series_key;

/// The bits that a series sets, all in one word. Six are best at about 16 bits per series.
const BITS_PER_SERIES: u32 = 6;

/// The bits of a hash that select those bits. The others select the word.
const MASK_HASH_BITS: u32 = 6 * BITS_PER_SERIES;

pub(crate) struct KnownSeries {
    /// The stops whose series were listed.
    stops: Vec<Stop>,
    words: Vec<u64>,
    set_bits: u64,
}

impl KnownSeries {
    pub(crate) fn new(stops: &[Stop], bytes: u64) -> Self {
        let words = (bytes / 8).clamp(1, 1 << (64 - MASK_HASH_BITS));
        Self { stops: stops.to_vec(), words: vec![0; words as usize], set_bits: 0 }
    }

    /// Returns the hash that must be known for a series to pass `stop`, or `None` if the stop does not apply
    /// to it. `measurement` is unescaped, and `hash` is that of `key`.
    pub(crate) fn required_hash(stop: &Stop, measurement: &[u8], key: &[u8], hash: u64) -> Option<u64> {
        let has_tag = || stop.tag.as_ref().is_none_or(|tag| series_key::tag_value(key, tag).is_some());
        match stop.kind() {
            StopKind::Measurement => (stop.measurement == measurement && has_tag()).then_some(hash),
            StopKind::Tag => has_tag().then_some(hash),
            StopKind::NewMeasurements => Some(series_key::hash(measurement)),
            StopKind::AllSeries => Some(hash),
        }
    }

    /// Returns whether the series of `stop` were listed. Otherwise their absence means nothing.
    pub(crate) fn covers(&self, stop: &Stop) -> bool {
        self.stops.iter().any(|listed| listed.has_same_target(stop))
    }

    pub(crate) fn insert(&mut self, hash: u64) {
        let (word, mask) = self.locate(hash);
        self.set_bits += u64::from((mask & !self.words[word]).count_ones());
        self.words[word] |= mask;
    }

    pub(crate) fn contains(&self, hash: u64) -> bool {
        let (word, mask) = self.locate(hash);
        self.words[word] & mask == mask
    }

    /// Returns whether a third of the bits are set, at which about one new series in 200 passes.
    pub(crate) fn is_saturated(&self) -> bool {
        3 * self.set_bits > 64 * self.words.len() as u64
    }

    fn locate(&self, hash: u64) -> (usize, u64) {
        let word = ((hash >> MASK_HASH_BITS) * self.words.len() as u64) >> (64 - MASK_HASH_BITS);
        (word as usize, (0..BITS_PER_SERIES).fold(0, |mask, at| mask | (1 << ((hash >> (6 * at)) % 64))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_has_every_listed_series_and_few_others_until_it_is_saturated() {
        let hashes = |range: std::ops::Range<u64>| range.map(|at| series_key::hash(&at.to_le_bytes()));
        let mut known = KnownSeries::new(&[], 20_000);
        hashes(0..10_000).for_each(|hash| known.insert(hash));
        assert!(hashes(0..10_000).all(|hash| known.contains(hash)) && !known.is_saturated());
        assert!(hashes(10_000..20_000).filter(|hash| known.contains(*hash)).count() < 100);
        hashes(10_000..12_000).for_each(|hash| known.insert(hash));
        assert!(known.is_saturated());
    }
}
