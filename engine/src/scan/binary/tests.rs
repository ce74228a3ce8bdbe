//! Checks that all values round-trip, and that corrupt input is either rejected or decodes to a consistent
//! value.

use proptest::prelude::*;
use tidemark_calendar::months::MonthWindows;
use tidemark_calendar::time_zone::Zone;
use tidemark_model::{TimeRange, Value};

use super::*;
use crate::Error;
use crate::data::Window;
use crate::data::binary::{decode_exact, encode};
use crate::data::{ColumnData, ShardGroupId, ShardId, StringColumn, TagFilter};
use crate::scan::summary::{Moments, Segment, Summary, ValueCounts, WindowSummary};

fn name() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(any::<u8>(), 0..4)
}

fn field_type() -> impl Strategy<Value = FieldType> {
    (0u8..5).prop_map(|byte| FieldType::from_byte(byte).expect("invalid field type byte"))
}

/// Excludes NaN, which is not equal to itself.
fn value() -> impl Strategy<Value = Value> {
    prop_oneof![
        (-1e300f64..1e300).prop_map(Value::Float),
        any::<i64>().prop_map(Value::Integer),
        any::<u64>().prop_map(Value::Unsigned),
        any::<bool>().prop_map(Value::Boolean),
        name().prop_map(Value::String),
    ]
}

fn column(rows: usize) -> impl Strategy<Value = Column> {
    let absent = prop::collection::vec(prop::bool::weighted(0.2), rows);
    (field_type(), prop::collection::vec(any::<i32>(), rows), absent, any::<bool>()).prop_map(
        |(field_type, numbers, absent, is_dense)| {
            let mut column = Column::empty(field_type);
            for (number, is_absent) in numbers.into_iter().zip(absent) {
                let value = match field_type {
                    FieldType::Float => Value::Float(f64::from(number) / 3.0),
                    FieldType::Integer => Value::Integer(number.into()),
                    FieldType::Unsigned => Value::Unsigned(number.unsigned_abs().into()),
                    FieldType::Boolean => Value::Boolean(number > 0),
                    FieldType::String => Value::String(vec![b'x'; number as usize % 7]),
                };
                column.push((is_dense || !is_absent).then_some(&value));
            }
            column
        },
    )
}

fn rows_chunk() -> impl Strategy<Value = ScanChunk> {
    (0usize..150, 1usize..4).prop_flat_map(|(rows, keys)| {
        (
            prop::collection::vec(name(), 0..3),
            prop::collection::vec(any::<i64>(), rows),
            prop::collection::vec(column(rows), 0..3),
            prop::collection::vec(0..keys as u32, rows),
            prop::collection::vec(name(), keys),
        )
            .prop_map(|(values, times, columns, series, series_keys)| ScanChunk::Rows {
                groups: Groups::one(&ScanGroup { values }, times.len()),
                times,
                columns,
                series,
                series_keys: series_keys.iter().collect(),
            })
    })
}

fn partials_chunk() -> impl Strategy<Value = ScanChunk> {
    (0usize..80).prop_flat_map(|rows| {
        let partial = (column(rows), prop::collection::vec(any::<i64>(), rows), any::<[bool; 2]>());
        let partial = partial.prop_map(|(values, times, [has_times, tied])| PartialColumn {
            values,
            times: if has_times { times } else { Vec::new() },
            tied,
        });
        (prop::collection::vec(any::<i64>(), rows), prop::collection::vec(partial, 0..3)).prop_map(
            |(windows, partials)| ScanChunk::Partials {
                groups: Groups::one(&ScanGroup { values: Vec::new() }, windows.len()),
                windows,
                partials,
            },
        )
    })
}

