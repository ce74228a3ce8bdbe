//! The message of a remote write, in either version of the protocol, and the labels of its series.
//!
//! ```text
//!          1.0: prometheus.WriteRequest               2.0: io.prometheus.write.v2.Request
//! request  1 series                                   4 symbols, 5 series
//! series   1 labels, 2 samples                        1 references to symbols, two per label, 2 samples
//!          3 exemplars, 4 histograms                  3 histograms, 4 exemplars
//! ```
//!
//! A short 2.0 message can refer to a long symbol many times. It is therefore measured before anything is
//! copied, and its limits and batches are those of a 1.0 message with the same series.

use std::ops::Range;

use prost::encoding::{WireType, decode_key, decode_varint};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_line_protocol::remote_write::{DecodedSeries, SeriesDecoder, Symbols};
use tidemark_memory::Reservation;
use tidemark_model::varint::take_varint;

use super::message::{decode_error, malformed, take_field};
use crate::error::ApiError;

/// Field numbers in a request.
const V1_SERIES: u32 = 1;
const V2_SYMBOL: u32 = 4;
const V2_SERIES: u32 = 5;

/// Field numbers in a series.
const LABELS: u32 = 1;
const SAMPLE: u32 = 2;
const V1_HISTOGRAM: u32 = 4;
const V2_HISTOGRAM: u32 = 3;
const V2_EXEMPLAR: u32 = 4;

/// What 1.0 adds to a label's name or value: its key and length, and half of those of the label.
const FRAMING_BYTES: u64 = 3;

/// Estimated CPU time to convert one field, in nanoseconds.
pub(super) const FIELD_NS: u64 = 100;
/// The same for skipping a field or looking up a symbol.
const SKIP_NS: u64 = 10;
/// The references that are measured without yielding.
const REFERENCES_PER_STEP: u64 = 1_024;

/// A decompressed request.
pub(super) struct WriteMessage<'m> {
    /// The part that has the series.
    pub fields: &'m [u8],
    /// `None` in 1.0.
    symbols: Option<Symbols<'m>>,
    /// The size with every label written out.
    pub expanded_bytes: usize,
    /// The memory of the request and of the index of its symbols.
    pub held_bytes: usize,
}

/// What a series holds besides its labels.
pub(super) enum Item<'m> {
    /// An encoded `Sample`.
    Sample(&'m [u8]),
    Histogram,
    /// Reported only for 2.0, because 1.0 cannot tell the sender what was stored.
    Exemplar,
}

impl<'m> WriteMessage<'m> {
    pub(super) fn v1(request: &'m [u8]) -> Self {
        Self { fields: request, symbols: None, expanded_bytes: request.len(), held_bytes: request.len() }
    }

    /// Indexes the symbols, for which it grows `memory` to `held_bytes`, and measures the series. Fails with
    /// 413 as soon as they expand beyond `bytes_max`, which must be below 4 GiB.
    pub(super) async fn v2(
        request: &'m [u8],
        bytes_max: u64,
        memory: &mut Reservation,
    ) -> Result<Self, ApiError> {
        let yield_budget = YieldBudget::new();
        let Outline { symbol_count, symbols: symbol_range, series } = outline(request, &yield_budget).await?;
        let held_bytes = request.len() + symbol_count * Symbols::ENTRY_BYTES;
        // As for the message, half of the limit is left for what it decodes into.
        if 2 * held_bytes as u64 > memory.limit() {
            return Err(ApiError::exceeds_memory(memory.limit()));
        }
        if held_bytes as u64 > memory.bytes() {
            memory.grow_to(held_bytes as u64, held_bytes as u64).await?;
        }
        let mut symbols = Symbols::with_capacity(request, symbol_count);
        let mut rest = &request[symbol_range.clone()];
        while !rest.is_empty() {
            yield_budget.consume(SKIP_NS).await;
            if let Some((_, symbol)) = take_field(&mut rest, &[V2_SYMBOL])? {
                symbols.push(symbol_range.end - rest.len() - symbol.len(), symbol.len());
            }
        }
        let fields = &request[series];
        let bytes_max = bytes_max.min(memory.limit() / 2);
        let expanded_bytes = measure(fields, &symbols, bytes_max, &yield_budget).await? as usize;
        Ok(Self { fields, symbols: Some(symbols), expanded_bytes, held_bytes })
    }

