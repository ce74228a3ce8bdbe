//! Tests that batches round-trip and that malformed input never causes a panic.

use proptest::prelude::*;
use tidemark_model::point::{put_value, take_value};
use tidemark_model::{Value, series_key};

use super::*;

fn sample() -> Batch {
    let mut builder = BatchBuilder::new();
    let key = b"cpu,host=a";
    let series = builder.add_series(series_key::hash(key), key);
    let layout = builder.add_layout(
        b"cpu",
        [(FieldType::Integer, b"i".as_slice()), (FieldType::String, b"s"), (FieldType::Float, b"f")]
            .into_iter(),
    );
    let mut values = Vec::new();
    put_value(&mut values, &Value::Integer(-3));
    put_value(&mut values, &Value::String(b"x".to_vec()));
    put_value(&mut values, &Value::Float(1.5));
    builder.add_row(series, layout, 42, &values);
    builder.finish(7, 1)
}

#[test]
fn batch_round_trips() {
    let batch = Batch::from_bytes(sample().into_bytes()).expect("failed to parse the batch");
    assert_eq!(batch.version(), Version::new(7, 1));
    let mut key = Vec::new();
    assert_eq!(batch.series().next(&mut key), Some(series_key::hash(b"cpu,host=a")));
    assert_eq!(key, b"cpu,host=a");
    let layout = batch.layout(0);
    assert_eq!(layout.measurement(), b"cpu");
    let row = batch.rows().next().expect("batch has no rows");
    assert_eq!(row.timestamp, 42);
    let mut values = row.values;
    let read: Vec<_> =
        layout.fields().map(|(t, _)| take_value(&mut values, t).expect("failed to decode a value")).collect();
    assert_eq!(read, vec![Value::Integer(-3), Value::String(b"x".to_vec()), Value::Float(1.5)]);
}

#[test]
fn keys_over_the_index_limit_are_rejected() {
    for (length, is_accepted) in [(KEY_BYTES_MAX, true), (KEY_BYTES_MAX + 1, false)] {
        let mut builder = BatchBuilder::new();
        let key = vec![b'k'; length];
        builder.add_series(series_key::hash(&key), &key);
        let batch = builder.finish(1, 1);
        assert_eq!(Batch::from_bytes(batch.into_bytes()).is_ok(), is_accepted, "key of {length} bytes");
    }
}

#[test]
fn truncated_batch_is_rejected_at_every_length() {
    let bytes = sample().into_bytes();
    for length in 0..bytes.len() {
        assert!(
            Batch::from_bytes(bytes[..length].to_vec()).is_err(),
            "accepted a batch truncated to {length} bytes"
        );
    }
}

/// Returns a batch with one value for each of 100 series, whose keys end in `labels`.
fn with_labels(labels: impl Fn(u64) -> String) -> Batch {
    let mut builder = BatchBuilder::new();
    let layout = builder.add_layout(b"m", [(FieldType::Integer, b"v".as_slice())].into_iter());
    for at in 0..100 {
        let key = format!("m,id={at},{}", labels(at)).into_bytes();
        let series = builder.add_series(series_key::hash(&key), &key);
        builder.add_row(series, layout, at as i64, &[at as u8]);
    }
    builder.finish(7, 1)
}

fn compressed() -> Batch {
    let mut batch = with_labels(|_| "job=kubelet,".repeat(20));
    assert!(batch.is_worth_compressing());
    batch.compress();
    batch
}

fn contents(batch: &Batch) -> Vec<(Vec<u8>, i64, Vec<u8>)> {
    let keys = batch.series().decode_all();
    batch.rows().map(|row| (keys.get(row.series).1.to_vec(), row.timestamp, row.values.to_vec())).collect()
}

#[test]
fn compressed_batch_keeps_its_rows_and_takes_a_new_header_and_trailer() {
    let (mut plain, mut batch) = (with_labels(|_| "job=kubelet,".repeat(20)), compressed());
    for batch in [&mut plain, &mut batch] {
        batch.mark_types_checked();
        batch.set_span(Span::standalone(Version::new(9, 2), b""));
    }
    assert!(batch.as_bytes().len() * 8 < plain.as_bytes().len(), "{} bytes", batch.as_bytes().len());
    assert_eq!(peek_plain_len(batch.as_bytes()), Some(plain.as_bytes().len()));
    let received = Batch::from_bytes(batch.as_bytes().to_vec()).expect("failed to parse the batch");
    for batch in [batch, received] {
        assert_eq!((batch.span(), batch.are_types_checked()), (plain.span(), true));
        assert_eq!((contents(&batch), batch.plain_len()), (contents(&plain), plain.as_bytes().len()));
    }
}

