//! Decodes the generated requests, and checks the properties on which the measurements rely.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use clap::ValueEnum;
use prost::Message;

use super::generator::{MILLISECOND_NS, Protocol, Request, SECOND_NS};
use super::workload::{Kind, Workload};
use super::{iot, logs, prometheus, telegraf};

#[derive(Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    series: Vec<TimeSeries>,
}

#[derive(Message)]
struct TimeSeries {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<RemoteSample>,
}

#[derive(Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message)]
struct RemoteSample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

struct Sample {
    /// The measurement and tags, or the labels.
    key: String,
    field: String,
    value: String,
    time_ns: i64,
}

fn decode_remote_write(body: &[u8]) -> Vec<Sample> {
    let decode_series = |series: TimeSeries| {
        assert!(series.labels.is_sorted_by(|a, b| a.name < b.name));
        let labels = Vec::from_iter(series.labels.iter().map(|it| format!("{}={}", it.name, it.value)));
        let [sample] = &series.samples[..] else { panic!("a series must have one sample") };
        let (value, time_ns) = (sample.value.to_string(), sample.time_ms * MILLISECOND_NS);
        Sample { key: labels.join(","), field: "value".to_owned(), value, time_ns }
    };
    WriteRequest::decode(body).unwrap().series.into_iter().map(decode_series).collect()
}

