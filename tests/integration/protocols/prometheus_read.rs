//! Prometheus remote read in both forms. The decoder of frames and XOR chunks follows Prometheus's reader,
//! and shares no code with the server.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;

use prost::Message;
use prost::encoding::decode_varint;

use crate::support::{Client, Node, WAIT_TIMEOUT, wait_until};

const SAMPLES: i32 = 0;
const CHUNKS: i32 = 1;

const EQUAL: i32 = 0;
const NOT_EQUAL: i32 = 1;
const MATCHES: i32 = 2;
const NOT_MATCHES: i32 = 3;

const STALE_MARKER: u64 = 0x7ff0_0000_0000_0002;

/// A query may use less than 9 MiB.
const LOW_MEMORY: &str = "[engine]\ncores = 1\nmemory = \"64m\"\n";

#[derive(Clone, PartialEq, Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    #[prost(fixed64, tag = "1")]
    bits: u64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Series {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
}

/// A write request, or the result of a query.
#[derive(Clone, PartialEq, Message)]
struct SeriesList {
    #[prost(message, repeated, tag = "1")]
    series: Vec<Series>,
}

#[derive(Clone, PartialEq, Message)]
struct Matcher {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    value: String,
}

#[derive(Clone, PartialEq, Message)]
struct Query {
    #[prost(int64, tag = "1")]
    start_ms: i64,
    #[prost(int64, tag = "2")]
    end_ms: i64,
    #[prost(message, repeated, tag = "3")]
    matchers: Vec<Matcher>,
}

#[derive(Clone, PartialEq, Message)]
struct ReadRequest {
    #[prost(message, repeated, tag = "1")]
    queries: Vec<Query>,
    #[prost(int32, repeated, tag = "2")]
    accepted: Vec<i32>,
}

#[derive(Clone, PartialEq, Message)]
struct ReadResponse {
    #[prost(message, repeated, tag = "1")]
    results: Vec<SeriesList>,
}

#[derive(Clone, PartialEq, Message)]
struct Chunk {
    #[prost(int64, tag = "1")]
    min_ms: i64,
    #[prost(int64, tag = "2")]
    max_ms: i64,
    #[prost(int32, tag = "3")]
    encoding: i32,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct ChunkedSeries {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    chunks: Vec<Chunk>,
}

#[derive(Clone, PartialEq, Message)]
struct Frame {
    #[prost(message, repeated, tag = "1")]
    series: Vec<ChunkedSeries>,
    #[prost(int64, tag = "2")]
    query_index: i64,
}

/// Bytes, and the number of bits that have been read.
struct Bits<'a>(&'a [u8], usize);

impl Bits<'_> {
    fn take(&mut self, count: u64) -> u64 {
        let range = self.1..self.1 + count as usize;
        self.1 = range.end;
        range.fold(0, |bits, at| bits << 1 | u64::from(self.0[at / 8] >> (7 - at % 8) & 1))
    }

    fn varint(&mut self) -> u64 {
        let byte = self.take(8);
        if byte < 0x80 { byte } else { byte & 0x7f | self.varint() << 7 }
    }
}

fn decode_chunk(chunk: &Chunk) -> Vec<Sample> {
    let mut input = Bits(&chunk.data, 0);
    let (count, zigzag) = (input.take(16), input.varint());
    let mut sample = Sample { time_ms: (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64), bits: input.take(64) };
    let (mut samples, mut step, mut leading, mut length) = (vec![sample.clone()], 0, 0, 0);
    for at in 1..count {
        step += if at == 1 {
            input.varint() as i64
        } else {
            let width = [0, 14, 17, 20, 64][(0..4).take_while(|_| input.take(1) == 1).count()];
            let change = input.take(width) as i64;
            if (1..64).contains(&width) && change > 1 << (width - 1) { change - (1 << width) } else { change }
        };
        sample.time_ms += step;
        if input.take(1) == 1 {
            if input.take(1) == 1 {
                (leading, length) = (input.take(5), (input.take(6) + 63) % 64 + 1);
            }
            sample.bits ^= input.take(length) << (64 - leading - length);
        }
        samples.push(sample.clone());
    }
    assert_eq!((chunk.encoding, chunk.min_ms, chunk.max_ms), (1, samples[0].time_ms, sample.time_ms));
    assert!(count <= 120 && input.1.div_ceil(8) == chunk.data.len());
    samples
}