#[test]
fn batch_stays_plain_where_compression_does_not_pay() {
    assert!(!sample().is_worth_compressing() && !with_labels(|_| "job=a".into()).is_worth_compressing());
    let hash = |at: u64| format!("{:016x}", series_key::hash(&at.to_le_bytes()));
    let mut random = with_labels(|at| (0..20).map(|part| hash(20 * at + part)).collect());
    random.compress();
    assert_eq!(random.as_bytes().len(), random.plain_len());
}

#[test]
fn batch_that_shrinks_by_less_than_half_can_be_compressed_and_read() {
    let hash = |at: u64| format!("{:016x}", series_key::hash(&at.to_le_bytes()));
    let plain = with_labels(|at| (0..20).map(|part| hash(20 * at + part.min(15))).collect());
    let mut batch = plain.clone();
    batch.compress();
    assert_eq!(batch.as_bytes(), plain.as_bytes());
    batch.compress_if_smaller();
    assert!(batch.as_bytes().len() < plain.as_bytes().len());
    let received = Batch::from_bytes(batch.as_bytes().to_vec()).expect("failed to parse the batch");
    assert_eq!(contents(&received), contents(&plain));
}

proptest! {
    /// Series and timestamps may be in any order.
    #[test]
    fn series_and_rows_round_trip(
        keys in prop::collection::vec("[ab]{1,3}(,[ab]=[ab]{1,12}){0,3}", 1..20),
        rows in prop::collection::vec((0usize..20, any::<i64>(), any::<i64>()), 0..60),
    ) {
        let mut builder = BatchBuilder::new();
        for key in &keys {
            builder.add_series(series_key::hash(key.as_bytes()), key.as_bytes());
        }
        let layout = builder.add_layout(b"m", [(FieldType::Integer, b"v".as_slice())].into_iter());
        let rows: Vec<_> = rows.into_iter().map(|(s, t, v)| (s % keys.len(), t, v)).collect();
        for (series, time, value) in &rows {
            let mut values = Vec::new();
            put_value(&mut values, &Value::Integer(*value));
            builder.add_row(*series as u32, layout, *time, &values);
        }
        let batch = builder.finish(1, 2);
        let batch = Batch::from_bytes(batch.into_bytes()).expect("failed to parse the batch");
        let table = batch.series().decode_all();
        for (position, key) in keys.iter().enumerate() {
            let expected = (series_key::hash(key.as_bytes()), key.as_bytes());
            prop_assert_eq!(table.get(position as u32), expected);
        }
        let read: Vec<_> = batch
            .rows()
            .map(|mut row| {
                let value = take_value(&mut row.values, FieldType::Integer);
                (row.series as usize, row.timestamp, value)
            })
            .collect();
        let expected: Vec<_> = rows.iter().map(|&(s, t, v)| (s, t, Some(Value::Integer(v)))).collect();
        prop_assert_eq!(read, expected);
    }

    #[test]
    fn mutated_bytes_never_panic(at in prop_oneof![0..HEADER_BYTES, 0usize..2000], byte: u8, is_plain: bool) {
        let mut bytes = if is_plain { sample() } else { compressed() }.into_bytes();
        let at = at % bytes.len();
        bytes[at] = byte;
        if let Ok(batch) = Batch::from_bytes(bytes) {
            let (mut series, mut key) = (batch.series(), Vec::new());
            let count = std::iter::from_fn(|| series.next(&mut key)).count();
            prop_assert_eq!(count, batch.series_count());
            prop_assert_eq!(batch.rows().count(), batch.row_count());
            for row in batch.rows() {
                prop_assert!((row.series as usize) < count);
                let mut values = row.values;
                for (field_type, _) in batch.layout(row.layout).fields() {
                    take_value(&mut values, field_type).expect("validated batch has a malformed value");
                }
            }
        }
    }
}
