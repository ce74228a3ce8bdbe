//! The buffers and predictions that the fast path carries from line to line.
//!
//! A shape is a measurement plus the names and types of a line's fields, in order. A raw key is a series key
//! exactly as the client sent it.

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
    /// The previous line's raw key ID and shape ID, each plus 1. Both are 0 at the start of a body.
    pub last_raw_key_id: u32,
    pub last_shape: u32,
    /// Indexed by shape ID. When a series switches from shape A to shape B, entry A is set to B + 1; 0 means
    /// unknown. This predicts series that alternate between field sets.
    pub next_series_shape: Vec<u32>,
    /// Indexed by shape ID. When a line with shape A is followed by one with a different shape B, entry A is
    /// set to B + 1; 0 means unknown. Maintained only while the series cache is disabled.
    pub next_line_shape: Vec<u32>,
}

impl FastPath {
    pub(crate) fn begin_body(&mut self) {
        // The new body may use a different precision.
        self.last_timestamp = None;
        self.predictor.last_raw_key_id = 0;
        self.predictor.last_shape = 0;
        self.predictor.next_series_shape.clear();
        self.predictor.next_line_shape.clear();
    }

    /// Updates the predictions with a parsed line.
    #[inline]
    pub(crate) fn update_predictions(&mut self, cache: &mut ParseCache, raw_key_id: u32, shape: u32) {
        if cache.is_series_cache_disabled() {
            self.predictor.record_line_shape(shape);
        }
        self.predictor.update(cache, raw_key_id, shape);
    }
}

impl Predictor {
    /// Records the shape of a line whose series is uncached.
    #[inline(always)]
    pub(crate) fn record_line_shape(&mut self, shape: u32) {
        if self.last_shape != shape + 1 {
            self.record_shape_change(shape);
        }
    }

    #[inline]
    fn record_shape_change(&mut self, shape: u32) {
        if let Some(last) = self.last_shape.checked_sub(1) {
            let last = last as usize;
            if self.next_line_shape.len() <= last {
                self.next_line_shape.resize(last + 1, 0);
            }
            self.next_line_shape[last] = shape + 1;
        }
        self.last_shape = shape + 1;
    }

    #[inline]
    pub(crate) fn update(&mut self, cache: &mut ParseCache, raw_key_id: u32, shape: u32) {
        if let Some(last) = self.last_raw_key_id.checked_sub(1) {
            cache.predictions[last as usize].next = raw_key_id + 1;
        }
        let prediction = &mut cache.predictions[raw_key_id as usize];
        if prediction.shape != shape + 1 {
            if let Some(previous) = prediction.shape.checked_sub(1) {
                let previous = previous as usize;
                if self.next_series_shape.len() <= previous {
                    self.next_series_shape.resize(previous + 1, 0);
                }
                self.next_series_shape[previous] = shape + 1;
            }
            prediction.shape = shape + 1;
        }
        self.last_raw_key_id = raw_key_id + 1;
        self.last_shape = shape + 1;
    }
}
