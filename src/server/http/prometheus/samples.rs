//! Converts a `prometheus.WriteRequest` to batches of points, without decoding it as a whole. Each series is
//! first offered to the [fast path](tidemark_line_protocol::remote_write).

use prost::Message;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_line_protocol::Points;
use tidemark_line_protocol::remote_write::{FIELD, METRIC_NAME_LABEL, SeriesDecoder};
use tidemark_model::Value;

use super::message::{Sample, decode_error, malformed, take_field};
use crate::error::ApiError;

/// Measurement of samples without a name.
const UNNAMED_METRIC_MEASUREMENT: &[u8] = b"prom_metric_not_specified";

/// Field numbers in a `WriteRequest`, and in each of its series.
const SERIES: u32 = 1;
const LABEL: u32 = 1;
const SAMPLE: u32 = 2;
const HISTOGRAM: u32 = 4;

/// Labels beyond this size cannot fit in a series key, and are not collected.
const LABELS_BYTES_MAX: usize = 80 << 10;

/// Estimated CPU time to convert one field, in nanoseconds.
const FIELD_NS: u64 = 100;
/// The same for one byte on the fast path.
const BYTE_NS: u64 = 2;

/// Returns the memory to reserve for the batches of a message of this size.
pub(super) fn batch_bytes(message_bytes: usize) -> usize {
    (12 * message_bytes + (32 << 10)).min(4 << 20)
}

/// The numbers of samples that are in no batch.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Skipped {
    /// NaN, infinities and native histograms.
    pub unsupported: u64,
    pub with_long_key: u64,
}

/// Passes the samples to `write` in batches. If the message is malformed, fails before the first batch.
pub(super) async fn for_each_batch(
    message: &[u8],
    validate_keys: bool,
    write: impl AsyncFnMut(Points),
) -> Result<Skipped, ApiError> {
    Converter::new(message, validate_keys, Some(SeriesDecoder::default()), write).run().await
}

struct Converter<'m, W> {
    /// The part of the message that starts with the current series.
    rest: &'m [u8],
    /// Whether `rest` is known to be well-formed.
    is_validated: bool,
    /// `None` only in the test that compares the two paths.
    fast_path: Option<SeriesDecoder>,
    validate_keys: bool,
    points: Points,
    /// The size at which `points` are written.
    bytes_max: usize,
    write: W,
    skipped: Skipped,
    yield_budget: YieldBudget,
}

impl<'m, W: AsyncFnMut(Points)> Converter<'m, W> {
    fn new(message: &'m [u8], validate_keys: bool, fast_path: Option<SeriesDecoder>, write: W) -> Self {
        let mut converter = Self {
            rest: message,
            is_validated: false,
            fast_path,
            validate_keys,
            points: Points::default(),
            // A batch's buffers grow by doubling.
            bytes_max: batch_bytes(message.len()) / 2,
            write,
            skipped: Skipped::default(),
            yield_budget: YieldBudget::new(),
        };
        converter.start_batch();
        converter
    }

    async fn run(mut self) -> Result<Skipped, ApiError> {
        let mut labels = Labels::default();
        while !self.rest.is_empty() {
            let mut after = self.rest;
            if let Some((_, fields)) = take_field(&mut after, &[SERIES])? {
                if self.is_full() {
                    self.flush().await?;
                }
                match self.fast_path.as_mut().and_then(|decoder| decoder.decode(fields)) {
                    Some(series) => self.skipped.unsupported += series.add_to(&mut self.points),
                    None => self.add_series(fields, &mut labels).await?,
                }
            }
            self.yield_budget.consume(FIELD_NS + BYTE_NS * (self.rest.len() - after.len()) as u64).await;
            self.rest = after;
        }
        (self.write)(self.points).await;
        Ok(self.skipped)
    }