fn expr() -> impl Strategy<Value = Expr> {
    let leaf = prop_oneof![
        name().prop_map(Expr::Field),
        name().prop_map(Expr::Tag),
        Just(Expr::Time),
        value().prop_map(Expr::Literal),
    ];
    leaf.prop_recursive(6, 40, 3, |inner| {
        let op = (0u8..16)
            .prop_map(|number| decode_exact::<BinaryOp>(&[number]).expect("failed to decode an operator"));
        prop_oneof![
            (op, inner.clone(), inner.clone()).prop_map(|(op, left, right)| Expr::Binary {
                op,
                left: Box::new(left),
                right: Box::new(right)
            }),
            (inner.clone(), any::<bool>()).prop_map(|(left, negated)| Expr::Matches {
                left: Box::new(left),
                pattern: "a+".into(),
                negated
            }),
            prop::collection::vec(inner, 0..3)
                .prop_map(|arguments| Expr::Call { name: "abs".to_owned(), arguments }),
        ]
    })
}

fn output() -> impl Strategy<Value = ScanOutput> {
    let kind = (0u8..11).prop_map(|number| {
        decode_exact::<PartialKind>(&[number]).expect("failed to decode an aggregate kind")
    });
    let call = (0usize..300, kind).prop_map(|(column, kind)| PartialCall { column, kind });
    let fixed = (1..i64::MAX, any::<i64>()).prop_map(|(every, offset)| Window::Fixed { every, offset });
    let months = (2..u16::MAX, any::<(i64, bool)>()).prop_map(|(months, (offset, has_zone))| {
        let zone = Zone::from_name("Europe/Berlin").filter(|_| has_zone);
        Window::Months(MonthWindows { months, first_month: 1, offset, zone })
    });
    let window = prop::option::of(prop_oneof![fixed, months]);
    let selection = (window.clone(), 0u8..6, any::<(u32, u32, Vec<u32>, u64)>()).prop_map(
        |(window, ranking, (column, count, best_per_tags, seed))| {
            let ranking = decode_exact(&[ranking]).expect("failed to decode a ranking");
            Selection { window, column, ranking, count, best_per_tags, seed }
        },
    );
    prop_oneof![
        selection.prop_map(ScanOutput::Candidates),
        (any::<u64>(), any::<bool>()).prop_map(|(limit, lookahead)| ScanOutput::Rows { limit, lookahead }),
        (window, prop::collection::vec(call, 0..3))
            .prop_map(|(window, calls)| ScanOutput::Partials { window, calls }),
    ]
}

fn derivation() -> impl Strategy<Value = Derivation> {
    (expr(), prop::option::of(expr()), (any::<u32>(), field_type())).prop_map(
        |(expression, filter, output)| Derivation {
            expressions: vec![expression],
            filter,
            outputs: vec![output],
        },
    )
}

fn summaries_chunk() -> impl Strategy<Value = ScanChunk> {
    let moments = prop::collection::vec(-1e9..1e9, 0..64).prop_map(|values| {
        let mut moments = Moments::default();
        moments.add(0.., &values);
        Summary::Moments(moments)
    });
    let values = any::<(Vec<u64>, Vec<(u64, u64)>)>()
        .prop_map(|(singles, counted)| Summary::Values(ValueCounts { singles, counted }));
    let segment =
        (field_type(), any::<[(i64, u64); 2]>(), -1e9..1e9).prop_map(|(field_type, [first, last], area)| {
            Summary::Segment(Segment { field_type, first, last, increase: 0.5, area })
        });
    (any::<(u32, i64)>(), prop_oneof![moments, values, segment]).prop_map(|((call, window), summary)| {
        ScanChunk::Summaries {
            groups: Groups::one(&ScanGroup { values: Vec::new() }, 0),
            summaries: vec![WindowSummary { call, window, summary }],
        }
    })
}

fn scan_request() -> impl Strategy<Value = ScanRequest> {
    let column = prop_oneof![
        (name(), field_type(), any::<bool>()).prop_map(|(name, as_type, cast)| ScanColumn::Field {
            name,
            as_type,
            cast
        }),
        name().prop_map(|name| ScanColumn::Tag { name }),
    ];
    let filter = (name(), name()).prop_map(|(name, value)| TagFilter::Equal { name, value });
    let shard = any::<(u64, u64)>()
        .prop_map(|(shard, group)| ShardRef { shard: ShardId(shard), group: ShardGroupId(group) });
    (
        (prop::collection::vec(shard, 0..5), name(), any::<(i64, i64)>(), prop::option::of(filter)),
        (prop::option::of(expr()), prop::collection::vec(column, 0..3), prop::collection::vec(name(), 0..3)),
        (any::<bool>(), output(), any::<(u64, u64)>(), prop::collection::vec(derivation(), 0..2)),
    )
        .prop_map(|((shards, measurement, time, series), (rows, columns, dimensions), rest)| {
            ScanRequest {
                shards,
                measurement,
                time: TimeRange::new(time.0, time.1),
                series,
                rows,
                columns,
                dimensions,
                descending: rest.0,
                output: rest.1,
                budget_bytes: rest.2.0,
                series_max: rest.2.1,
                derivations: rest.3,
            }
        })
}

