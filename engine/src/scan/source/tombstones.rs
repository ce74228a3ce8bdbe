//! Resolves a file's tombstones to the positions of the series that they mask.
//!
//! A tombstone is looked up in the postings once per file and measurement, and the result is cached as a
//! bitmap. The other series then cost one bit test, however many tombstones there are.
//!
//! ```text
//! bitmap   empty if no series is masked; else u32 first position, then one bit per position from there
//! ```

use std::rc::Rc;

use tidemark_model::series_key;

use super::FileSource;
use crate::compact::tombstone::{Mask, Tombstone, masks};
use crate::data::FieldSet;
use crate::disk::Disk;
use crate::error::Result;
use crate::scan::budget::Budget;
use crate::scan::select::all_matching_positions;
use crate::task::YieldBudget;
use crate::tsm::{DerivedValue, FileMeasurement, InputDigest};

/// Approximate cost in nanoseconds of selecting a tombstone, and of one lookup in the postings.
const SELECT_NS: u64 = 50;
const LOOKUP_NS: u64 = 2_000;

/// A lookup holds about four lists of positions: all series, two operands and their combination.
const LOOKUP_BYTES_PER_SERIES: u64 = 4 * size_of::<u32>() as u64;

/// The tombstones that mask one file.
#[derive(Clone)]
pub struct FileTombstones {
    of_shard: Rc<Vec<Rc<Tombstone>>>,
    file: u64,
    /// The masked series of the scanned measurement. Without it, any series may be masked.
    bitmap: Option<DerivedValue>,
}

impl FileTombstones {
    /// Returns `None` if none of a shard's tombstones masks the file with this ID.
    pub(crate) fn new(of_shard: &Rc<Vec<Rc<Tombstone>>>, file: u64) -> Option<Self> {
        let is_masked = of_shard.iter().any(|tombstone| tombstone.masks_file(file));
        is_masked.then(|| Self { of_shard: of_shard.clone(), file, bitmap: None })
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.bitmap.as_deref().map_or(0, <[u8]>::len)
    }
}

impl<D: Disk> FileSource<D> {
    /// Returns false if the series at this position has no deleted rows.
    #[inline]
    pub(crate) fn is_masked(&self, position: u32) -> bool {
        let Some(tombstones) = &self.tombstones else { return false };
        let Some(bitmap) = &tombstones.bitmap else { return true };
        locate(bitmap, position).is_none_or(|(byte, bit)| bitmap[byte] & bit != 0)
    }

    /// Returns false if no row of the measurement is deleted.
    pub(crate) fn may_be_masked(&self, measurement: &[u8], yield_budget: &YieldBudget) -> bool {
        let Some(FileTombstones { of_shard, file, .. }) = &self.tombstones else { return false };
        yield_budget.record(SELECT_NS * of_shard.len() as u64);
        of_shard.iter().any(|tombstone| tombstone.masks_file(*file) && tombstone.may_mask(measurement))
    }

    /// Returns the deleted rows of a series.
    #[inline]
    pub(crate) fn tombstones_for_series(&self, position: u32, key: &[u8]) -> Vec<Mask> {
        if self.is_masked(position) { self.masks_of_key(key) } else { Vec::new() }
    }

    /// Returns the fields of a measurement that `DROP FIELD` has removed from the whole file.
    pub(crate) fn dropped_fields(&self, measurement: &[u8]) -> Vec<FieldSet> {
        // Such a tombstone matches every series, including the one without tags.
        let masks = self.masks_of_key(&series_key::escape_measurement(measurement));
        masks.iter().filter_map(Mask::covered_fields).cloned().collect()
    }

    fn masks_of_key(&self, key: &[u8]) -> Vec<Mask> {
        let Some(FileTombstones { of_shard, file, .. }) = &self.tombstones else { return Vec::new() };
        masks(of_shard, *file, key).map(|mask| mask.for_file(self.reader.meta())).collect()
    }

    /// Returns the tombstones for reading one measurement, or `None` if they mask none of its series.
    pub(super) async fn resolve_tombstones(
        &self,
        measurement: &FileMeasurement,
        budget: &Budget,
        yield_budget: &YieldBudget,
    ) -> Result<Option<FileTombstones>> {
        let Some(tombstones) = &self.tombstones else { return Ok(None) };
        let cache = self.pinned.as_ref().map(|file| file.derived());
        let fits = cache.is_none_or(|cache| self.reader.meta().series as usize / 8 < cache.bytes_max());
        // Each tombstone's filter, and the digest of the bitmap up to that tombstone.
        let mut filters = Vec::new();
        let mut digest = InputDigest::of(b"masked series").followed_by(InputDigest::of(&measurement.name));
        for tombstone in tombstones.of_shard.iter() {
            yield_budget.consume(SELECT_NS).await;
            if tombstone.masks_file(tombstones.file) && tombstone.may_mask(&measurement.name) {
                let Some(filter) = tombstone.predicate.series.as_ref().filter(|_| fits) else {
                    return Ok(Some(tombstones.clone()));
                };
                digest = digest.followed_by(tombstone.digest);
                filters.push((filter, digest));
            }
        }
        let cached = (0..filters.len()).rev().find_map(|at| Some((at + 1, Some(cache?.get(filters[at].1)?))));
        let (resolved, mut bitmap) = cached.unwrap_or_default();
        if resolved < filters.len() {
            // Testing each key gives the same result without this memory.
            let needed = LOOKUP_BYTES_PER_SERIES * u64::from(self.reader.meta().series);
            let mut charge = budget.charge();
            if !budget.can_spare(needed) || charge.cover(needed).is_err() {
                return Ok(Some(tombstones.clone()));
            }
            let mut bytes = bitmap.as_deref().unwrap_or_default().to_vec();
            for (filter, _) in &filters[resolved..] {
                let masked = all_matching_positions(&self.reader, measurement, filter, yield_budget).await?;
                if bytes.is_empty() && !masked.is_empty() {
                    bytes = bitmap_for(&self.reader.positions_of(measurement).await?);
                }
                for position in masked {
                    if let Some((byte, bit)) = locate(&bytes, position) {
                        bytes[byte] |= bit;
                    }
                    yield_budget.consume(2).await;
                }
                yield_budget.consume_at_least(LOOKUP_NS).await;
            }
            bitmap = Some(match cache {
                Some(cache) => cache.put(digest, bytes),
                None => DerivedValue::new(digest, bytes),
            });
        }
        let bitmap = bitmap.filter(|bitmap| !bitmap.is_empty());
        Ok(bitmap.map(|bitmap| FileTombstones { bitmap: Some(bitmap), ..tombstones.clone() }))
    }
}

/// Returns a cleared bitmap that has room for these ascending positions.
fn bitmap_for(positions: &[u32]) -> Vec<u8> {
    let [first, last] = [positions.first(), positions.last()].map(|end| end.copied().unwrap_or(0));
    let mut bitmap = first.to_le_bytes().to_vec();
    bitmap.resize(bitmap.len() + last.saturating_sub(first) as usize / 8 + 1, 0);
    bitmap
}

/// Returns the byte offset and the bit of a position, or `None` if it is outside the bitmap.
#[inline]
fn locate(bitmap: &[u8], position: u32) -> Option<(usize, u8)> {
    let (first, bits) = bitmap.split_first_chunk()?;
    let at = position.checked_sub(u32::from_le_bytes(*first))? as usize;
    (at / 8 < bits.len()).then_some((first.len() + at / 8, 1 << (at % 8)))
}