    /// Takes the next of the request's `fields`. Returns its content if it is a series.
    #[inline(always)]
    pub(super) fn take_series(&self, fields: &mut &'m [u8]) -> Result<Option<&'m [u8]>, ApiError> {
        let number = if self.symbols.is_some() { V2_SERIES } else { V1_SERIES };
        Ok(take_field(fields, &[number])?.map(|(_, series)| series))
    }

    /// Offers a series to the fast path.
    #[inline(always)]
    pub(super) fn decode<'d>(
        &self,
        decoder: &'d mut SeriesDecoder,
        series: &[u8],
    ) -> Option<DecodedSeries<'d>> {
        match &self.symbols {
            None => decoder.decode_v1(series),
            Some(symbols) => decoder.decode_v2(series, symbols),
        }
    }

    /// Takes the next field of a series. Returns `None` for labels, metadata and unknown fields.
    pub(super) fn take_item(&self, series: &mut &'m [u8]) -> Result<Option<Item<'m>>, ApiError> {
        let (wanted, histogram): (&[u32], _) = match self.symbols {
            None => (&[SAMPLE, V1_HISTOGRAM], V1_HISTOGRAM),
            Some(_) => (&[SAMPLE, V2_HISTOGRAM, V2_EXEMPLAR], V2_HISTOGRAM),
        };
        Ok(take_field(series, wanted)?.map(|(number, content)| match number {
            SAMPLE => Item::Sample(content),
            _ if number == histogram => Item::Histogram,
            _ => Item::Exemplar,
        }))
    }

    /// Calls `visit` with the name and value of each label of a series. Both are UTF-8.
    pub(super) async fn for_each_label(
        &self,
        mut series: &'m [u8],
        yield_budget: &YieldBudget,
        mut visit: impl FnMut(&'m [u8], &'m [u8]),
    ) -> Result<(), ApiError> {
        let mut pending_name = None;
        while !series.is_empty() {
            yield_budget.consume(FIELD_NS).await;
            let Some(symbols) = &self.symbols else {
                if let Some((_, label)) = take_field(&mut series, &[LABELS])? {
                    let (name, value) = decode_label(label)?;
                    visit(name, value);
                }
                continue;
            };
            let mut references = take_references(&mut series)?;
            while !references.is_empty() {
                let text = check_utf8(take_symbol(&mut references, symbols)?)?;
                yield_budget.consume(SKIP_NS + text.len() as u64).await;
                match pending_name.take() {
                    Some(name) => visit(name, text),
                    None => pending_name = Some(text),
                }
            }
        }
        Ok(())
    }
}

/// Where the parts of a 2.0 request are. The symbols usually precede the series, but the two may be mixed.
#[derive(Default)]
struct Outline {
    symbol_count: usize,
    symbols: Range<usize>,
    series: Range<usize>,
}

async fn outline(request: &[u8], yield_budget: &YieldBudget) -> Result<Outline, ApiError> {
    let (mut outline, mut rest) = (Outline::default(), request);
    while !rest.is_empty() {
        yield_budget.consume(SKIP_NS).await;
        let start = request.len() - rest.len();
        let range = match take_field(&mut rest, &[V2_SYMBOL, V2_SERIES, V1_SERIES])? {
            Some((V2_SYMBOL, _)) => {
                outline.symbol_count += 1;
                &mut outline.symbols
            }
            Some((V2_SERIES, _)) => &mut outline.series,
            // 2.0 reserves this number. Skipping it would acknowledge samples that are not stored.
            Some(_) => return Err(malformed("Content-Type names remote write 2.0, but the body is 1.0")),
            None => continue,
        };
        if range.end == 0 {
            range.start = start;
        }
        range.end = request.len() - rest.len();
    }
    Ok(outline)
}

