//! Tests the client and its examples against a real server: the workspace's `tidemarkd`, or the binary named
//! by `TIDEMARK_BINARY`, which may be InfluxDB 1.x's `influxd`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use proptest::prelude::any;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use serde::de::DeserializeOwned;
use tidemark_client::{Client, Error, Point, Value, Writer, WriterOptions, identifier};

use crate::ports::free_port;

/// How long a test waits for the server to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

struct Server {
    command: Command,
    process: Option<Child>,
    url: String,
    client: Client,
    dir: tempfile::TempDir,
}

impl Server {
    fn start() -> Self {
        Self::start_with(|address| Client::new(&format!("http://{address}")), &[])
    }

    /// Starts a server with the extra configuration `keys`. `client` builds a client from the server's
    /// address.
    fn start_with(client: impl Fn(&str) -> Client, keys: &[(&str, &str)]) -> Self {
        let binary =
            std::env::var_os("TIDEMARK_BINARY").map_or_else(|| artifact_path("tidemarkd"), PathBuf::from);
        assert!(binary.exists(), "no server binary at {}: build it or set TIDEMARK_BINARY", binary.display());
        let dir = tempfile::tempdir().unwrap();
        let address = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new(binary);
        command.args(["run", "-config", "/dev/null"]).stdout(Stdio::null()).stderr(Stdio::null());
        // Each server reads only the variables with its own prefix.
        for prefix in ["TIDEMARK", "INFLUXDB"] {
            command
                .env(format!("{prefix}_META_DIR"), dir.path().join("meta"))
                .env(format!("{prefix}_DATA_DIR"), dir.path().join("data"))
                .env(format!("{prefix}_DATA_WAL_DIR"), dir.path().join("wal"))
                .env(format!("{prefix}_BIND_ADDRESS"), "127.0.0.1:0")
                .env(format!("{prefix}_HTTP_BIND_ADDRESS"), &address)
                .env(format!("{prefix}_REPORTING_DISABLED"), "true")
                .envs(keys.iter().map(|(key, value)| (format!("{prefix}_{key}"), value)));
        }
        let (url, client) = (format!("http://{address}"), client(&address));
        let mut server = Self { command, process: None, url, client, dir };
        server.spawn_and_wait();
        server
    }

