//! Converts a remote write to batches of points, without decoding it as a whole. Each series is first offered
//! to the [fast path](tidemark_line_protocol::remote_write).

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use prost::Message;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_line_protocol::Points;
use tidemark_line_protocol::remote_write::{METRIC_NAME_LABEL, NonFinite, SeriesDecoder};

use super::message::{Sample, decode_error};
use super::write_message::{FIELD_NS, Item, WriteMessage};
use crate::error::ApiError;

/// Measurement of samples without a name.
const UNNAMED_METRIC_MEASUREMENT: &[u8] = b"prom_metric_not_specified";

/// Labels beyond this size cannot fit in a series key, and are not collected.
const LABELS_BYTES_MAX: usize = 80 << 10;

/// Limits on the number and length of the names in [`Skipped::histogram_metrics`].
const HISTOGRAM_METRICS_MAX: usize = 1_000;
const HISTOGRAM_METRIC_BYTES_MAX: usize = 256;

/// Estimated CPU time for one byte on the fast path, in nanoseconds.
const BYTE_NS: u64 = 2;

/// Returns the memory to reserve for the batches of a message of this expanded size.
pub(super) fn batch_bytes(message_bytes: usize) -> usize {
    (12 * message_bytes + (32 << 10)).min(4 << 20)
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    pub validate_keys: bool,
    pub non_finite: NonFinite,
    /// Whether to store [edits](tidemark_model::label), which a node of 0.2.0 would return as labels.
    pub has_exact_labels: bool,
}

/// What a message holds that is in no batch.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Skipped<'m> {
    pub non_finite: u64,
    pub with_long_key: u64,
    pub histograms: u64,
    pub histogram_metrics: BTreeSet<&'m [u8]>,
    /// Always 0 in 1.0.
    pub exemplars: u64,
}

impl<'m> Skipped<'m> {
    fn add_histogram(&mut self, metric: &'m [u8]) {
        self.histograms += 1;
        if self.histogram_metrics.len() < HISTOGRAM_METRICS_MAX {
            self.histogram_metrics.insert(&metric[..metric.len().min(HISTOGRAM_METRIC_BYTES_MAX)]);
        }
    }
}

/// Passes the samples to `write` in batches. If the message is malformed, fails before the first batch.
pub(super) async fn for_each_batch<'m>(
    message: &'m WriteMessage<'m>,
    options: Options,
    write: impl AsyncFnMut(Points),
) -> Result<Skipped<'m>, ApiError> {
    Converter::new(message, options, Some(SeriesDecoder::default()), write).run().await
}

struct Converter<'m, W> {
    message: &'m WriteMessage<'m>,
    /// The part of the message that starts with the current series.
    rest: &'m [u8],
    /// Whether `rest` is known to be well-formed.
    is_validated: bool,
    /// `None` only in the test that compares the two paths.
    fast_path: Option<SeriesDecoder>,
    options: Options,
    points: Points,
    /// The size at which `points` are written.
    bytes_max: usize,
    write: W,
    skipped: Skipped<'m>,
    yield_budget: YieldBudget,
}

impl<'m, W: AsyncFnMut(Points)> Converter<'m, W> {
    fn new(
        message: &'m WriteMessage<'m>,
        options: Options,
        fast_path: Option<SeriesDecoder>,
        write: W,
    ) -> Self {
        let mut converter = Self {
            message,
            rest: message.fields,
            is_validated: false,
            fast_path,
            options,
            points: Points::default(),
            // A batch's buffers grow by doubling.
            bytes_max: batch_bytes(message.expanded_bytes) / 2,
            write,
            skipped: Skipped::default(),
            yield_budget: YieldBudget::new(),
        };
        converter.start_batch();
        converter
    }

