//! Splitting of writes that are too large for a replica's request pool or write pool.
//!
//! Nodes can have pools of different sizes, so the sender learns a limit only from a rejection. It then
//! halves the list of batches, and after that the rows of a batch, until each part fits or is a single row.
//!
//! The parts of a batch keep its version, and among equal versions the last to arrive wins. They are
//! therefore sent one at a time, in row order, and none is sent after a part that must be retried.

use std::borrow::Cow;

use tidemark_engine::model::{Batch, BatchBuilder};

/// A replica's response for one batch.
pub trait Response {
    fn is_stored(&self) -> bool;

    /// Returns whether the request that held the batch can never fit.
    fn is_too_large(&self) -> bool;
}

/// A batch or some of its rows, with the batch's position in the caller's list.
pub type Part<'a> = (usize, Cow<'a, Batch>);

/// Sends `batches` in one request, or in as many as the replica needs. `send` returns one response per part.
///
/// Returns one response per batch. "Too large" means that all rows are stored except those that can never be.
/// After any other failure, or an error from `send`, some rows may be stored and the whole batch must be
/// resent.
pub async fn send_in_parts<'a, R: Response, E>(
    batches: impl Iterator<Item = &'a Batch>,
    send: impl AsyncFn(&[Part<'a>]) -> Result<Vec<R>, E>,
) -> Result<Vec<R>, E> {
    let all: Vec<Part<'a>> = batches.map(Cow::Borrowed).enumerate().collect();
    let mut responses: Vec<Option<R>> = all.iter().map(|_| None).collect();
    // A stack: the next request is the last one.
    let mut requests = vec![all];
    while let Some(mut parts) = requests.pop() {
        parts.retain(|(at, _)| responses[*at].as_ref().is_none_or(|r| r.is_stored() || r.is_too_large()));
        if parts.is_empty() {
            continue;
        }
        let (received, is_alone) = (send(&parts).await?, parts.len() == 1);
        let mut rejected = Vec::new();
        for ((at, batch), response) in parts.into_iter().zip(received) {
            if response.is_too_large() && !is_alone {
                rejected.push((at, batch));
            } else if response.is_too_large() && batch.row_count() > 1 {
                requests.extend(halves(&batch).into_iter().rev().map(|half| vec![(at, Cow::Owned(half))]));
            } else if responses[at].is_none() || !response.is_stored() {
                responses[at] = Some(response);
            }
        }
        if !rejected.is_empty() {
            let second = rejected.split_off(rejected.len() / 2);
            requests.extend([second, rejected]);
        }
    }
    Ok(responses.into_iter().map(|response| response.expect("BUG: a batch without a response")).collect())
}

/// Returns the first and the second half of a batch's rows, each with only the series and shapes that it
/// uses.
fn halves(batch: &Batch) -> [Batch; 2] {
    let (keys, mut rows) = (batch.series().decode_all(), batch.rows());
    let (clock, node) = batch.version();
    [batch.row_count() / 2, batch.row_count().div_ceil(2)].map(|count| {
        let mut builder = BatchBuilder::new();
        let (mut series, mut shapes) = (vec![None; batch.series_count()], vec![None; batch.shape_count()]);
        for row in rows.by_ref().take(count) {
            let series = *series[row.series as usize].get_or_insert_with(|| {
                let (hash, key) = keys.get(row.series);
                builder.add_series(hash, key)
            });
            let shape = *shapes[row.shape as usize].get_or_insert_with(|| {
                let shape = batch.shape(row.shape);
                let fields: Vec<_> = shape.fields().collect();
                builder.add_shape(shape.measurement(), fields.into_iter())
            });
            builder.add_row(series, shape, row.timestamp, row.values);
        }
        let mut half = builder.finish(clock, node);
        if batch.is_checked() {
            half.set_checked();
        }
        half
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_lite::future::block_on;
    use tidemark_engine::model::{FieldType, SeriesKey};

    use super::super::remote_write::ReplicaWriteResult;
    use super::*;

    /// The replica is busy whenever a request that fits has a row of this size.
    const BUSY: i64 = 0;

    /// Returns a batch whose timestamps stand for the sizes of its rows.
    fn batch(sizes: &[i64]) -> Batch {
        let mut builder = BatchBuilder::new();
        let key = SeriesKey::build(b"m", &[]);
        let series = builder.add_series(key.hash(), &key.0);
        let shape = builder.add_shape(b"m", [(FieldType::Boolean, &b"v"[..])].into_iter());
        sizes.iter().for_each(|size| builder.add_row(series, shape, *size, &[1]));
        let mut batch = builder.finish(7, 1);
        batch.set_checked();
        batch
    }

    /// Sends batches to a replica that accepts requests up to size 10.
    fn check(batches: &[&[i64]], expected_requests: &[&[i64]], expected: &[ReplicaWriteResult]) {
        let batches: Vec<_> = batches.iter().map(|sizes| batch(sizes)).collect();
        let stored = RefCell::new(Vec::new());
        let responses = block_on(send_in_parts(batches.iter(), async |parts: &[Part<'_>]| {
            assert!(parts.iter().all(|(_, part)| part.is_checked() && part.version() == (7, 1)));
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
    }
}
