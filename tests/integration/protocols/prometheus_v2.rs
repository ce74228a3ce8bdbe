//! Prometheus remote write 2.0, and what both protocols do with samples that are not plain numbers.

use std::time::{SystemTime, UNIX_EPOCH};

use prost::encoding::{bytes, double, int64, uint32};
use serde_json::{Value, json};

use super::newer_apis::rows;
use crate::support::{Client, Node, Reply, wait_until};
use crate::tools::foreign_files::ONE_CORE;

const V1: &str = "prometheus.WriteRequest";
const V2: &str = "io.prometheus.write.v2.Request";

const STALE: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

#[derive(Clone, Copy)]
enum Item {
    /// A time in milliseconds, and a value.
    Sample(i64, f64),
    Histogram,
    Exemplar,
}
use Item::{Exemplar, Histogram, Sample};

/// A metric name, the value of the label `job`, and the content.
type Series<'a> = (&'a str, &'a str, &'a [Item]);

fn field(number: u32, content: impl Into<Vec<u8>>) -> Vec<u8> {
    let mut out = Vec::new();
    bytes::encode(number, &content.into(), &mut out);
    out
}

fn encode_items(protocol: &str, items: &[Item]) -> Vec<u8> {
    let encode = |item: &Item| match *item {
        Sample(time, value) => {
            let mut sample = Vec::new();
            double::encode(1, &value, &mut sample);
            int64::encode(2, &time, &mut sample);
            field(2, sample)
        }
        Histogram => field(if protocol == V1 { 4 } else { 3 }, []),
        Exemplar => field(if protocol == V1 { 3 } else { 4 }, []),
    };
    items.iter().flat_map(encode).collect()
}