/// Returns the series of each query, or `None` if the stream ends inside a message.
fn decode_frames(mut bytes: &[u8], queries: usize) -> Option<Vec<Vec<Series>>> {
    let mut results = vec![Vec::new(); queries];
    while !bytes.is_empty() {
        let length = decode_varint(&mut bytes).expect("the stream ends in a length") as usize;
        let checksum = bytes.split_off(..4).expect("the stream ends in a checksum");
        assert!(!bytes.is_empty(), "Prometheus takes an end after the checksum for success");
        let message = bytes.split_off(..length)?;
        assert_eq!(crc32c::crc32c(message).to_be_bytes(), checksum);
        let frame = Frame::decode(message).expect("failed to decode a frame");
        let [ChunkedSeries { labels, chunks }] = &frame.series[..] else { panic!("expected one series") };
        let samples = chunks.iter().flat_map(decode_chunk).collect();
        results[frame.query_index as usize].push(Series { labels: labels.clone(), samples });
    }
    Some(results)
}

/// Returns the series of each query.
fn decode_samples(bytes: &[u8]) -> Vec<Vec<Series>> {
    let message = snap::raw::Decoder::new().decompress_vec(bytes).expect("failed to decompress");
    let response = ReadResponse::decode(&message[..]).expect("failed to decode the response");
    response.results.into_iter().map(|result| result.series).collect()
}

fn series(labels: &[(&str, &str)], samples: impl IntoIterator<Item = (i64, f64)>) -> Series {
    let labels = labels.iter().map(|&(name, value)| Label { name: name.into(), value: value.into() });
    let samples = samples.into_iter().map(|(time_ms, value)| Sample { bits: value.to_bits(), time_ms });
    Series { labels: labels.collect(), samples: samples.collect() }
}

fn query(matchers: &[(i32, &str, &str)]) -> Query {
    let matchers =
        matchers.iter().map(|&(kind, name, value)| Matcher { kind, name: name.into(), value: value.into() });
    Query { start_ms: i64::MIN, end_ms: i64::MAX, matchers: matchers.collect() }
}

fn compressed(message: &impl Message) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(&message.encode_to_vec()).expect("failed to compress")
}

fn start(configuration: &str, all: &[Series]) -> (Node, Client) {
    let node = Node::start(configuration);
    let client = node.client();
    client.query("", "CREATE DATABASE prom");
    for part in all.chunks(4) {
        let body = compressed(&SeriesList { series: part.to_vec() });
        wait_until("the server has memory for the write", || {
            let reply = client.request("POST", "/api/v1/prom/write?db=prom", &[], &body);
            assert!(matches!(reply.status, 204 | 503), "{}", reply.body);
            reply.status == 204
        });
    }
    (node, client)
}

/// Checks that both forms return `expected`, which has the series of each query.
#[track_caller]
fn check(client: &Client, queries: &[Query], expected: &[&[Series]]) {
    for accepted in [vec![CHUNKS, SAMPLES], vec![CHUNKS], vec![SAMPLES, CHUNKS], vec![]] {
        let request = ReadRequest { queries: queries.to_vec(), accepted };
        let (reply, body) =
            client.request_bytes("POST", "/api/v1/prom/read?db=prom", &[], &compressed(&request));
        assert_eq!(reply.status, 200, "{}", reply.body);
        let results = if request.accepted.first() == Some(&CHUNKS) {
            let content_type = "application/x-streamed-protobuf; proto=prometheus.ChunkedReadResponse";
            assert_eq!(reply.header("content-type"), Some(content_type));
            decode_frames(&body, queries.len()).expect("the stream is incomplete")
        } else {
            decode_samples(&body)
        };
        assert!(results == expected, "accepting {:?}: {:.2000}", request.accepted, format!("{results:?}"));
    }
}

/// Starts to read all series, and returns once the response has begun. With HTTP/1.0, only the frames can
/// show whether it is complete.
fn begin_read(client: &Client) -> TcpStream {
    let body = compressed(&ReadRequest { queries: vec![query(&[])], accepted: vec![CHUNKS, SAMPLES] });
    let head = format!("POST /api/v1/prom/read?db=prom HTTP/1.0\r\nContent-Length: {}\r\n\r\n", body.len());
    let mut stream = TcpStream::connect(&client.address).expect("failed to connect");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("failed to set the timeout");
    stream.write_all(&[head.as_bytes(), &body].concat()).expect("failed to send the request");
    let (mut head, mut byte) = (String::new(), [0]);
    while !head.ends_with("\r\n\r\n") {
        stream.read_exact(&mut byte).expect("failed to read the head");
        head.push(byte[0].into());
    }
    assert!(head.contains(" 200 "), "{head}");
    stream
}

