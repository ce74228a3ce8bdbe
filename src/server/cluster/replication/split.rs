//! Splits writes that exceed a replica's memory limits for inbound requests or for writes in progress.
//!
//! Nodes can have different limits, so the sender learns about a limit only from a rejection. It then
//! halves the list of batches, and after that the rows of a batch, until each part fits or is a single row.
//!
//! All parts of a batch keep the batch's version. If two rows for the same series and time were in different
//! parts and only the first part arrived, the replica would ignore the second row during repair, because its
//! version is not higher. Such rows are therefore merged before the batch is split, so a replica stores each
//! point in its final form or not at all. Parts are sent one at a time. Once a part fails with a retryable
//! error, the remaining parts of its batch are not sent.
//!
//! A part does not stand for its batch in a replica's coverage, but only for itself. Replicas that have
//! stored different parts, or the whole batch, therefore fetch from each other.

use std::borrow::Cow;
use std::collections::BTreeMap;

use hashbrown::HashMap;
use tidemark_engine::data::batch::RowRef;
use tidemark_engine::data::coverage::Span;
use tidemark_engine::data::{Batch, BatchBuilder};
use tidemark_model::FieldType;
use tidemark_model::point::value_length;

/// A replica's response for one batch.
pub(crate) trait Response {
    fn is_stored(&self) -> bool;

    /// Returns whether the request that held the batch exceeds a fixed limit, so that a retry cannot succeed.
    fn is_too_large(&self) -> bool;
}

/// A batch or some of its rows, with the batch's position in the caller's list.
pub(crate) type Part<'a> = (usize, Cow<'a, Batch>);

/// Sends `batches` in one request, or in as many as the replica needs. `send` returns one response per part.
///
/// Returns one response per batch. "Too large" means that all rows are stored except those that exceed the
/// limit on their own. After any other failure, or an error from `send`, some rows may be stored and the
/// whole batch must be resent.
pub(crate) async fn send_in_parts<'a, R: Response, E>(
    batches: impl Iterator<Item = &'a Batch>,
    send: impl AsyncFn(&[Part<'a>]) -> Result<Vec<R>, E>,
) -> Result<Vec<R>, E> {
    let all_parts: Vec<Part<'a>> = batches.map(Cow::Borrowed).enumerate().collect();
    let mut responses: Vec<Option<R>> = all_parts.iter().map(|_| None).collect();
    // A stack of the requests still to send. The last element is sent next.
    let mut requests = vec![all_parts];
    while let Some(mut parts) = requests.pop() {
        parts.retain(|(index, _)| {
            responses[*index].as_ref().is_none_or(|r| r.is_stored() || r.is_too_large())
        });
        if parts.is_empty() {
            continue;
        }
        let (received, is_single_part) = (send(&parts).await?, parts.len() == 1);
        let mut rejected = Vec::new();
        for ((index, batch), response) in parts.into_iter().zip(received) {
            if response.is_too_large() && !is_single_part {
                rejected.push((index, batch));
            } else if response.is_too_large() && batch.row_count() > 1 {
                let merged = matches!(batch, Cow::Borrowed(_)).then(|| merge_duplicates(&batch)).flatten();
                let halves = split_in_half(merged.as_ref().unwrap_or(&batch));
                requests.extend(halves.into_iter().rev().map(|half| vec![(index, Cow::Owned(half))]));
            } else if responses[index].is_none() || !response.is_stored() {
                responses[index] = Some(response);
            }
        }
        if !rejected.is_empty() {
            let second = rejected.split_off(rejected.len() / 2);
            requests.extend([second, rejected]);
        }
    }
    Ok(responses.into_iter().map(|response| response.expect("BUG: a batch without a response")).collect())
}

/// Returns an equivalent batch with one row per series and time, or `None` if that is already the case.
fn merge_duplicates(batch: &Batch) -> Option<Batch> {
    let (keys, mut builder) = (batch.series().decode_all(), BatchBuilder::new());
    // The series table may list a key more than once.
    let mut by_key = HashMap::new();
    let series: Vec<u32> = (0..batch.series_count() as u32)
        .map(|at| keys.get(at))
        .map(|(hash, key)| *by_key.entry(key).or_insert_with(|| builder.add_series(hash, key)))
        .collect();
    let point_of = |row: &RowRef<'_>| (series[row.series as usize], row.timestamp);
    let mut rows: Vec<_> = batch.rows().collect();
    // The sort is stable, so the rows of a point stay in order.
    rows.sort_by_key(point_of);
    if rows.windows(2).all(|pair| point_of(&pair[0]) != point_of(&pair[1])) {
        return None;
    }
    let mut layouts = HashMap::new();
    for rows in rows.chunk_by(|a, b| point_of(a) == point_of(b)) {
        let ((series, timestamp), measurement) =
            (point_of(&rows[0]), batch.layout(rows[0].layout).measurement());
        // A row's layout (its measurement with its field names and types) holds a limited number of fields. A
        // point with more needs several rows, which share no field.
        for fields in last_values(batch, rows).chunks(u16::MAX.into()) {
            let (names, values): (Vec<_>, Vec<_>) = fields.iter().copied().unzip();
            let layout = *layouts
                .entry((measurement, names.clone()))
                .or_insert_with(|| builder.add_layout(measurement, names.into_iter()));
            builder.add_row(series, layout, timestamp, &values.concat());
        }
    }
    Some(finish_like(batch, builder))
}

/// A field's type and name.
type Field<'a> = (FieldType, &'a [u8]);