/// Checks the references of all series in `fields`, and returns their size with every label written out.
async fn measure(
    mut fields: &[u8],
    symbols: &Symbols<'_>,
    bytes_max: u64,
    yield_budget: &YieldBudget,
) -> Result<u64, ApiError> {
    let mut total_bytes = fields.len() as u64;
    while !fields.is_empty() {
        yield_budget.consume(SKIP_NS).await;
        let Some((_, mut series)) = take_field(&mut fields, &[V2_SERIES])? else { continue };
        let (mut references, mut total_count): (&[u8], _) = (&[], 0);
        while !(references.is_empty() && series.is_empty()) {
            if references.is_empty() {
                references = take_references(&mut series)?;
            }
            let (count, bytes) = measure_references(&mut references, symbols)?;
            (total_count, total_bytes) = (total_count + count, total_bytes + bytes);
            if total_bytes > bytes_max {
                return Err(too_large(bytes_max));
            }
            yield_budget.consume(SKIP_NS * (1 + count)).await;
        }
        if total_count % 2 == 1 {
            return Err(malformed("a series has an odd number of label references"));
        }
    }
    Ok(total_bytes)
}

/// Takes up to [`REFERENCES_PER_STEP`] references. Returns their number, and the size of their text in 1.0.
#[inline]
fn measure_references(references: &mut &[u8], symbols: &Symbols<'_>) -> Result<(u64, u64), ApiError> {
    let (mut rest, mut count, mut bytes) = (*references, 0, 0);
    while !rest.is_empty() && count < REFERENCES_PER_STEP {
        bytes += take_symbol(&mut rest, symbols)?.len() as u64;
        count += 1;
    }
    *references = rest;
    Ok((count, bytes + FRAMING_BYTES * count))
}

fn too_large(bytes_max: u64) -> ApiError {
    let text = format!(
        "{}: with its labels written out, the request exceeds {bytes_max} bytes; lower \
         max_samples_per_send, or raise [http] max-body-size and [engine] memory",
        ApiError::body_too_large()
    );
    ApiError::new(413, text)
}

/// Takes the next field of a 2.0 series. Returns the references in it as varints, whether or not they are
/// packed.
#[inline(always)]
fn take_references<'m>(series: &mut &'m [u8]) -> Result<&'m [u8], ApiError> {
    let mut rest = *series;
    if rest.first().is_some_and(|key| key & 7 == WireType::Varint as u8)
        && decode_key(&mut rest).map_err(decode_error)?.0 == LABELS
    {
        *series = rest;
        decode_varint(series).map_err(decode_error)?;
        return Ok(&rest[..rest.len() - series.len()]);
    }
    Ok(take_field(series, &[LABELS])?.map_or(&[], |(_, references)| references))
}

#[inline(always)]
fn take_symbol<'m>(references: &mut &[u8], symbols: &Symbols<'m>) -> Result<&'m [u8], ApiError> {
    let reference = take_varint(references).ok_or_else(|| malformed("invalid varint"))?;
    symbols.get(reference).ok_or_else(|| missing_symbol(reference))
}

#[cold]
fn missing_symbol(reference: u64) -> ApiError {
    malformed(&format!("a label refers to symbol {reference}, which the request does not have"))
}

fn decode_label(mut label: &[u8]) -> Result<(&[u8], &[u8]), ApiError> {
    let mut parts: [&[u8]; 2] = [b"", b""];
    while !label.is_empty() {
        let Some((number, text)) = take_field(&mut label, &[1, 2])? else { continue };
        parts[number as usize - 1] = check_utf8(text)?;
    }
    Ok(parts.into())
}

fn check_utf8(text: &[u8]) -> Result<&[u8], ApiError> {
    match text.is_ascii() || str::from_utf8(text).is_ok() {
        true => Ok(text),
        false => Err(malformed("invalid string value: data is not UTF-8 encoded")),
    }
}