fn finish_read(mut stream: TcpStream) -> Option<Vec<Series>> {
    let mut body = Vec::new();
    // The server may reset the connection of a failed read.
    let _ = stream.read_to_end(&mut body);
    decode_frames(&body, 1)?.pop()
}

/// Returns series whose samples take about seven bytes each.
fn noisy_series(count: u64, samples: u64) -> Vec<Series> {
    let value =
        |seed: u64| f64::from_bits(1f64.to_bits() | seed.pow(2).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 12);
    let one = |id: u64| {
        let samples = (0..samples).map(|at| (1_000 * at as i64, value(id * samples + at)));
        series(&[("__name__", "noise"), ("id", &format!("{id:04}"))], samples)
    };
    (0..count).map(one).collect()
}

#[test]
fn every_float_and_interval_comes_back() {
    let special =
        [0.0, -0.0, f64::NAN, f64::from_bits(STALE_MARKER), f64::from_bits(u64::MAX), f64::INFINITY];
    let values = special.into_iter().chain([f64::NEG_INFINITY, f64::MAX, f64::from_bits(1), 1.5, 1.5]);
    let changes = [13, 16, 19].into_iter().flat_map(|bits| [-1, 0, 1].map(|offset| (1 << bits) + offset));
    let times = changes.flat_map(|change| [10, 10, 10 + change]).cycle().scan(-5_000, |time, step| {
        *time += step;
        Some(*time)
    });
    let samples = times.zip(values.cycle());
    let mut all = Vec::from_iter([1, 2, 120, 121, 3_000].map(|count| {
        series(&[("__name__", "m"), ("count", &format!("{count:04}"))], samples.clone().take(count))
    }));
    all.push(series(&[("__name__", "never_finite")], [(1, f64::NAN)]));
    let (_node, client) = start("", &all);
    check(&client, &[query(&[])], &[&all]);
}

#[test]
fn series_come_in_label_order() {
    let labels: [&[_]; 8] = [
        &[("Host", "a"), ("__name__", "b")],
        &[("Host", "b"), ("__name__", "a")],
        &[("UUID", "1"), ("__name__", "a"), ("job", "x")],
        &[("__name__", "a")],
        &[("__name__", "a"), ("id", "2")],
        &[("__name__", "a"), ("id", "2"), ("job", "x")],
        &[("__name__", "a"), ("job", "a")],
        &[("__name__", "c"), ("id", "1")],
    ];
    let all = labels.map(|labels| series(labels, [(1, 1.0)]));
    let (_node, client) = start("", &all);
    check(&client, &[query(&[(EQUAL, "__name__", "a")])], &[&all[1..7]]);
    check(&client, &[query(&[(MATCHES, "__name__", "a|c")])], &[&all[1..]]);
    // The sampled form leaves it to the client to sort across metrics.
    assert_eq!(finish_read(begin_read(&client)), Some(all.to_vec()));
}

#[test]
fn series_that_are_too_many_to_sort_come_as_samples() {
    let (_node, client) = start(LOW_MEMORY, &[]);
    let tags = String::from_iter((0..20).map(|at| format!(",tag{at:02}=x")));
    for batch in 0..10 {
        let lines = (0..500).map(|at| format!("m{batch},ID={at:04}{tags} value=1 0\n"));
        let lines = String::from_iter(lines);
        wait_until("the server has memory for the write", || client.write("db=prom", &lines).status == 204);
    }
    let read = |accepted| {
        let body = compressed(&ReadRequest { queries: vec![query(&[])], accepted });
        client.request_bytes("POST", "/api/v1/prom/read?db=prom", &[], &body)
    };
    assert_eq!(read(vec![CHUNKS]).0.status, 400);
    let (reply, body) = read(vec![CHUNKS, SAMPLES]);
    assert_eq!(reply.status, 200, "{}", reply.body);
    assert_eq!(decode_samples(&body)[0].len(), 5_000);
}