    fn spawn_and_wait(&mut self) {
        self.process = Some(self.command.spawn().unwrap());
        let started = Instant::now();
        while let Err(error) = self.client.ping() {
            assert!(started.elapsed() < STARTUP_TIMEOUT, "the server failed to start: {error}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn kill(&mut self) {
        let mut process = self.process.take().unwrap();
        process.kill().unwrap();
        process.wait().unwrap();
    }

    /// Creates a database and returns a client for it.
    fn with_database(&self, database: &str) -> Client {
        let client = self.client.clone().database(database);
        client.query(format!("CREATE DATABASE {}", identifier(database))).execute().unwrap();
        client
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.process.is_some() {
            self.kill();
        }
    }
}

/// Returns the path of a build artifact in the profile's directory, such as `target/debug`.
fn artifact_path(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    // Cargo does not promise how deep in that directory it puts a test.
    test.ancestors().find(|dir| dir.join("examples").is_dir()).unwrap().join(name)
}

/// Runs an example and returns its standard output.
fn run_example(name: &str, arguments: &[&str]) -> String {
    let program = artifact_path("examples").join(name);
    assert!(
        program.exists(),
        "{} is missing: run `cargo test` without a target filter to build it",
        program.display()
    );
    let output = Command::new(program).args(arguments).output().unwrap();
    assert!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn examples_write_import_and_query() {
    let server = Server::start();
    assert_eq!(run_example("sensor", &[&server.url, "3"]), "3 samples are stored\n");
    let counted = Client::new(&server.url).database("machines").query("SELECT count(running) FROM load");
    assert_eq!(counted.rows::<(i64, u32)>().unwrap().next(), Some(Ok((0, 3))));

    let table = server.dir.path().join("table.csv");
    std::fs::write(
        &table,
        "time,city,temperature\n3600,Oslo,-3.5\n3660,Oslo,-4.5\n10800,Oslo,1\n7200,San José,21\n",
    )
    .unwrap();
    let imported = run_example("importer", &[&server.url, "weather", "air", table.to_str().unwrap()]);
    assert_eq!(imported, "imported 4 rows\n");
    let output = run_example("dashboard", &[&server.url, "weather", "3600", "14400"]);
    assert_eq!(output.lines().count(), 6, "{output}");
    for line in ["3600 Oslo: -4.0 °C\n", "7200 Oslo: –\n", "10800 Oslo: 1.0 °C\n", "7200 San José: 21.0 °C\n"]
    {
        assert!(output.contains(line), "{output}");
    }
}

#[test]
fn no_point_is_lost_while_the_server_is_down() {
    let mut server = Server::start();
    let client = server.with_database("d");
    let writer = Writer::new(client.clone(), WriterOptions { points: 10, ..WriterOptions::default() });
    for n in 0..100 {
        if n == 50 {
            server.kill();
        }
        writer.write(&Point::new("m").field("n", n).time_ns(n)).unwrap();
    }
    server.spawn_and_wait();
    writer.close().unwrap();
    let rows: Result<Vec<(i64, i64)>, Error> = client.query("SELECT n FROM m").rows().unwrap().collect();
    assert_eq!(rows, Ok((0..100).map(|n| (n, n)).collect()));
}

/// Arbitrary strings in any position are read back unchanged, and each point is stored as exactly one point.
#[test]
fn arbitrary_strings_round_trip() {
    let server = Server::start();
    let client = server.with_database("texts");
    let text = r#"([a ,="\\'#{}é\n\r\t]|v=1){0,7}"#;
    let texts = (text, text, text, text, text);
    let mut runner = TestRunner::deterministic();
    let mut written = BTreeMap::new();
    let mut points = Vec::new();
    for time in 0..3_000 {
        let (name, key, value, field, string) = texts.new_tree(&mut runner).unwrap().current();
        let point = Point::new(&name).tag(format!("t{key}"), &value).field(format!("f{field}"), &string);
        let point = point.time_ns(time);
        if point.to_line().is_ok() {
            written.insert(time, (name, format!("t{key}"), value, format!("f{field}"), string));
            points.push(point);
        }
    }
    assert!(points.len() > 500, "only {} points could be encoded", points.len());
    client.write(&points).unwrap();
    let mut count = 0;
    for series in client.query("SELECT * FROM /.*/ GROUP BY *").series().unwrap() {
        let series = series.unwrap();
        for row in &series.values {
            let Value::Integer(time) = row[0] else { panic!("{row:?}") };
            let (name, key, value, field, string) = &written[&time];
            assert_eq!(&series.name, name);
            assert_eq!(series.tags.get(key).map_or("", String::as_str), value);
            let at = series
                .columns
                .iter()
                .position(|column| column == field)
                .expect("the result has no column for the field");
            assert_eq!(&row[at], &Value::from(string));
            count += 1;
        }
    }
    assert_eq!(count, written.len());
}

/// `scripts/test --all` also runs this test with the crate built alone, because other crates of the workspace
/// enable features of `serde_json` that change how it parses numbers.
#[test]
fn numbers_round_trip_exactly() {
    let server = Server::start();
    let client = server.with_database("numbers");
    let mut runner = TestRunner::deterministic();
    let mut floats = vec![0.0, -0.0, 5e-324, f64::MIN_POSITIVE, f64::MAX, f64::MIN, 1e-7, 1e20, 1e21];
    floats.extend([2f64.powi(53) + 2.0, 2f64.powi(63), -2f64.powi(63), 2f64.powi(64)]);
    let mut integers = vec![i64::MIN, i64::MAX, (1 << 53) + 1, -(1 << 53) - 1];
    // The only `f32` whose shortest decimal form changes when it is rounded to an `f64` first.
    let mut floats_f32 = vec![7.038531e-26f32, 21.3, f32::MAX, -0.0];
    for _ in 0..1_000 {
        let bits = any::<u64>().new_tree(&mut runner).unwrap().current();
        floats.extend([f64::from_bits(bits), bits as f64, bits as f64 / 1e17]);
        integers.push(bits as i64);
        floats_f32.push(f32::from_bits(bits as u32));
    }
    floats.retain(|number| number.is_finite());
    floats_f32.retain(|number| number.is_finite());

    /// Writes `numbers` and reads them back as `R`. Debug output distinguishes all floats, even -0 from 0.
    fn check<W: Copy + Debug + Into<Value>, R: DeserializeOwned + Debug>(client: &Client, numbers: &[W]) {
        let name = std::any::type_name::<W>();
        let point = |(time, number)| Point::new(name).field("v", number).time_ns(time);
        client.write((0..).zip(numbers.iter().copied()).map(point)).unwrap();
        let rows = client.query(format!("SELECT v FROM {name}")).rows::<(i64, R)>().unwrap();
        let read: Vec<_> = rows.map(|row| row.unwrap().1).collect();
        assert_eq!(read.len(), numbers.len());
        for (read, written) in read.iter().zip(numbers) {
            assert_eq!(format!("{read:?}"), format!("{written:?}"));
        }
    }
    check::<f64, f64>(&client, &floats);
    check::<f32, f32>(&client, &floats_f32);
    check::<i64, i64>(&client, &integers);
    check::<i64, i128>(&client, &integers);
}

#[test]
fn an_unknown_retention_policy_is_a_permanent_error() {
    let server = Server::start();
    let client = server.with_database("d").retention_policy("none").retry_for(Duration::ZERO);
    let error = client.write([Point::new("m").field("v", 1)]).unwrap_err();
    assert!(
        matches!(&error, Error::Refused { message, .. } if message.contains("retention policy not found")),
        "{error:?}"
    );
}

#[test]
fn a_writer_splits_batches_to_fit_the_body_limit() {
    let server = Server::start_with(Client::new, &[("HTTP_MAX_BODY_SIZE", "200")]);
    let client = server.with_database("d");
    let writer = Writer::new(client.clone(), WriterOptions::default());
    for n in 0..100 {
        writer.write(&Point::new("m").field("n", n).time_ns(n)).unwrap();
    }
    writer.close().unwrap();
    let rows: Result<Vec<(i64, i64)>, Error> = client.query("SELECT n FROM m").rows().unwrap().collect();
    assert_eq!(rows, Ok((0..100).map(|n| (n, n)).collect()));
}

#[test]
fn quoted_identifiers_allow_any_name() {
    let server = Server::start();
    let client = server.with_database(r#"a "b" c' ; DROP DATABASE d"#);
    let (measurement, field) = (r#"m"n\o 'p"#, r#"f" FROM m -- \x"#);
    client.write([Point::new(measurement).field(field, 7)]).unwrap();
    let query = format!("SELECT {} FROM {}", identifier(field), identifier(measurement));
    let mut series = client.query(query).series().unwrap();
    let series = series.next().unwrap().unwrap();
    assert_eq!((series.name.as_str(), series.columns[1].as_str()), (measurement, field));
    assert_eq!(series.values[0][1], Value::Integer(7));
}

#[test]
fn large_results_parameters_and_write_errors() {
    let server = Server::start();
    let client = server.with_database("many");
    let point = |n: i64| {
        Point::new("m")
            .tag("host", if n % 2 == 0 { "it's" } else { "b" })
            .field("n", n)
            .field("ok", true)
            .time_ns(n)
    };
    client.write((0..20_000).map(point)).unwrap();
    let query = client.query("SELECT n, ok FROM m WHERE host = $host AND n >= $least").bind("host", "it's");
    let rows: Result<Vec<(i64, i64, bool)>, Error> = query.bind("least", 2).rows().unwrap().collect();
    let rows = rows.unwrap();
    assert_eq!((rows.len(), rows[0], rows[9_998]), (9_999, (2, 2, true), (19_998, 19_998, true)));

    let conflict = client.write([Point::new("m").field("n", "text").time_ns(1)]).unwrap_err();
    assert!(
        matches!(&conflict, Error::Partial { message, dropped: Some(1) }
            if message.contains("field type conflict")),
        "{conflict:?}"
    );
    let missing = Client::new(&server.url).database("none").write([point(1)]).unwrap_err();
    assert!(matches!(missing, Error::Refused { status: 404, .. }), "{missing:?}");
}

#[test]
fn https_requires_a_trusted_certificate() {
    let certificate = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/integration/support/self_signed.pem");
    let pem = std::fs::read(certificate).unwrap();
    let trusting =
        |address: &str| Client::new(&format!("https://{address}")).add_root_certificate(&pem).unwrap();
    let keys = [("HTTP_HTTPS_ENABLED", "true"), ("HTTP_HTTPS_CERTIFICATE", certificate)];
    let server = Server::start_with(trusting, &keys);
    server.with_database("d").write([Point::new("m").field("n", 1)]).unwrap();

    let untrusting = Client::new(&server.url.replace("http:", "https:")).database("d");
    let result = untrusting.write([Point::new("m").field("n", 1)]);
    assert!(matches!(&result, Err(Error::Invalid(message)) if message.contains("certificate")), "{result:?}");
    assert!(matches!(untrusting.add_root_certificate(b"no certificate"), Err(Error::Invalid(_))));
}

#[test]
fn basic_auth_requires_the_correct_password() {
    let admin = |address: &str| Client::new(address).basic_auth("admin", "p:ä ss");
    let server = Server::start_with(admin, &[("HTTP_AUTH_ENABLED", "true")]);
    server.client.query("CREATE USER admin WITH PASSWORD 'p:ä ss' WITH ALL PRIVILEGES").execute().unwrap();
    let point = Point::new("m").field("n", 1);
    server.with_database("d").write([&point]).unwrap();
    for unauthorized in [Client::new(&server.url), Client::new(&server.url).basic_auth("admin", "")] {
        let result = unauthorized.database("d").write([&point]);
        assert!(matches!(result, Err(Error::Refused { status: 401, .. })), "{result:?}");
    }
}