/// Returns each field of `rows` with its last value, encoded.
fn last_values<'a>(batch: &'a Batch, rows: &[RowRef<'a>]) -> Vec<(Field<'a>, &'a [u8])> {
    let mut last = BTreeMap::new();
    for row in rows {
        let mut rest = row.values;
        for (field_type, name) in batch.layout(row.layout).fields() {
            let length = value_length(rest, field_type).expect("BUG: a validated row is malformed");
            last.insert((field_type, name), &rest[..length]);
            rest = &rest[length..];
        }
    }
    last.into_iter().collect()
}

/// Returns the first and the second half of a batch's rows, each with only the series and row layouts that it
/// uses. An empty half is omitted.
fn split_in_half(batch: &Batch) -> Vec<Batch> {
    let (keys, mut rows) = (batch.series().decode_all(), batch.rows());
    let counts = [batch.row_count() / 2, batch.row_count().div_ceil(2)];
    let half = |count| {
        let mut builder = BatchBuilder::new();
        let (mut series, mut layouts) = (vec![None; batch.series_count()], vec![None; batch.layout_count()]);
        for row in rows.by_ref().take(count) {
            let series = *series[row.series as usize].get_or_insert_with(|| {
                let (hash, key) = keys.get(row.series);
                builder.add_series(hash, key)
            });
            let layout = *layouts[row.layout as usize].get_or_insert_with(|| {
                let layout = batch.layout(row.layout);
                let fields: Vec<_> = layout.fields().collect();
                builder.add_layout(layout.measurement(), fields.into_iter())
            });
            builder.add_row(series, layout, row.timestamp, row.values);
        }
        finish_like(batch, builder)
    };
    counts.into_iter().filter(|count| *count > 0).map(half).collect()
}

/// Finishes a batch with the version and flags of `original`.
fn finish_like(original: &Batch, mut builder: BatchBuilder) -> Batch {
    let version = original.version();
    let mut batch = builder.finish(version.timestamp, version.issuer);
    if original.are_types_checked() {
        batch.mark_types_checked();
    }
    if original.span().is_some() {
        batch.set_span(Span::standalone(original.version(), batch.as_bytes()));
    }
    batch
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_lite::future::block_on;
    use tidemark_model::SeriesKey;

    use super::super::remote_write::ReplicaWriteResult;
    use super::*;

    /// The mock replica rejects a request as busy if it is within the size limit and has a row of this size.
    const BUSY: i64 = 0;

    /// Returns a batch whose timestamps stand for the sizes of its rows.
    fn batch(sizes: &[i64]) -> Batch {
        let mut builder = BatchBuilder::new();
        let key = SeriesKey::build(b"m", &[]);
        let series = builder.add_series(key.hash(), &key.0);
        let layout = builder.add_layout(b"m", [(FieldType::Boolean, &b"v"[..])].into_iter());
        sizes.iter().for_each(|size| builder.add_row(series, layout, *size, &[1]));
        let mut batch = builder.finish(7, 1);
        batch.mark_types_checked();
        batch
    }

    /// Sends batches to a replica that accepts requests up to size 10.
    fn check(batches: &[&[i64]], expected_requests: &[&[i64]], expected: &[ReplicaWriteResult]) {
        let batches: Vec<_> = batches.iter().map(|sizes| batch(sizes)).collect();
        let stored = RefCell::new(Vec::new());
        let responses = block_on(send_in_parts(batches.iter(), async |parts: &[Part<'_>]| {
            assert!(parts.iter().all(|(_, part)| part.are_types_checked()
                && part.version() == tidemark_engine::data::Version::new(7, 1)));
            let sizes: Vec<_> =
                parts.iter().flat_map(|(_, part)| part.rows()).map(|row| row.timestamp).collect();
            let response = if sizes.iter().sum::<i64>() > 10 {
                ReplicaWriteResult::TooLarge(String::new())
            } else if sizes.contains(&BUSY) {
                ReplicaWriteResult::Rejected(String::new())
            } else {
                stored.borrow_mut().push(sizes);
                ReplicaWriteResult::Stored
            };
            Ok::<_, ()>(vec![response; parts.len()])
        }));
        assert_eq!(responses.as_deref(), Ok(expected));
        assert_eq!(*stored.borrow(), expected_requests);
    }

    #[test]
    fn parts_are_stored_in_order_until_one_must_be_retried() {
        let (stored, too_large, busy) = (
            || ReplicaWriteResult::Stored,
            || ReplicaWriteResult::TooLarge(String::new()),
            || ReplicaWriteResult::Rejected(String::new()),
        );
        check(&[&[1, 2], &[3]], &[&[1, 2, 3]], &[stored(), stored()]);
        check(&[&[9], &[4], &[5]], &[&[9], &[4, 5]], &[stored(), stored(), stored()]);
        check(&[&[4, 5, 6, 7, 3]], &[&[4, 5], &[6], &[7, 3]], &[stored()]);
        check(&[&[1, 11, 2], &[3]], &[&[1], &[2], &[3]], &[too_large(), stored()]);
        check(&[&[11, BUSY, 9, 8], &[3]], &[&[3]], &[busy(), stored()]);
        // Rows with equal timestamps are merged.
        check(&[&[6, 6]], &[&[6]], &[stored()]);
        check(&[&[6, 11, 5, 6]], &[&[5], &[6]], &[too_large()]);
    }
}
