//! Tests that compare the response formats.

use futures_lite::future::block_on;
use serde_json::{Value as Json, json};
use tidemark_engine::data::Column;
use tidemark_engine::scan::request::Groups;
use tidemark_model::{FieldType, Value};

use super::parallel::{EncodeQueue, run_worker};
use super::{Encoder, Epoch, Format, Options, Piece};
use crate::result::{Cell, Cells, ChunkSplit, Series};

const FORMATS: [Format; 3] = [Format::Json { pretty: false }, Format::Csv, Format::MessagePack];

/// Returns a series `m` with one column of each type. The float is null at odd times.
fn series(host: &str, times: &[i64]) -> Series {
    let column = |field_type, value: &dyn Fn(i64) -> Option<Value>| {
        let mut column = Column::empty(field_type);
        times.iter().for_each(|time| column.push(value(*time).as_ref()));
        Cells::Typed(column)
    };
    Series {
        name: b"m".to_vec(),
        tags: if host.is_empty() { Vec::new() } else { vec![(b"host".to_vec(), host.into())] },
        columns: ["time", "f", "i", "u", "b", "s"].map(|name| name.as_bytes().to_vec()).into(),
        values: vec![
            Cells::Times(times.to_vec()),
            column(FieldType::Float, &|time| {
                (time % 2 == 0).then_some(Value::Float(if time == 4 { f64::NAN } else { time as f64 + 0.5 }))
            }),
            column(FieldType::Integer, &|time| Some(Value::Integer(-time * 1000))),
            column(FieldType::Unsigned, &|time| Some(Value::Unsigned(u64::MAX - time as u64))),
            column(FieldType::Boolean, &|time| Some(Value::Boolean(time % 3 == 0))),
            column(FieldType::String, &|time| Some(Value::String(vec![b'x'; time as usize * 20]))),
        ],
        ..Series::default()
    }
}

/// Returns a series with every kind of cell, like a SHOW result.
fn mixed_series() -> Series {
    let cells = [
        Cell::Null,
        Cell::Time(7_000),
        Cell::Float(1.25),
        Cell::Integer(-33),
        Cell::Unsigned(9),
        Cell::Boolean(true),
        Cell::text("text"),
        Cell::List(vec![b"a".to_vec(), b"b".to_vec()]),
    ];
    Series::from_rows(b"shown", &["a", "b", "c", "d", "e", "f", "g", "h"], vec![cells.to_vec(); 3])
}

/// Encodes a response with several statements.
fn sample_response(encoder: &mut Encoder) {
    encoder.begin_statement(0);
    encoder.message("warning", "deprecated");
    encoder.series(&series("a", &[1, 2]));
    encoder.series(&series("a", &[3]));
    encoder.series(&series("b", &[4, 5, 6, 7]));
    encoder.message("advice", "after the rows");
    encoder.end_statement(None);
    encoder.begin_statement(1);
    encoder.message("advice", "without rows");
    encoder.end_statement(None);
    encoder.begin_statement(2);
    encoder.series(&mixed_series());
    encoder.series(&Series { name: b"shown too".to_vec(), ..mixed_series() });
    encoder.end_statement(None);
    encoder.begin_statement(3);
    encoder.series(&Series { split: ChunkSplit::Series, ..series("c", &[1, 2]) });
    encoder.series(&Series { split: ChunkSplit::Series, ..series("d", &[3]) });
    encoder.end_statement(None);
    encoder.begin_statement(4);
    encoder.series(&series("", &[1, 2, 3]));
    encoder.end_statement(Some("it went wrong"));
    encoder.finish();
}

fn encode(options: Options, write: impl FnOnce(&mut Encoder)) -> Vec<u8> {
    let mut encoder = Encoder::new(options);
    write(&mut encoder);
    encoder.take()
}