#[track_caller]
fn assert_round_trip<T: BinaryCodec + PartialEq + std::fmt::Debug>(value: &T) {
    let bytes = encode(value);
    assert_eq!(decode_exact::<T>(&bytes).as_ref(), Ok(value));
    for end in 0..bytes.len().min(64) {
        assert!(decode_exact::<T>(&bytes[..end]).is_err(), "truncated at {end}");
    }
}

proptest! {
    #[test]
    fn chunks_round_trip(chunk in prop_oneof![rows_chunk(), partials_chunk(), summaries_chunk()]) {
        assert_round_trip(&chunk);
    }

    #[test]
    fn scan_requests_round_trip(request in scan_request()) {
        assert_round_trip(&request);
    }

    #[test]
    fn corrupt_chunks_are_rejected_or_consistent(
        chunk in prop_oneof![rows_chunk(), partials_chunk(), summaries_chunk()],
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut bytes = encode(&chunk);
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        if let Ok(chunk) = decode_exact::<ScanChunk>(&bytes) {
            assert_consistent(&chunk);
        }
    }
}

/// Accesses every row of every column, as a merge would.
fn assert_consistent(chunk: &ScanChunk) {
    let check_column = |column: &Column, rows: usize| {
        let present = column.present.as_ref().map_or(rows, |bits| bits.count());
        assert_eq!((0..rows).filter(|row| column.get(*row).is_some()).count(), present);
    };
    match chunk {
        ScanChunk::Rows { times, columns, series, series_keys, .. } => {
            columns.iter().for_each(|column| check_column(column, times.len()));
            assert!(
                series.len() == times.len() && series.iter().all(|at| (*at as usize) < series_keys.len())
            );
        }
        ScanChunk::Partials { windows, partials, .. } => {
            partials.iter().for_each(|partial| check_column(&partial.values, windows.len()));
        }
        ScanChunk::Summaries { .. } => {}
    }
}

#[test]
fn schema_queries_and_replies_round_trip() {
    let page = |kind| SchemaQueryKind::Page(PageRequest { kind, from: b"cpu".to_vec(), bytes_max: 9 });
    for kind in [
        SchemaQueryKind::Measurements,
        SchemaQueryKind::Schema,
        SchemaQueryKind::StoredSchema,
        SchemaQueryKind::ValueSeries,
        SchemaQueryKind::Series,
        SchemaQueryKind::TagValues { keys: vec![b"host".to_vec()] },
        SchemaQueryKind::Cost,
        page(ItemKind::Series(ItemOrder::Tags)),
        page(ItemKind::TagValues { keys: vec![b"host".to_vec()], merges_keys: true }),
        SchemaQueryKind::TopSeries { order: SeriesOrder::Tags, rows: None },
        SchemaQueryKind::TopSeries {
            order: SeriesOrder::TagSets(vec![b"host".to_vec()]),
            rows: Some(Expr::Tag(b"host".to_vec())),
        },
    ] {
        assert_round_trip(&SchemaQuery {
            shards: vec![ShardRef { shard: ShardId(3), group: ShardGroupId(2) }],
            measurements: Some(vec![b"cpu".to_vec()]),
            time: TimeRange::ALL,
            series: Some(TagFilter::Constant(true)),
            kind,
            limit: 7,
            budget_bytes: 1 << 40,
        });
    }
    let schema = MeasurementSchema {
        measurement: b"cpu".to_vec(),
        fields: vec![(b"v".to_vec(), FieldType::Float)],
        tag_keys: vec![b"host".to_vec()],
    };
    for reply in [
        SchemaQueryReply::Measurements(vec![b"cpu".to_vec()]),
        SchemaQueryReply::Schema(vec![schema]),
        SchemaQueryReply::Series(vec![b"cpu,host=a".to_vec()]),
        SchemaQueryReply::TagValues(vec![(b"cpu".to_vec(), b"host".to_vec(), b"a".to_vec())]),
        SchemaQueryReply::Page(PageReply { items: vec![b"cpu".to_vec()], next: Some(b"disk".to_vec()) }),
        SchemaQueryReply::Cost(ScanCost { shards: 1, series: 2, block_bytes: 3, ..ScanCost::default() }),
    ] {
        assert_round_trip(&reply);
    }
}