    async fn run(mut self) -> Result<Skipped<'m>, ApiError> {
        let (message, mut labels) = (self.message, Labels::default());
        while !self.rest.is_empty() {
            let (mut after, mut key_bytes) = (self.rest, 0);
            if let Some(fields) = message.take_series(&mut after)? {
                if self.is_full() {
                    self.flush().await?;
                }
                match self.fast_path.as_mut().and_then(|decoder| message.decode(decoder, fields)) {
                    Some(series) => {
                        key_bytes = series.key_bytes();
                        self.skipped.non_finite += series.add_to(&mut self.points, self.options.non_finite);
                    }
                    None => self.add_series(fields, &mut labels).await?,
                }
            }
            let bytes = key_bytes.max(self.rest.len() - after.len());
            self.yield_budget.consume(FIELD_NS + BYTE_NS * bytes as u64).await;
            self.rest = after;
        }
        (self.write)(self.points).await;
        Ok(self.skipped)
    }

    /// The general path, for a series in any form.
    async fn add_series(&mut self, mut fields: &'m [u8], labels: &mut Labels<'m>) -> Result<(), ApiError> {
        labels.clear();
        self.message
            .for_each_label(fields, &self.yield_budget, |name, value| labels.push(name, value))
            .await?;
        let mut series = None;
        while !fields.is_empty() {
            self.yield_budget.consume(FIELD_NS).await;
            let Sample { value, timestamp } = match self.message.take_item(&mut fields)? {
                Some(Item::Sample(sample)) => Sample::decode(sample).map_err(decode_error)?,
                Some(Item::Histogram) => {
                    self.skipped.add_histogram(labels.metric);
                    continue;
                }
                Some(Item::Exemplar) => {
                    self.skipped.exemplars += 1;
                    continue;
                }
                None => continue,
            };
            if self.options.non_finite.skips(value) {
                self.skipped.non_finite += 1;
                continue;
            }
            if labels.bytes > LABELS_BYTES_MAX {
                self.skipped.with_long_key += 1;
                continue;
            }
            if self.is_full() {
                self.flush().await?;
                series = None;
            }
            let register = || match self.options.has_exact_labels {
                true => self.points.exact_series(labels.metric, &labels.tags),
                false => self.points.series(labels.metric, labels.tags.iter().copied()),
            };
            let series = *series.get_or_insert_with(register);
            self.points.add_sample(series, timestamp.saturating_mul(1_000_000), value);
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.points.allocated_bytes() >= self.bytes_max
    }

    /// Writes the points so far, provided that the rest of the message is well-formed.
    async fn flush(&mut self) -> Result<(), ApiError> {
        if !std::mem::replace(&mut self.is_validated, true) {
            self.validate().await?;
        }
        (self.write)(std::mem::take(&mut self.points)).await;
        self.start_batch();
        Ok(())
    }

    fn start_batch(&mut self) {
        // Keys usually take a little less space than the expanded message.
        let share = self.rest.len() as f64 / self.message.fields.len().max(1) as f64;
        let key_bytes = ((self.message.expanded_bytes as f64 * share) as usize).min(self.bytes_max / 8 * 5);
        self.points = Points::new(self.options.validate_keys).with_key_bytes(key_bytes);
    }

    async fn validate(&mut self) -> Result<(), ApiError> {
        let (message, mut rest) = (self.message, self.rest);
        while !rest.is_empty() {
            self.yield_budget.consume(FIELD_NS).await;
            let Some(mut fields) = message.take_series(&mut rest)? else { continue };
            if let Some(series) = self.fast_path.as_mut().and_then(|decoder| message.decode(decoder, fields))
            {
                self.yield_budget.consume(BYTE_NS * series.key_bytes().max(fields.len()) as u64).await;
                continue;
            }
            message.for_each_label(fields, &self.yield_budget, |_, _| {}).await?;
            while !fields.is_empty() {
                self.yield_budget.consume(FIELD_NS).await;
                if let Some(Item::Sample(sample)) = message.take_item(&mut fields)? {
                    Sample::decode(sample).map_err(decode_error)?;
                }
            }
        }
        Ok(())
    }
}

/// The labels of one series.
#[derive(Default)]
struct Labels<'a> {
    metric: &'a [u8],
    /// Incomplete if `bytes` exceeds [`LABELS_BYTES_MAX`].
    tags: Vec<(&'a [u8], &'a [u8])>,
    bytes: usize,
}

impl<'a> Labels<'a> {
    fn clear(&mut self) {
        (self.metric, self.bytes) = (UNNAMED_METRIC_MEASUREMENT, 0);
        self.tags.clear();
    }

    fn push(&mut self, name: &'a [u8], value: &'a [u8]) {
        if name == METRIC_NAME_LABEL.as_bytes() {
            self.metric = value;
        }
        if !value.is_empty() && self.bytes <= LABELS_BYTES_MAX {
            self.bytes += name.len() + value.len() + ",=".len();
            self.tags.push((name, value));
        }
    }
}