fn encode(protocol: &str, all: &[Series<'_>]) -> Vec<u8> {
    let (mut symbols, mut fields) = (vec!["", "__name__", "job", "Help, with spaces."], Vec::new());
    for &(metric, job, items) in all {
        let items = encode_items(protocol, items);
        if protocol == V1 {
            let label = |name: &str, value: &str| field(1, [field(1, name), field(2, value)].concat());
            fields.extend(field(1, [label("__name__", metric), label("job", job), items].concat()));
            continue;
        }
        let (mut series, next) = (Vec::new(), symbols.len() as u32);
        symbols.extend([metric, job]);
        uint32::encode_packed(1, &[1, next, 2, next + 1], &mut series);
        // The metadata has a type and a help text. The created timestamp follows it.
        series.extend([items, field(5, [0x08, 1, 0x18, 3])].concat());
        int64::encode(6, &1, &mut series);
        fields.extend(field(5, series));
    }
    symbols.into_iter().filter(|_| protocol == V2).flat_map(|it| field(4, it)).chain(fields).collect()
}

fn send(client: &Client, protocol: &str, message: &[u8]) -> Reply {
    let content_type = format!("application/x-protobuf;proto={protocol}");
    let headers = [("Content-Encoding", "snappy"), ("Content-Type", content_type.as_str())];
    let body = snap::raw::Encoder::new().compress_vec(message).expect("failed to compress");
    client.request("POST", "/api/v1/prom/write?db=db", &headers, &body)
}

/// Checks the status, a part of the error, and the count of written samples, which only 2.0 has.
#[track_caller]
fn check(reply: &Reply, status: u16, error: &str, samples: Option<u64>) {
    assert!(reply.status == status && reply.body.contains(error), "{} {}", reply.status, reply.body);
    let count = |kind| reply.header(&format!("x-prometheus-remote-write-{kind}-written"))?.parse().ok();
    let zero = samples.map(|_| 0);
    assert_eq!(["samples", "histograms", "exemplars"].map(count), [samples, zero, zero]);
}

fn write(client: &Client, protocol: &str, all: &[Series<'_>]) -> Reply {
    send(client, protocol, &encode(protocol, all))
}

fn start(configuration: &str, duration: &str) -> (Node, Client) {
    let node = Node::start(&format!("{configuration}\n{ONE_CORE}"));
    let client = node.client();
    client.query("", &format!("CREATE DATABASE db WITH DURATION {duration}"));
    (node, client)
}

fn counter(client: &Client, name: &str) -> u64 {
    let metrics = client.request("GET", "/metrics", &[], b"").body;
    let line = metrics.lines().find(|line| line.starts_with(&format!("tidemark_{name}_total")));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).expect("the metric is missing")
}

/// Returns the sorted lines of SHOW REJECTS, each with its reason.
fn rejects(client: &Client) -> Vec<(String, String)> {
    let response: Value = serde_json::from_str(&client.query("", "SHOW REJECTS ON db")).expect("not JSON");
    let rows = response["results"][0]["series"][0]["values"].as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut rejects = Vec::from_iter(rows.iter().map(|row| (text(&row[2]), text(&row[1]))));
    rejects.sort();
    rejects
}

#[test]
fn both_protocols_store_the_same_points() {
    let (_node, client) = start("", "INF");
    for (protocol, metric, samples) in [(V1, "old", None), (V2, "new", Some(6))] {
        let plain = [Sample(1, 0.5), Sample(2, STALE), Sample(3, f64::INFINITY), Sample(4, 2.0)];
        let all: [Series<'_>; 3] = [
            (metric, "a", &plain),
            (metric, "b c", &[Sample(5, 3.0), Sample(6, f64::NAN)]),
            (metric, "d", &[]),
        ];
        check(&write(&client, protocol, &all), 204, "", samples);
        assert_eq!(
            rows(&client, &format!("SELECT job, value FROM {metric}")),
            json!([[1_000_000, "a", 0.5], [4_000_000, "a", 2], [5_000_000, "b c", 3]])
        );
    }
    assert_eq!(counter(&client, "prometheus_samples_dropped"), 0);
    assert_eq!(counter(&client, "points_written_ok"), 12);
    check(&send(&client, V2, b""), 204, "", Some(0));
}

#[test]
fn partial_write_has_true_counts_and_lists_markers() {
    let (_node, client) = start("", "1d");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("time is before 1970").as_millis() as i64;
    let items = [Sample(1, STALE), Sample(2, f64::NEG_INFINITY), Sample(now, 1.0), Sample(now + 1, STALE)];
    let reason = "points beyond retention policy";
    check(&write(&client, V2, &[("up", "a", &items)]), 400, &format!("{reason} dropped=2"), Some(2));
    let expected = ["value=-Inf 2000000", "value=NaN 1000000"]
        .map(|end| (format!("up,__name__=up,job=a {end}"), reason.to_owned()));
    wait_until("the markers are listed", || rejects(&client) == expected);
}

#[test]
fn histograms_and_exemplars_fail_only_a_v2_write_and_block_no_sample() {
    let (_node, client) = start("", "INF");
    for (protocol, metric, item, status, error, samples) in [
        (V1, "first", Histogram, 204, "", None),
        (V1, "traced", Exemplar, 204, "", None),
        (V2, "first", Histogram, 400, "send_native_histograms dropped=2", Some(1)),
        (V2, "traced", Exemplar, 400, "send_exemplars dropped=2", Some(1)),
        (V2, "second", Histogram, 400, "native histograms are not supported", Some(1)),
    ] {
        let job = format!("{protocol}-{metric}");
        let reply =
            write(&client, protocol, &[(metric, "a", &[item, item]), ("up", &job, &[Sample(1, 1.0)])]);
        check(&reply, status, error, samples);
    }
    assert_eq!(rows(&client, "SELECT count(value) FROM up"), json!([[0, 5]]));
    assert_eq!(counter(&client, "prometheus_samples_dropped"), 6);
    wait_until("the last metric is listed", || rejects(&client).iter().any(|(line, _)| line == "second"));
    let (lines, reasons): (Vec<_>, Vec<_>) = rejects(&client).into_iter().unzip();
    assert_eq!(lines, ["first", "second"], "each metric is listed once");
    assert!(reasons.iter().all(|reason| reason.starts_with("native histograms")), "{reasons:?}");
}

#[test]
fn invalid_v2_write_stores_nothing() {
    let (_node, client) = start("max-body-size = 100000", "INF");
    let long = "x".repeat(10_000);
    let all: [Series<'_>; 1] = [("up", &long, &[Sample(1, 1.0)])];
    let with = |references: &[u8]| [encode(V2, &all), field(5, field(1, references))].concat();
    check(&send(&client, V2, &with(&[1])), 400, "odd number", Some(0));
    check(&send(&client, V2, &with(&[1, 99])), 400, "symbol 99", Some(0));
    check(&send(&client, V2, &with(&[5; 10])), 413, "max_samples_per_send", Some(0));
    check(&send(&client, V2, &encode(V1, &all)), 400, "the body is 1.0", Some(0));
    check(&send(&client, "io.prometheus.write.v3.Request", b""), 415, "protobuf_message", None);
    assert_eq!(rows(&client, "SHOW MEASUREMENTS"), Value::Null);
}