#[test]
fn errors_round_trip() {
    for error in [
        Error::Corrupted { file: "f".to_owned(), offset: 7, what: "a block".to_owned() },
        Error::Io { operation: crate::disk::Operation::Read, path: "p".to_owned(), errno: 5 },
        Error::ReadOnly { reason: "r".to_owned() },
        Error::DiskFull { free_bytes: 9 },
        Error::Full { what: "query pool".into() },
        Error::Limit { name: "max-select-series".into(), requested: 6, max: 5 },
        Error::Budget { requested: 6, max: 5 },
        Error::Cancelled,
        Error::Closed,
        Error::Invalid("no".to_owned()),
    ] {
        assert_round_trip(&error);
    }
}

#[test]
fn bad_string_offsets_and_oversized_input_are_rejected() {
    let strings = |ends: Vec<u32>| Column {
        data: ColumnData::String(StringColumn { ends, bytes: b"ab".to_vec() }),
        present: None,
    };
    assert_round_trip(&strings(vec![0, 2]));
    for ends in [vec![2, 1], vec![1, 3]] {
        assert!(decode_exact::<Column>(&encode(&strings(ends))).is_err());
    }
    // Each byte starts another nested `Expr::Matches`.
    assert_eq!(decode_exact::<Expr>(&[5; 100_000]), Err(Malformed("expression is nested too deeply")));
    assert!(
        decode_exact::<Column>(&[0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f, 0]).is_err(),
        "a row count larger than the input must be rejected"
    );
}

#[test]
fn chunk_with_wrong_columns_does_not_match_request() {
    let request = ScanRequest {
        shards: Vec::new(),
        measurement: Vec::new(),
        time: TimeRange::ALL,
        series: None,
        rows: None,
        columns: vec![ScanColumn::Field { name: b"v".to_vec(), as_type: FieldType::Float, cast: false }],
        dimensions: Vec::new(),
        descending: false,
        output: ScanOutput::Rows { limit: 0, lookahead: false },
        budget_bytes: 0,
        series_max: 0,
        derivations: Vec::new(),
    };
    let rows = |columns: Vec<Column>| ScanChunk::Rows {
        groups: Groups::one(&ScanGroup { values: Vec::new() }, 1),
        times: vec![1],
        columns,
        series: vec![0],
        series_keys: StringColumn::from_iter([""]),
    };
    assert!(rows(vec![Column::from_value(&Value::Float(1.0))]).matches_request(&request));
    assert!(!rows(vec![Column::from_value(&Value::Integer(1))]).matches_request(&request));
    assert!(!rows(Vec::new()).matches_request(&request));
    let calls = vec![PartialCall { column: 0, kind: PartialKind::Max }];
    let aggregated = ScanRequest { output: ScanOutput::Partials { window: None, calls }, ..request };
    let partial = |times| ScanChunk::Partials {
        groups: Groups::one(&ScanGroup { values: Vec::new() }, 1),
        windows: vec![0],
        partials: vec![PartialColumn { values: Column::from_value(&Value::Float(1.0)), times, tied: false }],
    };
    assert!(
        partial(vec![5]).matches_request(&aggregated) && !partial(Vec::new()).matches_request(&aggregated)
    );
    assert!(!rows(vec![Column::from_value(&Value::Float(1.0))]).matches_request(&aggregated));
}