#[test]
fn label_set_is_one_series_with_one_sample_per_millisecond() {
    let load = |host, samples: &[_]| series(&[("__name__", "load"), ("host", host)], samples.to_vec());
    let (_node, client) = start("", &[load("a", &[(9_000, 2.0)]), load("b", &[(9_000, 2.0)])]);
    // Three points per millisecond, so that some milliseconds span two chunks of the scan.
    let lines = (0..6_000i64).map(|at| format!("load,host=a value={at} {}\n", at / 3 * 1_000_000 + at % 3));
    assert_eq!(client.write("db=prom", &String::from_iter(lines)).status, 204);
    let last_of_each = Vec::from_iter((0..2_000).map(|ms| (ms, (3 * ms + 2) as f64)).chain([(9_000, 2.0)]));
    check(&client, &[query(&[])], &[&[load("a", &last_of_each), load("b", &[(9_000, 2.0)])]]);
    check(&client, &[Query { start_ms: 1, end_ms: 1, ..query(&[]) }], &[&[load("a", &[(1, 5.0)])]]);
}

#[test]
fn every_label_value_comes_back_and_is_matched_exactly() {
    let characters = ["", "\\", "\n", "n", ",", " "];
    let values = characters.map(|a| characters.map(|b| characters.map(|c| [a, b, c].concat())));
    let values = BTreeSet::from_iter(values.into_iter().flatten().flatten());
    let one = |value: &str, sample| {
        let labels = [("__name__", "m"), ("path", value)];
        series(&labels[..if value.is_empty() { 1 } else { 2 }], [(1, sample)])
    };
    let all = Vec::from_iter(values.iter().zip(0..).map(|(value, at)| one(value, f64::from(at))));
    let (_node, client) = start("", &all);
    let check_matcher = |kind, value: &str, is_match: &dyn Fn(&str) -> bool| {
        let matching = values.iter().zip(&all).filter(|(value, _)| is_match(value));
        let expected = Vec::from_iter(matching.map(|(_, series)| series.clone()));
        check(&client, &[query(&[(kind, "path", value)])], &[&expected]);
    };
    for value in &values {
        check_matcher(EQUAL, value, &|other| other == value);
    }
    for value in ["", "n", "n\\", "\\", "\n", "\\n"] {
        check_matcher(NOT_EQUAL, value, &|other| other != value);
    }
    check_matcher(MATCHES, r"n\\|\\|\n", &|value| ["n\\", "\\", "\n"].contains(&value));
    check_matcher(MATCHES, r".*\\", &|value| value.ends_with('\\'));
    check_matcher(MATCHES, r"\\n?,?", &|value| ["\\", "\\n", "\\,", "\\n,"].contains(&value));
    check_matcher(NOT_MATCHES, ".*n", &|value| !value.ends_with('n'));
    check_matcher(NOT_MATCHES, "n|,", &|value| !["n", ","].contains(&value));
}

#[test]
fn label_with_the_name_of_the_measurement_filter_is_matched() {
    let all =
        [("_name", "\\"), ("_name", "x"), ("id", "1")].map(|it| series(&[("__name__", "m"), it], [(1, 1.0)]));
    let (_node, client) = start("", &all);
    check(&client, &[query(&[(EQUAL, "_name", "\\")])], &[&all[..1]]);
    check(&client, &[query(&[(EQUAL, "_name", "x")])], &[&all[1..2]]);
    check(&client, &[query(&[(NOT_EQUAL, "_name", "\\")])], &[&all[1..]]);
    check(&client, &[query(&[(MATCHES, "_name", "m.*")])], &[&[]]);
}

#[test]
fn name_that_cannot_be_stored_is_refused_alone() {
    let labels: [&[_]; 6] = [
        &[("__name__", "m")],
        &[("__name__", "m\\")],
        &[("__name__", "m"), ("a\nb", "1")],
        &[("__name__", "m"), ("__tidemark_a", "b")],
        &[("__name__", "m"), ("__tidemark_a", "x\\")],
        &[("__name__", "m"), ("__tidemark_a", "x"), ("a", "\\")],
    ];
    let all = labels.map(|labels| series(labels, [(1, 1.0)]));
    let (_node, client) = start("", &[]);
    let body = compressed(&SeriesList { series: all.to_vec() });
    let reply = client.request("POST", "/api/v1/prom/write?db=prom", &[], &body);
    assert!(reply.status == 400 && reply.body.contains("backslash: relabel it dropped=5"), "{reply:?}");
    check(&client, &[query(&[]), query(&[(EQUAL, "__name__", "m\\")])], &[&all[..1], &[]]);
}