/// Decodes and consumes one MessagePack value.
fn decode_value(bytes: &mut &[u8]) -> Json {
    fn number<const N: usize>(bytes: &mut &[u8]) -> [u8; N] {
        let (head, rest) = bytes.split_first_chunk().expect("truncated MessagePack value");
        *bytes = rest;
        *head
    }
    fn length(bytes: &mut &[u8], marker: u8, [marker16, marker32]: [u8; 2]) -> usize {
        match marker {
            _ if marker == marker16 => u16::from_be_bytes(number(bytes)).into(),
            _ if marker == marker32 => u32::from_be_bytes(number(bytes)) as usize,
            _ => usize::from(marker & 0x0f),
        }
    }
    let text = |bytes: &mut &[u8], length: usize| {
        let (text, rest) = bytes.split_at(length);
        *bytes = rest;
        json!(String::from_utf8(text.to_vec()).expect("MessagePack string is not valid UTF-8"))
    };
    let [marker] = number(bytes);
    match marker {
        0..=0x7f => json!(marker),
        0x80..=0x8f | 0xde | 0xdf => {
            let pairs = (0..length(bytes, marker, [0xde, 0xdf])).map(|_| {
                let name = decode_value(bytes).as_str().expect("map key is not a string").to_owned();
                (name, decode_value(bytes))
            });
            Json::Object(pairs.collect())
        }
        0x90..=0x9f | 0xdc | 0xdd => {
            (0..length(bytes, marker, [0xdc, 0xdd])).map(|_| decode_value(bytes)).collect()
        }
        0xa0..=0xbf => text(bytes, usize::from(marker & 0x1f)),
        0xc0 => Json::Null,
        0xc2 => json!(false),
        0xc3 => json!(true),
        0xc7 => {
            assert_eq!(number(bytes), [12, 5], "expected the time extension type");
            let (seconds, nanoseconds) =
                (i64::from_be_bytes(number(bytes)), i32::from_be_bytes(number(bytes)));
            json!({ "seconds": seconds, "nanoseconds": nanoseconds })
        }
        0xcb => json!(f64::from_be_bytes(number(bytes))),
        0xcc => json!(u8::from_be_bytes(number(bytes))),
        0xcd => json!(u16::from_be_bytes(number(bytes))),
        0xce => json!(u32::from_be_bytes(number(bytes))),
        0xcf => json!(u64::from_be_bytes(number(bytes))),
        0xd0 => json!(i8::from_be_bytes(number(bytes))),
        0xd1 => json!(i16::from_be_bytes(number(bytes))),
        0xd2 => json!(i32::from_be_bytes(number(bytes))),
        0xd3 => json!(i64::from_be_bytes(number(bytes))),
        0xd9 => {
            let [length] = number(bytes);
            text(bytes, length.into())
        }
        0xda => {
            let length = u16::from_be_bytes(number(bytes));
            text(bytes, length.into())
        }
        0xdb => {
            let length = u32::from_be_bytes(number(bytes));
            text(bytes, length as usize)
        }
        other => panic!("unexpected MessagePack marker {other:#x}"),
    }
}

fn decode_documents(mut bytes: &[u8]) -> Vec<Json> {
    let mut documents = Vec::new();
    while !bytes.is_empty() {
        documents.push(decode_value(&mut bytes));
    }
    documents
}

/// Converts JSON to the MessagePack structure, where a result has either `series` or only `error`.
fn json_to_message_pack_structure(text: &str) -> Vec<Json> {
    let mut documents: Vec<Json> = text
        .lines()
        .map(|line| serde_json::from_str(line).expect("failed to parse the JSON response"))
        .collect();
    for result in documents
        .iter_mut()
        .flat_map(|document| document["results"].as_array_mut().expect("`results` is not an array"))
    {
        if let Some(error) = result.get("error").cloned() {
            *result = json!({ "error": error });
        } else if result.get("series").is_none() {
            result["series"] = json!([]);
        }
    }
    documents
}

#[test]
fn message_pack_has_the_same_structure_as_json() {
    for chunk_size in [None, Some(1), Some(2), Some(3), Some(4), Some(100)] {
        let options = Options { epoch: Epoch::from_parameter("u"), chunk_size, ..Options::default() };
        let text =
            String::from_utf8(encode(options, sample_response)).expect("JSON output is not valid UTF-8");
        let packed = encode(Options { format: Format::MessagePack, ..options }, sample_response);
        let documents = decode_documents(&packed);
        assert_eq!(documents, json_to_message_pack_structure(&text), "chunks of {chunk_size:?}");
        assert_eq!(documents.len() > 1, chunk_size.is_some());
    }
}

#[test]
fn message_pack_times_use_extension_type_5() {
    let times = |times: &[i64]| {
        let packed = encode(Options { format: Format::MessagePack, ..Options::default() }, |encoder| {
            encoder.begin_statement(0);
            encoder.series(&Series { values: vec![Cells::Times(times.to_vec())], ..series("", &[]) });
            encoder.end_statement(None);
            encoder.finish();
        });
        let documents = decode_documents(&packed);
        documents[0]["results"][0]["series"][0]["values"].clone()
    };
    assert_eq!(
        times(&[1_000_000_002, -1]),
        json!([
            [{ "seconds": 1, "nanoseconds": 2 }],
            [{ "seconds": -1, "nanoseconds": 999_999_999 }]
        ])
    );
}

