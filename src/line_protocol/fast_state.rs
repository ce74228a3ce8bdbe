//! The buffers and predictions that the fast path carries from line to line.
//!
//! A row layout is a measurement plus the names and types of a line's fields, in order. A raw key is a series
//! key exactly as the client sent it.

use super::canonical::Canonicalizer;
use super::predict::CachedTimestamp;
use super::structure::DelimiterScanner;
use super::tables::ParseCache;

/// The buffers and prediction state of the fast path.
#[derive(Debug, Default)]
pub(super) struct FastPath {
    pub scanner: DelimiterScanner,
    /// The encoded values of the current line. Only a prefix of the buffer is valid.
    pub values: Vec<u8>,
    pub last_timestamp: Option<CachedTimestamp>,
    pub predictor: Predictor,
    pub canonicalizer: Canonicalizer,
}

/// Prediction state that is carried from line to line.
#[derive(Debug, Default)]
pub(super) struct Predictor {
    /// The previous line's raw key ID and row layout ID, each plus 1. Both are 0 at the start of a body.
    pub last_raw_key_id: u32,
    pub last_layout: u32,
    /// Indexed by row layout ID. When a series switches from layout A to layout B, entry A is set to B + 1; 0
    /// means unknown. This predicts series that alternate between field sets.
    pub next_series_layout: Vec<u32>,
    /// Indexed by row layout ID. When a line with layout A is followed by one with a different layout B,
    /// entry A is set to B + 1; 0 means unknown. Maintained only while the series cache is disabled.
    pub next_line_layout: Vec<u32>,
}

impl FastPath {
    pub(crate) fn begin_body(&mut self) {
        // The new body may use a different precision.
        self.last_timestamp = None;
        self.predictor.last_raw_key_id = 0;
        self.predictor.last_layout = 0;
        self.predictor.next_series_layout.clear();
        self.predictor.next_line_layout.clear();
    }

    /// Updates the predictions with a parsed line.
    #[inline]
    pub(crate) fn update_predictions(&mut self, cache: &mut ParseCache, raw_key_id: u32, layout: u32) {
        if cache.is_series_cache_disabled() {
            self.predictor.record_line_layout(layout);
        }
        self.predictor.update(cache, raw_key_id, layout);
    }
}

impl Predictor {
    /// Records the row layout of a line whose series is uncached.
    #[inline(always)]
    pub(crate) fn record_line_layout(&mut self, layout: u32) {
        if self.last_layout != layout + 1 {
            link(&mut self.next_line_layout, self.last_layout, layout);
            self.last_layout = layout + 1;
        }
    }

    #[inline(always)]
    pub(crate) fn update(&mut self, cache: &mut ParseCache, raw_key_id: u32, layout: u32) {
        if let Some(last) = self.last_raw_key_id.checked_sub(1) {
            cache.predictions[last as usize].next = raw_key_id + 1;
        }
        let prediction = &mut cache.predictions[raw_key_id as usize];
        if prediction.layout != layout + 1 {
            link(&mut self.next_series_layout, prediction.layout, layout);
            prediction.layout = layout + 1;
        }
        self.last_raw_key_id = raw_key_id + 1;
        self.last_layout = layout + 1;
    }
}

/// Records that `layout` follows `previous`, which is a layout plus 1, or 0 if there is none.
#[inline(never)]
fn link(successors: &mut Vec<u32>, previous: u32, layout: u32) {
    let Some(previous) = (previous as usize).checked_sub(1) else { return };
    if successors.len() <= previous {
        successors.resize(previous + 1, 0);
    }
    successors[previous] = layout + 1;
}