#[test]
fn label_with_the_prefix_of_edits_is_an_ordinary_label() {
    let labels: [&[_]; 2] =
        [&[("__name__", "m"), ("__tidemark_a", "web"), ("a", "1")], &[("__name__", "m"), ("a", "C:\\")]];
    let all = labels.map(|labels| series(labels, [(1, 1.0)]));
    let (_node, client) = start("", &all);
    check(&client, &[query(&[(MATCHES, "__tidemark_a", ".+")])], &[&all[..1]]);
    check(&client, &[query(&[(EQUAL, "__tidemark_a", "")])], &[&all[1..]]);
    check(&client, &[query(&[(EQUAL, "__tidemark_a", "b")])], &[&[]]);
    check(&client, &[query(&[(NOT_EQUAL, "a", "C:")])], &[&all]);
}

#[test]
fn edits_from_line_protocol_apply_only_if_they_fit() {
    let (_node, client) = start("", &[]);
    let lines = "a value=1 0\nb,__tidemark_Zone=x value=1 0\nb,__tidemark_Zone=b value=1 0\nc value=1 0";
    assert_eq!(client.write("db=prom", lines).status, 204);
    let labels: [&[_]; 4] = [
        &[("Zone", "\\"), ("__name__", "b")],
        &[("__name__", "a")],
        &[("__name__", "b"), ("__tidemark_Zone", "x")],
        &[("__name__", "c")],
    ];
    let all = labels.map(|labels| series(labels, [(0, 1.0)]));
    assert_eq!(finish_read(begin_read(&client)), Some(all.to_vec()));
}

#[test]
fn series_limit_counts_by_the_original_labels() {
    let all = ["C:\\", "D:\\", "ok"].map(|path| series(&[("__name__", "m"), ("path", path)], [(1, 1.0)]));
    let (_node, client) = start("[coordinator]\nmax-select-series = 1\n", &all);
    check(&client, &[query(&[(NOT_MATCHES, "path", r".*\\")])], &[&all[2..]]);
    let queries = vec![query(&[(MATCHES, "path", r".*\\")])];
    let body = compressed(&ReadRequest { queries, accepted: vec![CHUNKS] });
    let reply = client.request("POST", "/api/v1/prom/read?db=prom", &[], &body);
    assert!(reply.status == 400 && reply.body.contains("max-select-series"), "{reply:?}");
}

#[test]
fn edited_label_that_sorts_first_leaves_the_other_metrics_streaming() {
    let mut all = vec![series(&[("Dir", "\\"), ("__name__", "zone")], [(1, 1.0)])];
    all.extend(noisy_series(300, 5_000));
    let (_node, client) = start(LOW_MEMORY, &all);
    assert!(finish_read(begin_read(&client)) == Some(all));
}

#[test]
fn long_list_matches_a_label_that_has_edits() {
    let all = ["a\nb", "h7\nexample.com", "h7.example.com"];
    let all = all.map(|host| series(&[("__name__", "m"), ("host", host)], [(1, 1.0)]));
    let (_node, client) = start("", &all);
    let hosts = format!("({})", Vec::from_iter((0..10_000).map(|at| format!("h{at}.example.com"))).join("|"));
    check(&client, &[query(&[(MATCHES, "host", &hosts)])], &[&all[1..]]);
    check(&client, &[query(&[(MATCHES, "host", &hosts.replace('.', r"\."))])], &[&all[2..]]);
}

#[test]
fn markers_count_toward_no_query_limit() {
    let all = [("1", f64::NAN), ("2", 1.0), ("3", f64::INFINITY)];
    let all = all.map(|(id, value)| series(&[("__name__", "m"), ("id", id)], [(1, value)]));
    let limits = "[engine]\ncores = 1\n[coordinator]\nmax-select-series = 1\nmax-select-point = 1\n";
    let (_node, client) = start(limits, &all);
    check(&client, &[query(&[])], &[&all]);
    for statement in ["SELECT value FROM m", "SELECT sum(value) FROM m GROUP BY id"] {
        let reply = client.query("prom", statement);
        assert!(reply.contains(",1]]") && !reply.contains("error"), "{reply}");
    }
}

