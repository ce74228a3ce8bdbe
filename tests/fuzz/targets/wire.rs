//! Fuzzes HTTP connections and the messages that cores and nodes exchange.

use futures_lite::future::{block_on, or};
use futures_lite::{AsyncReadExt, AsyncWriteExt};
use http::{Request, Response};
use tidemark_engine::Error;
use tidemark_engine::data::binary::{BinaryCodec, decode_exact, encode};
use tidemark_engine::data::{Batch, BatchBuilder, Column, ShardGroupId, ShardId, ShardRef, TagFilter};
use tidemark_engine::scan::request::*;
use tidemark_memory::Pool;
use tidemark_model::{FieldType, TimeRange, Value, series_key};
use tidemark_net::budget::Budget;
use tidemark_net::http1::{Connections, Encoding, RequestBody, ResponseBody};
use tidemark_net::socket::sim::{Faults, pair};

const BODY_BYTES_MAX: u64 = 64 << 10;
const POOL_BYTES: u64 = 1 << 20;

/// Sends the bytes to an HTTP server and disconnects. The server must stay within its pool, close the
/// connection and release its memory.
pub fn http1(bytes: &[u8]) {
    let ((), peak) = tidemark_runtime::heap::measure_peak(|| exchange(bytes));
    assert!(peak <= POOL_BYTES, "BUG: a request allocated {peak} bytes");
}

fn exchange(bytes: &[u8]) {
    let pool = Pool::new("requests", POOL_BYTES);
    block_on(async {
        let (mut client, server) = pair(1, Faults { chunk_bytes_max: 512, ..Faults::default() });
        let connections = Connections::new(Budget::new(POOL_BYTES, 8), || 0);
        let serve = connections.serve(server, |_, request| read_body(pool.clone(), request));
        let run_client = async {
            let send_and_drain = async {
                let _ = client.write_all(bytes).await;
                let _ = client.close().await;
                let mut buffer = [0; 1024];
                while client.read(&mut buffer).await.is_ok_and(|count| count > 0) {}
            };
            send_and_drain.await;
            Ok(())
        };
        let _ = or(serve, run_client).await;
    });
    assert_eq!(pool.used(), 0, "BUG: body memory was not returned to the pool");
}

async fn read_body(pool: Pool, request: Request<RequestBody>) -> Response<ResponseBody> {
    let (head, body) = request.into_parts();
    let collected = body.collect(Encoding::from_headers(&head.headers), BODY_BYTES_MAX, pool.empty());
    match collected.await {
        Ok(body) => Response::new(ResponseBody::full(format!("{}", body.len()))),
        Err(error) => Response::new(ResponseBody::full(error.to_string())),
    }
}

pub fn http1_seeds() -> Vec<Vec<u8>> {
    let gzip = b"\x1f\x8b\x08\0\0\0\0\0\0\x03\xcbM\x54(\x53\xb0\x05\0\xd3\x0f\x5d\xa9\x07\0\0\0";
    let post = |gzip: &[u8]| {
        let head = "POST /write?db=d HTTP/1.1\r\nHost: a\r\nContent-Encoding: gzip\r\nContent-Length:";
        [format!("{head} {}\r\n\r\n", gzip.len()).as_bytes(), gzip].concat()
    };
    let mut bomb = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    std::io::Write::write_all(&mut bomb, &vec![0; 2 * POOL_BYTES as usize]).expect("failed to compress");
    vec![
        b"GET /ping HTTP/1.1\r\nHost: a\r\n\r\n\
          GET /query?q=x HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
            .to_vec(),
        b"POST /write?db=d&precision=s HTTP/1.1\r\nHost: a\r\n\
          Expect: 100-continue\r\nContent-Length: 5\r\n\r\nm v=1"
            .to_vec(),
        b"POST /write HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n\
          5\r\nm v=1\r\n0\r\n\r\n"
            .to_vec(),
        post(gzip),
        post(&bomb.finish().expect("failed to compress")),
    ]
}

pub fn batch(bytes: &[u8]) {
    let Ok(batch) = Batch::from_bytes(bytes.to_vec()) else { return };
    let series = batch.series().decode_all();
    for row in batch.rows() {
        series.get(row.series);
        let mut values = row.values;
        for (field_type, _) in batch.layout(row.layout).fields() {
            tidemark_model::point::take_value(&mut values, field_type)
                .expect("BUG: a decoded batch contains an invalid value");
        }
    }
}

