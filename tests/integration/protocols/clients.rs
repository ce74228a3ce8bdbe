//! Replays requests from well-known clients and compares the responses with InfluxDB's.
//!
//! Each `../cases/*.case` file holds one client's requests, in order:
//!
//!     -- a comment
//!     POST /write?db=x            spaces and quotes need no escaping
//!     Content-Type: text/plain    headers; `Content-Encoding: gzip` compresses the body
//!     | m v=1                     body lines
//!     & q=SHOW DATABASES          or form fields
//!     => 204                      the expected status
//!     X-Influxdb-Version:         expected headers; an empty value matches anything
//!     | {"results":…}             the expected body; empty if omitted
//!
//! To record responses, set `TIDEMARK_CASES_RECORD=HOST:PORT`. The tests then send the requests to that
//! server and write its responses into the files. Recording skips requests prefixed with `1.8`, because they
//! need InfluxDB 1.8 and the reference server is older. Their responses are written by hand.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::{Client, Node, encode, wait_until};

#[derive(Default)]
struct Case {
    comments: Vec<String>,
    requires_1_8: bool,
    method: String,
    path: String,
    headers: Vec<(String, String)>,
    body: Vec<String>,
    form: Vec<String>,
    status: u16,
    expected_headers: Vec<(String, String)>,
    expected_body: Vec<String>,
}

fn parse_header(line: &str) -> Option<(String, String)> {
    let (name, value) = line.split_once(':')?;
    Some((name.to_owned(), value.trim().to_owned()))
}

fn parse(text: &str) -> Vec<Case> {
    let blocks = text.split("\n\n").map(str::trim).filter(|block| !block.is_empty());
    blocks
        .map(|block| {
            let mut case = Case::default();
            for line in block.lines() {
                let is_response = case.status != 0;
                if line.starts_with("--") {
                    case.comments.push(line.to_owned());
                } else if let Some(status) = line.strip_prefix("=> ") {
                    case.status = status.parse().expect("invalid status code");
                } else if let Some(text) = line.strip_prefix("| ").or((line == "|").then_some("")) {
                    if is_response { &mut case.expected_body } else { &mut case.body }.push(text.to_owned());
                } else if let Some(field) = line.strip_prefix("& ") {
                    case.form.push(field.to_owned());
                } else if case.method.is_empty() {
                    let request = line.strip_prefix("1.8 ");
                    case.requires_1_8 = request.is_some();
                    let (method, path) =
                        request.unwrap_or(line).split_once(' ').expect("expected a method and a path");
                    (case.method, case.path) = (method.to_owned(), path.to_owned());
                } else {
                    let header = parse_header(line).unwrap_or_else(|| panic!("invalid header: {line:?}"));
                    if is_response { &mut case.expected_headers } else { &mut case.headers }.push(header);
                }
            }
            case
        })
        .collect()
}

impl Case {
    /// Returns the path, percent-encoding characters that are not allowed in a request line.
    fn target(&self) -> String {
        let is_allowed = |c: char| c.is_ascii_graphic() && !"\"<>{}|\\^`+;".contains(c);
        self.path
            .chars()
            .map(|c| if is_allowed(c) { c.to_string() } else { encode(&c.to_string()) })
            .collect()
    }

    fn send(&self, client: &Client) -> crate::support::client::Reply {
        let mut headers: Vec<(&str, &str)> =
            self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let mut body = self.body.join("\n").into_bytes();
        if !self.form.is_empty() {
            headers.push(("Content-Type", "application/x-www-form-urlencoded"));
            let fields = self.form.iter().map(|field| {
                let (name, value) = field.split_once('=').expect("form field has no `=`");
                format!("{name}={}", encode(value))
            });
            body = fields.collect::<Vec<_>>().join("&").into_bytes();
        }
        if headers.contains(&("Content-Encoding", "gzip")) {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            encoder.write_all(&body).expect("writing to a Vec cannot fail");
            body = encoder.finish().expect("writing to a Vec cannot fail");
        }
        client.request(&self.method, &self.target(), &headers, &body)
    }

    fn check(&self, client: &Client) {
        let reply = self.send(client);
        let request = format!("{} {}", self.method, self.path);
        assert_eq!(reply.status, self.status, "{request}: {}", reply.body);
        for (name, value) in &self.expected_headers {
            let actual = reply.header(&name.to_lowercase());
            assert!(
                actual.is_some_and(|actual| value.is_empty() || actual == value),
                "{request}: {name} is {actual:?}"
            );
        }
        assert_eq!(reply.body.lines().collect::<Vec<_>>(), self.expected_body, "{request}");
    }