fn decode_line(line: &str) -> Vec<Sample> {
    let (key, rest) = line.split_once(' ').unwrap();
    let (fields, time) = rest.rsplit_once(' ').unwrap();
    let (fields, mut is_quoted) = (fields.replace("\\\"", "'"), false);
    let fields = fields.split(|c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    let decode_field = |field: &str| {
        let (field, value) = field.split_once('=').unwrap();
        let is_valid = match value.strip_suffix('i') {
            Some(digits) => digits.parse::<i64>().is_ok(),
            None => value.parse().is_ok_and(f64::is_finite) || value.starts_with('"') && value.ends_with('"'),
        };
        assert!(is_valid, "{line}");
        let (key, field, value) = (key.to_owned(), field.to_owned(), value.to_owned());
        Sample { key, field, value, time_ns: time.parse().unwrap() }
    };
    fields.map(decode_field).collect()
}

fn decode(workload: &Workload, requests: &[Request]) -> Vec<Sample> {
    let decode_body = |request: &Request| match workload.profile().protocol {
        Protocol::RemoteWrite => decode_remote_write(&request.body),
        _ => str::from_utf8(&request.body).unwrap().lines().flat_map(decode_line).collect(),
    };
    requests.iter().flat_map(decode_body).collect()
}

fn small(kind: Kind) -> Workload {
    Workload { kind, scale: 0.02, cycles: Some(3), start: 1_451_606_400, seed: 1 }
}

fn all_small() -> impl Iterator<Item = Workload> {
    Kind::value_variants().iter().copied().map(small)
}

/// Returns the series keys of each cycle.
fn keys(workload: &Workload) -> Vec<BTreeSet<String>> {
    let keys = |requests: Vec<Request>| decode(workload, &requests).into_iter().map(|it| it.key).collect();
    workload.generate().map(keys).collect()
}

#[test]
fn seed_determines_the_requests() {
    for workload in all_small() {
        assert!(workload.generate().eq(workload.generate()), "{:?}", workload.kind);
        let reseeded = Workload { seed: 2, ..workload.clone() };
        assert!(workload.generate().ne(reseeded.generate()), "{:?}", workload.kind);
    }
}

#[test]
fn samples_are_counted_distinct_and_within_their_cycle() {
    for workload in all_small() {
        let (mut seen, mut start_ns) = (BTreeSet::new(), workload.time_range().start * SECOND_NS);
        for requests in workload.generate() {
            let end_ns = start_ns + workload.profile().interval_seconds * SECOND_NS;
            let samples = decode(&workload, &requests);
            assert_eq!(samples.len() as u64, workload.samples_per_cycle(), "{:?}", workload.kind);
            assert!(samples.iter().all(|it| (start_ns..end_ns).contains(&it.time_ns)), "{:?}", workload.kind);
            seen.extend(samples.into_iter().map(|it| (it.key, it.field, it.time_ns)));
            start_ns = end_ns;
        }
        assert_eq!(seen.len() as u64, workload.samples(), "{:?}", workload.kind);
        assert_eq!(start_ns, workload.time_range().end * SECOND_NS);
    }
}

#[test]
fn scale_multiplies_the_samples() {
    for workload in all_small() {
        let larger = Workload { scale: 3.0 * workload.scale, ..workload.clone() };
        assert_eq!(larger.samples(), 3 * workload.samples(), "{:?}", workload.kind);
        assert_eq!(Workload { scale: 1e-9, ..workload }.sources(), 1);
    }
}

#[test]
fn default_sizes_are_those_in_the_guide() {
    let check = |kind, samples_per_source: u64, sources: usize, cycles: u32| {
        let workload = Workload { scale: 1.0, cycles: None, ..small(kind) };
        assert_eq!((workload.sources(), workload.cycles()), (sources, cycles));
        assert_eq!(Workload { scale: 1e-9, ..workload }.samples_per_cycle(), samples_per_source, "{kind:?}");
    };
    check(Kind::Prometheus, 1_000, 100, 24);
    check(Kind::Telegraf, 166, 1_000, 15);
    check(Kind::Iot, 3, 100_000, 10);
    check(Kind::Logs, 500, 100, 60);
    check(Kind::Graphite, 200, 250, 8);
}

#[test]
fn names_for_queries_exist_with_any_seed() {
    let check = |kind, tag: &str, name: String| {
        for seed in [1, 2] {
            let keys = keys(&Workload { seed, ..small(kind) }).remove(0);
            let tag = format!("{tag}={name}");
            assert!(keys.iter().any(|key| key.split(',').any(|it| it == tag)), "{tag}");
        }
    };
    check(Kind::Prometheus, "node", prometheus::node_name(1));
    check(Kind::Prometheus, "container", prometheus::application_name(3));
    check(Kind::Prometheus, "namespace", prometheus::namespace(3));
    check(Kind::Telegraf, "host", telegraf::host_name(7));
    check(Kind::Iot, "device", iot::device_name(7));
    check(Kind::Iot, "site", iot::site_name(1));
    check(Kind::Logs, "host", logs::host_name(1));
}

#[test]
fn prometheus_has_long_labels_and_replaces_a_few_pods() {
    let keys = keys(&Workload { cycles: Some(80), ..small(Kind::Prometheus) });
    let (first, last) = (&keys[0], &keys[keys.len() - 1]);
    assert!(first.iter().map(String::len).sum::<usize>() / first.len() > 400);
    let replaced = Vec::from_iter(first.difference(last));
    assert!((1..first.len() / 3).contains(&replaced.len()), "{} series were replaced", replaced.len());
    assert!(replaced.iter().all(|key| !key.starts_with("__name__=node_")));
}

#[test]
fn prometheus_series_keep_their_connection_and_counters_never_fall() {
    let workload = Workload { scale: 0.1, ..small(Kind::Prometheus) };
    let (mut previous, mut largest) = (BTreeMap::new(), 0);
    for request in workload.generate().flatten() {
        let samples = decode_remote_write(&request.body);
        largest = largest.max(samples.len());
        for Sample { key, value, .. } in samples {
            let value: f64 = value.parse().unwrap();
            if let Some((connection, before)) = previous.insert(key.clone(), (request.connection, value)) {
                assert_eq!(connection, request.connection, "{key}");
                assert!(before <= value || !key.contains("_total,"), "{key}");
            }
        }
    }
    assert_eq!(largest, prometheus::SAMPLES_PER_REQUEST);
}

#[test]
fn each_agent_sends_one_small_request_on_its_own_connection() {
    let workload = small(Kind::Telegraf);
    for requests in workload.generate() {
        assert!(requests.iter().map(|request| request.connection).eq(0..workload.sources()));
        for Request { connection, body } in requests {
            let host = telegraf::host_name(connection);
            assert!(str::from_utf8(&body).unwrap().lines().all(|line| line.contains(&host)));
            assert!(Protocol::GzipLines.compress(body).len() < 2_000);
        }
    }
}

#[test]
fn each_device_is_one_series_in_every_cycle() {
    let workload = small(Kind::Iot);
    let keys = keys(&workload);
    assert_eq!(keys[0].len(), workload.sources());
    assert!(keys.iter().all(|cycle| *cycle == keys[0]));
}

#[test]
fn compressed_bodies_decompress() {
    let body = b"m v=1 1\n".repeat(100);
    let snappy = Protocol::RemoteWrite.compress(body.clone());
    assert_eq!(snap::raw::Decoder::new().decompress_vec(&snappy).unwrap(), body);
    let (gzip, mut unzipped) = (Protocol::GzipLines.compress(body.clone()), Vec::new());
    flate2::read::GzDecoder::new(&gzip[..]).read_to_end(&mut unzipped).unwrap();
    assert_eq!(unzipped, body);
}