    /// The general path, for a series in any form.
    async fn add_series(&mut self, mut fields: &'m [u8], labels: &mut Labels<'m>) -> Result<(), ApiError> {
        labels.read(fields, &self.yield_budget).await?;
        let mut series = None;
        while !fields.is_empty() {
            self.yield_budget.consume(FIELD_NS).await;
            let Some((number, content)) = take_field(&mut fields, &[SAMPLE, HISTOGRAM])? else { continue };
            let Some(Sample { value, timestamp }) = decode_sample(number, content)? else {
                self.skipped.unsupported += 1;
                continue;
            };
            if labels.bytes > LABELS_BYTES_MAX {
                self.skipped.with_long_key += 1;
                continue;
            }
            if self.is_full() {
                self.flush().await?;
                series = None;
            }
            let register = || self.points.series(labels.metric, labels.tags.iter().copied());
            let series = *series.get_or_insert_with(register);
            self.points.add(series, timestamp.saturating_mul(1_000_000), [(FIELD, Value::Float(value))]);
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
        // Keys usually take a little less space than the message.
        let key_bytes = self.rest.len().min(self.bytes_max / 8 * 5);
        self.points = Points::new(self.validate_keys).with_key_bytes(key_bytes);
    }

    async fn validate(&mut self) -> Result<(), ApiError> {
        let mut message = self.rest;
        while !message.is_empty() {
            self.yield_budget.consume(FIELD_NS).await;
            let Some((_, mut fields)) = take_field(&mut message, &[SERIES])? else { continue };
            if self.fast_path.as_mut().is_some_and(|decoder| decoder.decode(fields).is_some()) {
                self.yield_budget.consume(BYTE_NS * fields.len() as u64).await;
                continue;
            }
            while !fields.is_empty() {
                self.yield_budget.consume(FIELD_NS).await;
                match take_field(&mut fields, &[LABEL, SAMPLE, HISTOGRAM])? {
                    Some((LABEL, content)) => _ = decode_label(content)?,
                    Some((number, content)) => _ = decode_sample(number, content)?,
                    None => {}
                }
            }
        }
        Ok(())
    }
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

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use proptest::prelude::*;
    use prost::encoding::bytes;
    use tidemark_line_protocol::{Point, Rejection, Sink, SinkAction};
    use tidemark_model::series_key;

    use super::super::message::Label;
    use super::*;

    fn field(number: u32, content: Vec<u8>) -> Vec<u8> {
        let mut out = Vec::new();
        bytes::encode(number, &content, &mut out);
        out
    }

    /// Returns the fields of a series message.
    fn series(labels: &[(String, String)], samples: &[(i64, f64)]) -> Vec<Vec<u8>> {
        let labels = labels.iter().cloned().map(|(name, value)| Label { name, value }.encode_to_vec());
        let samples = samples.iter().map(|&(timestamp, value)| Sample { value, timestamp }.encode_to_vec());
        labels.map(|it| field(LABEL, it)).chain(samples.map(|it| field(SAMPLE, it))).collect()
    }

    /// Returns every point as a line, with any reason for its rejection, and what was skipped or went wrong.
    fn convert(
        message: &[u8],
        validate_keys: bool,
        fast_path: Option<SeriesDecoder>,
    ) -> (Vec<String>, Vec<Option<String>>, Result<Skipped, ApiError>) {
        struct Reasons(Vec<Option<String>>);
        impl Sink for Reasons {
            fn point(&mut self, point: &Point<'_>) -> SinkAction {
                assert_eq!(point.hash, series_key::hash(point.key));
                assert_eq!(point.layout.measurement, *series_key::measurement(point.key));
                self.0.push(None);
                SinkAction::Continue
            }

            fn reject(&mut self, _: u32, reason: &Rejection<'_>) {
                self.0.push(Some(reason.to_string()));
            }
        }
        let (mut lines, mut reasons) = (Vec::new(), Reasons(Vec::new()));
        let write = async |points: Points| {
            lines.extend((0..points.len()).map(|at| points.line(at).escape_ascii().to_string()));
            points.step(&mut 0, &mut reasons, usize::MAX);
        };
        let result = block_on(Converter::new(message, validate_keys, fast_path, write).run());
        (lines, reasons.0, result)
    }

    fn any_series() -> impl Strategy<Value = Vec<u8>> {
        let name = prop_oneof![20 => "[a-dA_]{1,3}", 1 => "time|__name__|", 1 => "[a,= \\\\\n\x7fé]{1,2}"];
        let value =
            || prop_oneof![20 => "[!-+a-c/.]{1,40}", 3 => "[a-f]{100,300}", 1 => "[a,= \\\\\n\0é]{0,3}"];
        let time = prop_oneof![9 => 1i64 << 40..1 << 41, 1 => -2i64..200, 1 => any::<i64>()];
        let number = prop_oneof![Just(0.0), Just(f64::NAN), any::<u64>().prop_map(f64::from_bits)];
        let labels = (prop::collection::vec((name, value()), 0..6), prop::option::weighted(0.95, value()));
        let swap = prop::option::weighted(0.1, any::<(usize, usize)>());
        (labels, prop::collection::vec((time, number), 0..4), swap).prop_map(
            |((mut labels, metric), samples, swap)| {
                labels.extend(metric.map(|metric| (METRIC_NAME_LABEL.to_owned(), metric)));
                labels.sort();
                let mut fields = series(&labels, &samples);
                if let (Some((a, b)), count @ 1..) = (swap, fields.len()) {
                    fields.swap(a % count, b % count);
                }
                field(SERIES, fields.concat())
            },
        )
    }

    #[test]
    fn usual_series_takes_the_fast_path() {
        let labels = [("Zone", "a"), ("__name__", "up"), ("id", &"/kubepods".repeat(20)), ("job", "node")];
        let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let message = series(&labels, &[(1 << 40, 0.0), (1 << 41, 1.5)]).concat();
        assert!(SeriesDecoder::default().decode(&message).is_some());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn fast_path_agrees_with_the_general_path(
            all_series in prop::collection::vec(any_series(), 0..5),
            change in prop::option::of(any::<(usize, u8)>()),
            validate_keys: bool,
        ) {
            let mut message = all_series.concat();
            if let (Some((at, byte)), length @ 1..) = (change, message.len()) {
                message[at % length] = byte;
            }
            let fast = convert(&message, validate_keys, Some(SeriesDecoder::default()));
            prop_assert_eq!(fast, convert(&message, validate_keys, None));
        }
    }
}