    fn write_to(&self, out: &mut String) {
        for comment in &self.comments {
            *out += &format!("{comment}\n");
        }
        *out += &format!("{}{} {}\n", if self.requires_1_8 { "1.8 " } else { "" }, self.method, self.path);
        let line = |(name, value): &(String, String)| format!("{name}: {value}").trim_end().to_owned() + "\n";
        let text = |prefix: &str, text: &String| format!("{prefix} {text}").trim_end().to_owned() + "\n";
        *out += &self.headers.iter().map(line).collect::<String>();
        *out += &self.body.iter().map(|body| text("|", body)).collect::<String>();
        *out += &self.form.iter().map(|field| text("&", field)).collect::<String>();
        *out += &format!("=> {}\n", self.status);
        *out += &self.expected_headers.iter().map(line).collect::<String>();
        *out += &self.expected_body.iter().map(|body| text("|", body)).collect::<String>();
    }
}

/// Sends the requests to a reference server and saves its responses in `file`.
fn record(file: &Path, mut cases: Vec<Case>, client: &Client) {
    let mut out = String::new();
    for case in &mut cases {
        if !case.requires_1_8 {
            let reply = case.send(client);
            case.status = reply.status;
            case.expected_body = reply.body.lines().map(str::to_owned).collect();
        }
        if !out.is_empty() {
            out.push('\n');
        }
        case.write_to(&mut out);
    }
    std::fs::write(file, out).expect("failed to write the file");
}

fn run_cases(name: &str) {
    let file = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("tests/integration/cases/{name}.case"));
    let cases = parse(&std::fs::read_to_string(&file).expect("failed to read the case file"));
    if let Ok(address) = std::env::var("TIDEMARK_CASES_RECORD") {
        return record(&file, cases, &Client { address });
    }
    let node = Node::start("[engine]\nshards-per-node = 1\n");
    cases.iter().for_each(|case| case.check(&node.client()));
}

#[test]
fn grafana() {
    run_cases("grafana");
}

#[test]
fn telegraf() {
    run_cases("telegraf");
}

#[test]
fn home_assistant() {
    run_cases("home_assistant");
}

#[test]
fn proxmox() {
    run_cases("proxmox");
}

#[test]
fn chronograf() {
    run_cases("chronograf");
}

#[test]
fn kapacitor() {
    run_cases("kapacitor");
}

#[test]
fn responses_that_clients_match_on() {
    run_cases("answers");
}

/// Telegraf's `inputs.influxdb` expects an object of statistics and integer memory counters.
#[test]
fn debug_vars_have_the_format_that_telegraf_reads() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    client.write("db=db", "m v=1 1\n");
    let reply = client.request("GET", "/debug/vars", &[], b"");
    assert_eq!(reply.header("content-type"), Some("application/json"));
    let vars: serde_json::Value = serde_json::from_str(&reply.body).expect("response is not JSON");
    let members = vars.as_object().expect("expected a JSON object");
    for member in ["system", "cmdline", "memstats", "queryExecutor", "write", "cq"] {
        assert!(members.contains_key(member), "{member}: {}", reply.body);
    }
    for (name, value) in members["memstats"].as_object().expect("expected a JSON object") {
        assert!(value.is_u64(), "memstats.{name} is {value}");
    }
    let statistics: Vec<_> = members.values().filter(|value| value.get("values").is_some()).collect();
    assert!(statistics.len() >= 5);
    for statistic in statistics {
        assert!(statistic["name"].is_string() && statistic["tags"].is_object(), "{statistic}");
        assert!(
            statistic["values"]
                .as_object()
                .expect("expected a JSON object")
                .values()
                .all(serde_json::Value::is_number)
        );
    }
    assert_eq!(members["write"]["values"]["writeOk"], 1);
}

/// The counts cover connections on all cores.
#[test]
fn debug_requests_count_by_user_and_address() {
    let node = Node::start("[engine]\ncores = 2\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let mut seconds = 1;
    // On a busy machine the requests may miss the sampling window, so retry with a longer one.
    wait_until("all requests are counted", || {
        let path = format!("/debug/requests?seconds={seconds}");
        seconds *= 2;
        std::thread::scope(|scope| {
            let sampler = scope.spawn(|| client.request("GET", &path, &[], b"").body);
            std::thread::sleep(Duration::from_millis(250 * seconds));
            for _ in 0..8 {
                assert_eq!(client.write("db=db&u=me&p=x", "m v=1 1\n").status, 204);
            }
            client.query("db", "SELECT * FROM m");
            let expected =
                r#"{"127.0.0.1":{"writes":0,"queries":1},"me:127.0.0.1":{"writes":8,"queries":0}}"#;
            sampler.join().expect("the request thread panicked").trim_end() == expected
        })
    });
}