#[test]
fn series_that_may_exceed_a_frame_comes_as_samples_even_after_others() {
    let long = |part: i64| {
        let samples = (0..100_000).map(|at| (100_000 * part + at, 1.0));
        series(&[("__name__", "steady")], samples)
    };
    let (_node, client) = start("", &[noisy_series(10, 80_000), (0..26).map(long).collect()].concat());
    let read = |query| {
        let body = compressed(&ReadRequest { queries: vec![query], accepted: vec![CHUNKS, SAMPLES] });
        client.request_bytes("POST", "/api/v1/prom/read?db=prom", &[], &body).1
    };
    let lengths = |all: &[Series]| Vec::from_iter(all.iter().map(|series| series.samples.len()));
    assert_eq!(lengths(&decode_samples(&read(query(&[])))[0])[9..], [80_000, 2_600_000]);
    let shorter = decode_frames(&read(Query { start_ms: 100_000, ..query(&[]) }), 1);
    assert_eq!(lengths(&shorter.expect("the stream is incomplete")[0])[9..], [79_900, 2_500_000]);
}

#[test]
fn each_query_of_a_request_has_its_result() {
    let all = noisy_series(3, 12_000);
    let (_node, client) = start("", &all);
    let [first, none] = ["0000", "none"].map(|id| query(&[(EQUAL, "id", id)]));
    check(&client, &[none.clone(), query(&[]), first, none], &[&[], &all, &all[..1], &[]]);
}

#[test]
fn failure_after_the_first_frames_ends_inside_a_message() {
    let configuration = format!("[coordinator]\nmax-select-point = 250000\n{LOW_MEMORY}");
    let (node, client) = start(&configuration, &noisy_series(60, 5_000));
    assert!(finish_read(begin_read(&client)).is_none());
    wait_until("the cause is logged", || node.log().contains("max-select-point"));
}

#[test]
fn failure_before_the_first_frames_has_a_status() {
    let (_node, client) = start("[coordinator]\nmax-select-series = 2\n", &noisy_series(3, 1));
    let body = compressed(&ReadRequest { queries: vec![query(&[])], accepted: vec![CHUNKS] });
    for (database, error) in [("prom", "max-select-series"), ("none", "database not found")] {
        let reply = client.request("POST", &format!("/api/v1/prom/read?db={database}"), &[], &body);
        assert!(reply.status == 400 && reply.body.contains(error), "{reply:?}");
    }
}

#[test]
fn selectors_that_exceed_the_memory_can_be_open_together() {
    let all = noisy_series(300, 5_000);
    let (_node, client) = start(LOW_MEMORY, &all);
    for stream in [(); 8].map(|()| begin_read(&client)) {
        assert!(finish_read(stream).as_ref() == Some(&all));
    }
}

#[test]
fn selectors_that_are_open_together_share_one_query_slot() {
    let all = noisy_series(300, 5_000);
    let (_node, client) = start("[coordinator]\nmax-concurrent-queries = 1\n", &all);
    for stream in [(); 3].map(|()| begin_read(&client)) {
        assert!(finish_read(stream).as_ref() == Some(&all));
    }
}

/// Checks a node whose cluster is below feature level 6, and has a replica of `database`.
pub fn check_before_the_last_upgrade(client: &Client, database: &str) {
    let one = |path, samples: &[_]| series(&[("__name__", "disk"), ("path", path)], samples.to_vec());
    let written = vec![one("D:", &[(1, 1.0), (2, f64::NAN)]), one("C:\\", &[(1, 2.0)])];
    let post = |route: &str, body: Vec<u8>| {
        client.request_bytes("POST", &format!("/api/v1/prom/{route}&db={database}"), &[], &body)
    };
    let body = compressed(&SeriesList { series: written });
    wait_until("the write succeeds", || post("write?consistency=quorum", body.clone()).0.status == 204);
    let read = |accepted| {
        let request = ReadRequest { queries: vec![query(&[(EQUAL, "__name__", "disk")])], accepted };
        post("read?partial=true", compressed(&request)).1
    };
    let expected = vec![vec![one("C:", &[(1, 2.0)]), one("D:", &[(1, 1.0)])]];
    assert_eq!(decode_samples(&read(vec![CHUNKS, SAMPLES])), expected);
    assert_eq!(decode_frames(&read(vec![CHUNKS]), 1), Some(expected));
}
