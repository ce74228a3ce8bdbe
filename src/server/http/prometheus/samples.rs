//! Converts a `prometheus.WriteRequest` to batches of points, without decoding it as a whole.

use prost::Message;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_line_protocol::Points;
use tidemark_model::Value;

use super::message::{Sample, decode_error, malformed, take_field};
use crate::error::ApiError;

/// The label that holds a metric's name.
pub(super) const METRIC_NAME_LABEL: &str = "__name__";

/// Measurement of samples without a name.
const UNNAMED_METRIC_MEASUREMENT: &[u8] = b"prom_metric_not_specified";

const FIELD: &[u8] = b"value";

/// Field numbers in a `WriteRequest`, and in each of its series.
const SERIES: u32 = 1;
const LABEL: u32 = 1;
const SAMPLE: u32 = 2;
const HISTOGRAM: u32 = 4;

/// Labels beyond this size cannot fit in a series key, and are not collected.
const LABELS_BYTES_MAX: usize = 80 << 10;

/// Estimated CPU time to convert one field, in nanoseconds.
const FIELD_NS: u64 = 100;

/// Returns the memory to reserve for the batches of a message of this size.
pub(super) fn batch_bytes(message_bytes: usize) -> usize {
    (12 * message_bytes + (32 << 10)).min(3 << 20)
}

/// The numbers of samples that are in no batch.
#[derive(Default)]
pub(super) struct Skipped {
    /// NaN, infinities and native histograms.
    pub unsupported: u64,
    pub with_long_key: u64,
}

/// Passes the samples to `write` in batches. If the message is malformed, fails before the first batch.
pub(super) async fn for_each_batch(
    message: &[u8],
    validate_keys: bool,
    mut write: impl AsyncFnMut(Points),
) -> Result<Skipped, ApiError> {
    let (mut points, mut skipped) = (Points::new(validate_keys), Skipped::default());
    let (mut rest, mut labels, mut is_validated) = (message, Labels::default(), false);
    // A batch's buffers grow by doubling.
    let (bytes_max, yield_budget) = (batch_bytes(message.len()) * 2 / 3, YieldBudget::new());
    while !rest.is_empty() {
        yield_budget.consume(FIELD_NS).await;
        let Some((_, mut fields)) = take_field(&mut rest, &[SERIES])? else { continue };
        labels.read(fields, &yield_budget).await?;
        let mut series = None;
        while !fields.is_empty() {
            yield_budget.consume(FIELD_NS).await;
            let Some((number, content)) = take_field(&mut fields, &[SAMPLE, HISTOGRAM])? else { continue };
            let Some(sample) = decode_sample(number, content)? else {
                skipped.unsupported += 1;
                continue;
            };
            if labels.bytes > LABELS_BYTES_MAX {
                skipped.with_long_key += 1;
                continue;
            }
            if points.allocated_bytes() >= bytes_max {
                if !std::mem::replace(&mut is_validated, true) {
                    validate(message, &yield_budget).await?;
                }
                write(std::mem::replace(&mut points, Points::new(validate_keys))).await;
                series = None;
            }
            let series =
                *series.get_or_insert_with(|| points.series(labels.metric, labels.tags.iter().copied()));
            points.add(
                series,
                sample.timestamp.saturating_mul(1_000_000),
                [(FIELD, Value::Float(sample.value))],
            );
        }
    }
    write(points).await;
    Ok(skipped)
}

async fn validate(mut message: &[u8], yield_budget: &YieldBudget) -> Result<(), ApiError> {
    while !message.is_empty() {
        yield_budget.consume(FIELD_NS).await;
        let Some((_, mut fields)) = take_field(&mut message, &[SERIES])? else { continue };
        while !fields.is_empty() {
            yield_budget.consume(FIELD_NS).await;
            match take_field(&mut fields, &[LABEL, SAMPLE, HISTOGRAM])? {
                Some((LABEL, content)) => _ = decode_label(content)?,
                Some((number, content)) => _ = decode_sample(number, content)?,
                None => {}
            }
        }
    }
    Ok(())
}

/// Returns `None` for a sample that cannot be stored.
fn decode_sample(number: u32, content: &[u8]) -> Result<Option<Sample>, ApiError> {
    if number == HISTOGRAM {
        return Ok(None);
    }
    Ok(Some(Sample::decode(content).map_err(decode_error)?).filter(|sample| sample.value.is_finite()))
}

fn decode_label(mut label: &[u8]) -> Result<(&[u8], &[u8]), ApiError> {
    let mut parts: [&[u8]; 2] = [b"", b""];
    while !label.is_empty() {
        let Some((number, text)) = take_field(&mut label, &[1, 2])? else { continue };
        if !text.is_ascii() && str::from_utf8(text).is_err() {
            return Err(malformed("invalid string value: data is not UTF-8 encoded"));
        }
        parts[number as usize - 1] = text;
    }
    Ok(parts.into())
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
    async fn read(&mut self, mut series: &'a [u8], yield_budget: &YieldBudget) -> Result<(), ApiError> {
        (self.metric, self.bytes) = (UNNAMED_METRIC_MEASUREMENT, 0);
        self.tags.clear();
        while !series.is_empty() {
            yield_budget.consume(FIELD_NS).await;
            let Some((_, label)) = take_field(&mut series, &[LABEL])? else { continue };
            let (name, value) = decode_label(label)?;
            if name == METRIC_NAME_LABEL.as_bytes() {
                self.metric = value;
            }
            if !value.is_empty() && self.bytes <= LABELS_BYTES_MAX {
                self.bytes += name.len() + value.len() + ",=".len();
                self.tags.push((name, value));
            }
        }
        Ok(())
    }
}