pub fn batch_seeds() -> Vec<Vec<u8>> {
    let (mut builder, key) = (BatchBuilder::new(), format!("m,path={}", "/pods".repeat(60)).into_bytes());
    let series = builder.add_series(series_key::hash(&key), &key);
    let layout = builder.add_layout(b"m", [(FieldType::Integer, b"v".as_slice())].into_iter());
    (0..20).for_each(|time| builder.add_row(series, layout, time, &[7]));
    let mut compressed = builder.finish(1, 1);
    compressed.compress();
    assert!(compressed.as_bytes().len() < compressed.plain_len());
    vec![small_batch().into_bytes(), compressed.into_bytes()]
}

/// Returns a batch of two series, each with a float field and a string field.
pub fn small_batch() -> Batch {
    let mut builder = BatchBuilder::new();
    for key in [b"cpu,host=a".as_slice(), b"cpu,host=b"] {
        let series = builder.add_series(series_key::hash(key), key);
        let fields = [(FieldType::Float, b"f".as_slice()), (FieldType::String, b"s")];
        let layout = builder.add_layout(b"cpu", fields.into_iter());
        builder.add_row(series, layout, 7, b"\0\0\0\0\0\0\xf0\x3f\x02ab");
    }
    builder.finish(1, 1)
}

/// Decodes query requests and responses between nodes. The first byte selects the message type.
pub fn scan(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    match kind % 5 {
        0 => check_round_trip::<ScanRequest>(bytes),
        1 => check_round_trip::<ScanChunk>(bytes),
        2 => check_round_trip::<SchemaQuery>(bytes),
        3 => check_round_trip::<SchemaQueryReply>(bytes),
        _ => check_round_trip::<Error>(bytes),
    }
}

/// If `bytes` decodes as a `T`, checks that encoding the value, decoding it and encoding it again yields the
/// same bytes.
fn check_round_trip<T: BinaryCodec>(bytes: &[u8]) {
    let Ok(value) = decode_exact::<T>(bytes) else { return };
    let encoded = encode(&value);
    let decoded = decode_exact::<T>(&encoded).expect("BUG: failed to decode an encoded value");
    assert_eq!(encode(&decoded), encoded, "BUG: the value changed in a round trip");
}

pub fn scan_seeds() -> Vec<Vec<u8>> {
    let shards = vec![ShardRef { shard: ShardId(3), group: ShardGroupId(2) }];
    let field = Expr::Field(b"v".to_vec());
    let request = ScanRequest {
        shards: shards.clone(),
        measurement: b"cpu".to_vec(),
        time: TimeRange::ALL,
        series: Some(TagFilter::Equal { name: b"host".to_vec(), value: b"a".to_vec() }),
        rows: Some(Expr::Binary {
            op: BinaryOp::Greater,
            left: Box::new(field),
            right: Box::new(Expr::Literal(Value::Float(1.0))),
        }),
        columns: vec![ScanColumn::Field { name: b"v".to_vec(), as_type: FieldType::Float, cast: false }],
        dimensions: vec![b"host".to_vec()],
        descending: false,
        output: ScanOutput::Partials {
            window: None,
            calls: vec![PartialCall { column: 0, kind: PartialKind::Max }],
        },
        budget_bytes: 1 << 20,
        series_max: 0,
        derivations: Vec::new(),
    };
    let mut strings = Column::empty(FieldType::String);
    [Some(b"ab".to_vec()), None].into_iter().for_each(|text| strings.push(text.map(Value::String).as_ref()));
    let chunk = ScanChunk::Rows {
        groups: Groups::one(&ScanGroup { values: vec![b"a".to_vec()] }, 2),
        times: vec![1, 2],
        columns: vec![strings],
        series: vec![0, 1],
        series_keys: ["cpu,host=a", "cpu,host=b"].into_iter().collect(),
    };
    let schema_query = SchemaQuery {
        shards,
        measurements: Some(vec![b"cpu".to_vec()]),
        time: TimeRange::ALL,
        series: None,
        kind: SchemaQueryKind::TagValues { keys: vec![b"host".to_vec()] },
        limit: 0,
        budget_bytes: 1 << 20,
    };
    let reply = SchemaQueryReply::Series(vec![b"cpu,host=a".to_vec()]);
    let error = Error::Full { what: "query pool".into() };
    let bodies = [encode(&request), encode(&chunk), encode(&schema_query), encode(&reply), encode(&error)];
    bodies.into_iter().zip(0u8..).map(|(body, kind)| [vec![kind], body].concat()).collect()
}