#[test]
fn message_pack_uses_the_shortest_encoding() {
    let cell = |cell: Cell| {
        let packed = encode(Options { format: Format::MessagePack, ..Options::default() }, |encoder| {
            encoder.begin_statement(0);
            encoder.series(&Series::from_rows(b"", &["c"], vec![vec![cell]]));
            encoder.end_statement(None);
            encoder.finish();
        });
        let start = b"\x81\xa7results\x91\x82\xacstatement_id\x00\
                      \xa6series\x91\x82\xa7columns\x91\xa1c\xa6values\x91\x91";
        packed.strip_prefix(start).expect("unexpected bytes before the cell").to_vec()
    };
    for (integer, expected) in [
        (0, &[0x00][..]),
        (127, &[0x7f]),
        (128, &[0xd1, 0, 0x80]),
        (0x7fff, &[0xd1, 0x7f, 0xff]),
        (0x8000, &[0xd2, 0, 0, 0x80, 0]),
        (0x7fff_ffff, &[0xd2, 0x7f, 0xff, 0xff, 0xff]),
        (0x8000_0000, &[0xd3, 0, 0, 0, 0, 0x80, 0, 0, 0]),
        (-1, &[0xff]),
        (-32, &[0xe0]),
        (-33, &[0xd0, 0xdf]),
        (-0x80, &[0xd0, 0x80]),
        (-0x81, &[0xd1, 0xff, 0x7f]),
        (-0x8000, &[0xd1, 0x80, 0]),
        (-0x8001, &[0xd2, 0xff, 0xff, 0x7f, 0xff]),
        (-0x8000_0000, &[0xd2, 0x80, 0, 0, 0]),
        (-0x8000_0001, &[0xd3, 0xff, 0xff, 0xff, 0xff, 0x7f, 0xff, 0xff, 0xff]),
    ] {
        assert_eq!(cell(Cell::Integer(integer)), expected, "{integer}");
    }
    for (unsigned, expected) in [
        (0x7f, &[0x7f][..]),
        (0x80, &[0xcc, 0x80]),
        (0xff, &[0xcc, 0xff]),
        (0x100, &[0xcd, 1, 0]),
        (0xffff, &[0xcd, 0xff, 0xff]),
        (0x1_0000, &[0xce, 0, 1, 0, 0]),
        (0xffff_ffff, &[0xce, 0xff, 0xff, 0xff, 0xff]),
        (0x1_0000_0000, &[0xcf, 0, 0, 0, 1, 0, 0, 0, 0]),
    ] {
        assert_eq!(cell(Cell::Unsigned(unsigned)), expected, "{unsigned}");
    }
    for (length, expected) in [
        (31, &[0xbf][..]),
        (32, &[0xd9, 32]),
        (255, &[0xd9, 255]),
        (256, &[0xda, 1, 0]),
        (0xffff, &[0xda, 0xff, 0xff]),
        (0x1_0000, &[0xdb, 0, 1, 0, 0]),
    ] {
        let packed = cell(Cell::String(vec![b'x'; length]));
        assert_eq!((&packed[..expected.len()], packed.len()), (expected, expected.len() + length));
    }
    for (length, expected) in [
        (15, &[0x9f][..]),
        (16, &[0xdc, 0, 16]),
        (0xffff, &[0xdc, 0xff, 0xff]),
        (0x1_0000, &[0xdd, 0, 1, 0, 0]),
    ] {
        let packed = cell(Cell::List(vec![Vec::new(); length]));
        assert_eq!((&packed[..expected.len()], packed.len()), (expected, expected.len() + length));
    }
    assert_eq!(cell(Cell::Float(-0.5)), [0xcb, 0xbf, 0xe0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(cell(Cell::Float(f64::NAN)), [0xc0]);
}

#[test]
fn row_limit_truncates_the_response_in_every_format() {
    // Columns: row limit, rows written, whether the last series is partial, whether the limit is reached.
    for (limit, rows, is_truncated, is_full) in [
        (0, 7, false, false),
        (8, 7, false, false),
        (7, 7, false, true),
        (4, 4, true, true),
        (3, 3, false, true),
    ] {
        for format in FORMATS {
            let options =
                Options { format, epoch: Epoch::from_parameter("ns"), row_max: limit, ..Options::default() };
            let mut encoder = Encoder::new(options);
            encoder.begin_statement(0);
            encoder.series(&series("a", &[1, 2]));
            encoder.series(&series("a", &[3]));
            encoder.series(&series("b", &[4, 5, 6, 7]));
            assert_eq!(encoder.is_full(), is_full, "{format:?} {limit}");
            encoder.end_statement(None);
            encoder.finish();
            let bytes = encoder.take();
            let text = String::from_utf8_lossy(&bytes).into_owned();
            let series = match format {
                Format::Csv => {
                    let lines = text.lines().skip(1).filter(|line| line.starts_with("m,")).count();
                    assert_eq!(lines, rows, "{text}");
                    continue;
                }
                Format::Json { .. } => json_to_message_pack_structure(&text),
                Format::MessagePack => decode_documents(&bytes),
            };
            let series =
                series[0]["results"][0]["series"].as_array().expect("`series` is not an array").clone();
            let row_count =
                |entry: &Json| entry["values"].as_array().expect("`values` is not an array").len();
            assert_eq!(series.iter().map(row_count).sum::<usize>(), rows, "{format:?} {limit}");
            let is_partial: Vec<bool> = series.iter().map(|entry| entry["partial"] == true).collect();
            let last = is_partial.len() - 1;
            assert!(
                is_partial
                    .iter()
                    .enumerate()
                    .all(|(at, is_partial)| *is_partial == (is_truncated && at == last)),
                "{format:?} {is_partial:?}"
            );
            assert_eq!(series.len(), if rows > 3 { 2 } else { 1 });
        }
    }
}

#[test]
fn chunked_response_ignores_the_row_limit() {
    for format in FORMATS {
        let options = |row_max| Options { format, chunk_size: Some(2), row_max, ..Options::default() };
        assert_eq!(encode(options(3), sample_response), encode(options(0), sample_response), "{format:?}");
    }
}

#[test]
fn pending_bytes_are_reported_until_the_document_ends() {
    for format in FORMATS {
        let options = Options { format, ..Options::default() };
        let mut encoder = Encoder::new(options);
        encoder.begin_statement(0);
        let rows = |encoder: &mut Encoder, host: &str| {
            let before = encoder.pending_bytes();
            encoder.series(&series(host, &[50; 100]));
            encoder.pending_bytes() - before
        };
        let (first, second) = (rows(&mut encoder, "a"), rows(&mut encoder, "b"));
        encoder.end_statement(None);
        let pending_bytes = encoder.pending_bytes();
        encoder.finish();
        let length = encoder.take().len() as u64;
        match format {
            Format::MessagePack => {
                assert!(first > 100_000 && second > 100_000 && pending_bytes >= first + second);
                assert!(
                    length / 2 < pending_bytes && pending_bytes <= length + 256,
                    "{pending_bytes} bytes were pending for a response of {length} bytes"
                );
            }
            _ => assert_eq!((first, second, pending_bytes), (0, 0, 0), "{format:?}"),
        }
        assert_eq!(encoder.pending_bytes(), 0);
    }
}

#[test]
fn spilling_at_any_points_leaves_the_response_unchanged() {
    let steps: [fn(&mut Encoder); 8] = [
        |encoder| encoder.series(&series("a", &[1, 2])),
        |encoder| encoder.series(&series("a", &[3, 4])),
        |encoder| encoder.series(&series("b", &[5])),
        |encoder| encoder.end_statement(None),
        |encoder| encoder.series(&series("c", &[6])),
        |encoder| encoder.end_statement(Some("it went wrong")),
        |encoder| encoder.series(&mixed_series()),
        |encoder| encoder.end_statement(None),
    ];
    let response = |chunk_size, spills: u8| {
        let mut encoder =
            Encoder::new(Options { format: Format::MessagePack, chunk_size, ..Options::default() });
        let mut file: Vec<u8> = Vec::new();
        for (at, step) in steps.iter().enumerate() {
            step(&mut encoder);
            if spills >> at & 1 == 1 {
                let offset = file.len() as u64;
                file.extend(encoder.spillable().flatten());
                encoder.mark_spilled(offset);
            }
        }
        encoder.finish();
        let pieces = encoder.take_pieces().into_iter().flat_map(|piece| match piece {
            Piece::Bytes(bytes) => bytes,
            Piece::Spilled(range) => file[range.start as usize..range.end as usize].to_vec(),
        });
        Vec::from_iter(pieces.chain(encoder.take()))
    };
    for chunk_size in [None, Some(3)] {
        let expected = response(chunk_size, 0);
        (1..=u8::MAX).for_each(|spills| assert_eq!(response(chunk_size, spills), expected, "{spills:08b}"));
    }
}

#[test]
fn a_series_without_rows_shows_its_columns() {
    let empty = Series::from_rows(b"m", &["name"], Vec::new());
    let packed = encode(Options { format: Format::MessagePack, ..Options::default() }, |encoder| {
        encoder.begin_statement(0);
        encoder.series(&empty);
        encoder.series(&Series { columns: [].into(), values: Vec::new(), ..empty.clone() });
        encoder.end_statement(None);
        encoder.finish();
    });
    let series = &decode_documents(&packed)[0]["results"][0]["series"];
    assert_eq!(*series, json!([{ "name": "m", "columns": ["name"], "values": [] }]));
}

#[test]
fn run_is_encoded_like_its_series() {
    let all = [series("a", &[1, 2, 3]), series("b <", &[1]), series("c", &[4, 5])];
    let mut run = Groups::default();
    all.iter().zip([3, 4, 6]).for_each(|(series, end)| run.push([series.tags[0].1.as_slice()], end));
    let joined = [Series { run: Some(run), ..series("c", &[1, 2, 3, 1, 4, 5]) }];
    for format in FORMATS {
        for (chunk_size, row_max) in (0..9).flat_map(|rows| [(None, rows), (Some(rows), 0)]) {
            let options = Options { format, chunk_size, row_max, ..Options::default() };
            let response = |chunks: &[Series]| {
                encode(options, |encoder| {
                    encoder.begin_statement(0);
                    encoder.series(&series("0", &[1]));
                    chunks.iter().for_each(|series| encoder.series(series));
                    encoder.series(&series("d", &[1]));
                    encoder.end_statement(None);
                    encoder.finish();
                })
            };
            assert_eq!(response(&joined), response(&all), "{options:?}");
        }
    }
}

#[test]
fn csv_omits_tags_without_a_value() {
    for (values, expected) in [(["", ""], "m,,1"), (["", "y"], "m,b=y,1"), (["x", ""], "m,a=x,1")] {
        let tags =
            ["a", "b"].into_iter().zip(values).map(|(key, value)| (key.into(), value.into())).collect();
        let series = Series { tags, ..Series::from_rows(b"m", &["v"], vec![vec![Cell::Integer(1)]]) };
        let csv = encode(Options { format: Format::Csv, ..Options::default() }, |encoder| {
            encoder.begin_statement(0);
            encoder.series(&series);
            encoder.end_statement(None);
            encoder.finish();
        });
        assert_eq!(String::from_utf8_lossy(&csv), format!("name,tags,v\n{expected}\n"));
    }
}

/// Encodes series through a queue. Returns the highest number of them that it held.
fn encode_in_parallel(encoder: &mut Encoder, options: Options, all: &[Series], workers: usize) -> usize {
    std::thread::scope(|scope| {
        let (mut queue, mut written, mut queued_max) = (EncodeQueue::new(options, 4 << 20), 0, 0);
        for jobs in std::iter::repeat_n(queue.jobs(), workers) {
            scope.spawn(|| block_on(run_worker(jobs)));
        }
        for (pushed, series) in (1..).zip(all) {
            let refused = queue.push(series.clone());
            let is_draining = refused.is_some() || pushed == all.len();
            while let Some(ready) = block_on(queue.pop(is_draining)).expect("a job was lost") {
                written += ready.len();
                ready.iter().for_each(|(series, rows)| encoder.series_with_rows(series, Some(rows)));
            }
            if let Some(series) = refused {
                written += 1;
                encoder.series(&series);
            }
            queued_max = queued_max.max(pushed - written);
        }
        queued_max
    })
}

#[test]
fn parallel_encoding_gives_the_same_bytes_with_a_bounded_queue() {
    let times: Vec<i64> = (0..100).collect();
    let mut all: Vec<_> = (0..100).map(|at| series(&(at / 3).to_string(), &times[..at * 37 % 100])).collect();
    all.insert(90, mixed_series());
    for format in FORMATS {
        for (chunk_size, row_max, workers) in [(None, 0, 0), (Some(7), 0, 2), (None, 1_234, 1)] {
            let options = Options { format, chunk_size, row_max, ..Options::default() };
            let response = |write: &dyn Fn(&mut Encoder)| {
                encode(options, |encoder| {
                    encoder.begin_statement(0);
                    write(encoder);
                    encoder.end_statement(None);
                    encoder.finish();
                })
            };
            let expected = response(&|encoder| all.iter().for_each(|series| encoder.series(series)));
            let parallel = response(&|encoder| {
                assert!((1..20).contains(&encode_in_parallel(encoder, options, &all, workers)));
            });
            assert!(parallel == expected, "{options:?}");
        }
    }
}
