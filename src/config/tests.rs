//! Tests of configuration parsing and validation.

use std::collections::BTreeMap;
use std::path::PathBuf;

use toml::Value;

use super::layers::{defaults, legacy_defaults};
use super::*;

const MINIMAL: &str = "[meta]\ndir = \"m\"\n[data]\ndir = \"d\"\n";

fn load(text: &str, environment: &[(&str, &str)]) -> Result<Config> {
    let environment: BTreeMap<_, _> = environment.iter().copied().collect();
    let lookup = |name: &str| environment.get(name).map(|value| value.to_string());
    EffectiveConfig::from_text(text, lookup)?.config()
}

fn check_error(text: &str, expected: &str) {
    let error = load(text, &[]).unwrap_err().0;
    assert!(error.contains(expected), "{error}");
}

#[test]
fn defaults_deserialize() {
    let config = load(MINIMAL, &[]).unwrap();
    assert_eq!(config.http.bind_address, ":8086");
    assert_eq!(config.coordinator.write_timeout.std(), std::time::Duration::from_secs(10));
    assert_eq!(config.data.cache_max_memory_size, Size(1 << 30));
    assert!(config.udp.iter().all(|listener| !listener.enabled), "listeners are disabled by default");
}

#[test]
fn default_without_file_listens_on_loopback() {
    let config = EffectiveConfig::load(None, |_| None).unwrap().config().unwrap();
    assert_eq!(config.http.bind_address, "127.0.0.1:8086");
    assert_eq!(config.data.dir, PathBuf::from("data"));
}

#[test]
fn sizes_and_durations_accept_suffixes() {
    let text = format!(
        "{MINIMAL}cache-max-memory-size = \"400m\"\ncache-snapshot-write-cold-duration = \"1h30m\"\n"
    );
    let config = load(&text, &[]).unwrap();
    assert_eq!(config.data.cache_max_memory_size, Size(400 << 20));
    assert_eq!(config.data.cache_snapshot_write_cold_duration.0, 5400 * 1_000_000_000);
    for (text, expected) in
        [("10s", 10_000_000_000), ("1.5h", 5_400_000_000_000), ("500ms", 500_000_000), ("0", 0)]
    {
        assert_eq!(value::parse_duration(text), Ok(expected), "{text}");
    }
    for text in ["10", "s", "1x", "h1", "-5s", "99999999999h"] {
        assert!(value::parse_duration(text).is_err(), "{text}");
    }
    for text in ["1t", "m", "", "99999999999g"] {
        assert!(value::parse_size(text).is_err(), "{text}");
    }
}

#[test]
fn unknown_key_suggests_closest_match() {
    check_error(
        &format!("{MINIMAL}[http]\nbind-adress = \":1\"\n"),
        "unknown key http.bind-adress, did you mean http.bind-address?",
    );
    check_error(&format!("{MINIMAL}[htpp]\n"), "unknown key htpp, did you mean http?");
    check_error(&format!("{MINIMAL}[[udp]]\nzzzzzzzzzzzzzz = 1\n"), "unknown key udp.zzzzzzzzzzzzzz");
    check_error(
        &format!("{MINIMAL}[http]\nquery-timeout = \"1m\"\n"),
        "unknown key http.query-timeout, did you mean coordinator.query-timeout?",
    );
    // All errors are reported together. Legacy keys are not errors.
    check_error(
        &format!(
            "{MINIMAL}lease-duration = \"1m\"\n[admin]\nenabled = true\n[subsciber]\nenabled = true\n\
             [[JMX]]\nport = 1\n[http]\nrealms = \"x\"\n"
        ),
        "unknown key JMX; unknown key data.lease-duration; unknown key http.realms, \
         did you mean http.realm?; unknown key subsciber, did you mean subscriber?",
    );
}

#[test]
fn missing_and_invalid_values_are_rejected() {
    check_error("[data]\ndir = \"d\"\n", "Meta.Dir must be specified");
    check_error("[meta]\ndir = \"d\"\n", "Data.Dir must be specified");
    check_error(&format!("{MINIMAL}engine = \"bz1\"\n"), "unrecognized engine bz1");
    check_error(
        &format!("{MINIMAL}[retention]\ncheck-interval = \"0s\"\n"),
        "retention.check-interval must be",
    );
    check_error(
        &format!("{MINIMAL}[http]\naccess-log-status-filters = [\"4\"]\n"),
        "status filter must be exactly 3",
    );
    check_error(&format!("{MINIMAL}[http]\nmax-body-size = true\n"), "max-body-size");
    check_error(&format!("{MINIMAL}[http]\nshared-secret = \"short\"\n"), "at least 32 bytes");
    check_error(&format!("{MINIMAL}[nodes]\nshared-secret = \"short\"\n"), "nodes.shared-secret must have");
    check_error(&format!("{MINIMAL}[nodes]\naccepted-secret = \"short\"\n"), "accepted-secret must have");
    check_error(&format!("{MINIMAL}[nodes]\naccepted-secret = \"{:032}\"\n", 0), "requires nodes.shared");
    check_error(&format!("{MINIMAL}[nodes]\ncertificate = \"c.pem\"\n"), "nodes.ca must be set together");
}

#[test]
fn environment_overrides_file() {
    let text = format!(
        "{MINIMAL}[http]\nbind-address = \":1\"\n[[udp]]\n[[udp]]\n[cluster]\nwrite-timeout = \"3s\"\n"
    );
    let config = load(
        &text,
        &[
            ("INFLUXDB_HTTP_BIND_ADDRESS", ":2"),
            ("TIDEMARK_HTTP_BIND_ADDRESS", ":3"),
            ("INFLUXDB_HTTP_MAX_BODY_SIZE", "1m"),
            ("INFLUXDB_HTTP_AUTH_ENABLED", ""),
            ("INFLUXDB_UDP_ENABLED", "true"),
            ("INFLUXDB_UDP_1_DATABASE", "other"),
            ("INFLUXDB_CONTINUOUS_QUERIES_ENABLED", "false"),
            ("INFLUXDB_HTTP_ACCESS_LOG_STATUS_FILTERS", "4xx,5xx"),
        ],
    )
    .unwrap();
    assert_eq!(config.http.bind_address, ":3");
    assert_eq!(config.http.max_body_size, Size(1 << 20));
    assert!(!config.http.auth_enabled && !config.continuous_queries.enabled);
    assert!(config.udp.iter().all(|one| one.enabled));
    assert_eq!((config.udp[0].database.as_str(), config.udp[1].database.as_str()), ("udp", "other"));
    assert_eq!(config.http.access_log_status_filters, ["4xx", "5xx"]);
    assert_eq!(config.coordinator.write_timeout.0, 3_000_000_000, "[cluster] is an alias of [coordinator]");
    let error = load(MINIMAL, &[("INFLUXDB_HTTP_AUTH_ENABLED", "maybe")]).unwrap_err();
    assert_eq!(
        error.0,
        "failed to apply INFLUXDB_HTTP_AUTH_ENABLED to auth-enabled using type bool and value 'maybe'"
    );
}

#[test]
fn slices_is_an_alias_of_shards_per_node() {
    let check = |keys: &str, environment: &[(&str, &str)], expected: Result<u32, &str>| {
        let config = load(&format!("{MINIMAL}[Engine]\n{keys}"), environment);
        let actual = config.map(|config| config.engine.shards_per_node).map_err(|error| error.0);
        assert_eq!(actual, expected.map_err(str::to_owned), "{keys} {environment:?}");
    };
    let (old, new) = ("TIDEMARK_ENGINE_SLICES", "TIDEMARK_ENGINE_SHARDS_PER_NODE");
    check("shards-per-node = 2", &[], Ok(2));
    check("Slices = 2", &[], Ok(2));
    check("slices = 2\nshards-per-node = 2", &[], Ok(2));
    check("slices = 2", &[(new, "3")], Ok(3));
    check("shards-per-node = 2", &[(old, "3")], Ok(3));
    check("", &[("INFLUXDB_ENGINE_SLICES", "3")], Ok(3));
    check("", &[("INFLUXDB_ENGINE_SHARDS_PER_NODE", "2"), (old, "3")], Ok(3));
    check("", &[(old, "3"), (new, "0x3")], Ok(3));
    check(
        "slices = 2\nShards-Per-Node = 0",
        &[],
        Err("engine.slices = 2 conflicts with engine.shards-per-node = 0: remove engine.slices, which is \
             the old name"),
    );
    let conflict = format!("{old} = 2 conflicts with {new} = 3: remove {old}, which is the old name");
    check("", &[(old, "2"), (new, "3")], Err(&conflict));
    let invalid = format!("failed to apply {old} to shards-per-node using type int and value 'x'");
    check("", &[(old, "x")], Err(&invalid));
}

#[test]
fn printed_config_accepts_appended_section() {
    let printed = EffectiveConfig::load(None, |_| None).unwrap().to_text(Secrets::Show);
    let text = format!("{printed}\n[[udp]]\nenabled = true\n");
    let config = load(&text, &[]).unwrap();
    assert!(config.udp[1].enabled && !config.udp[0].enabled);
    assert!(printed.contains("because there is only one index.\nindex-version = \"inmem\"\n"), "{printed}");
    let sections: Vec<&str> = printed.lines().filter(|line| line.starts_with('[')).collect();
    assert!(sections.starts_with(&["[meta]", "[data]"]) && sections.contains(&"[[graphite]]"), "{printed}");
}

#[test]
fn printed_config_round_trips() {
    let text = format!("{MINIMAL}[[udp]]\nenabled = true\n[http.headers]\nX-Frame-Options = \"DENY\"\n");
    let first = EffectiveConfig::from_text(&text, |_| None).unwrap();
    let second = EffectiveConfig::from_text(&first.to_text(Secrets::Show), |_| None).unwrap();
    assert_eq!(first.to_text(Secrets::Show), second.to_text(Secrets::Show));
    let config = second.config().unwrap();
    assert_eq!(config.http.headers["X-Frame-Options"], "DENY");
}

#[test]
fn address_without_host_binds_all_interfaces() {
    assert_eq!(socket_address("127.0.0.1:80").unwrap().to_string(), "127.0.0.1:80");
    assert!(socket_address(":8086").unwrap().ip().is_unspecified());
    assert!(socket_address("8086").is_err() && socket_address(":x").is_err());
}

#[test]
fn collectd_security_settings_are_parsed() {
    let plain = load(&format!("{MINIMAL}[[collectd]]\nenabled = true\n"), &[]).unwrap();
    let listener = &plain.collectd[0];
    assert_eq!(
        (listener.security_level.as_str(), listener.auth_file.as_str()),
        ("none", "/etc/collectd/auth_file")
    );
    let text =
        format!("{MINIMAL}[[collectd]]\nenabled = true\nsecurity-level = \"sign\"\nauth-file = \"users\"\n");
    let listener = &load(&text, &[]).unwrap().collectd[0];
    assert_eq!((listener.security_level.as_str(), listener.auth_file.as_str()), ("sign", "users"));
    let config = load(&text, &[("INFLUXDB_COLLECTD_SECURITY_LEVEL", "encrypt")]).unwrap();
    assert_eq!(config.collectd[0].security_level, "encrypt");
}

#[test]
fn legacy_keys_are_accepted_and_reported_if_set() {
    let ignored = |text: &str| EffectiveConfig::from_text(text, |_| None).unwrap().ignored_keys();
    assert!(ignored(MINIMAL).is_empty());
    let text = format!(
        "{MINIMAL}max-series-per-database = 1000\nwal-dir = \"w\"\nwal-fsync-delay = \"100ms\"\n\
         max-values-per-tag = 100000\nquery-log-enabled = false\n[http]\nflux-enabled = true\n\
         [admin]\nenabled = true\nanything = 1\n[raft]\nport = 8090\n\
         [cluster]\nshard-writer-timeout = \"5000ms\"\n\
         [hinted-handoff]\nenabled = true\nmax-size = 1000\n[anti-entropy]\nmax-sync = 2\n\
         [[udp]]\nudp-payload-size = 1400\n"
    );
    assert_eq!(
        ignored(&text),
        [
            "admin.enabled",
            "data.max-series-per-database",
            "data.wal-fsync-delay",
            "http.flux-enabled",
            "raft",
            "udp.udp-payload-size",
            "anti-entropy.max-sync",
            "hinted-handoff.enabled",
        ]
    );
    let variable = |name: &str| (name == "INFLUXDB_DATA_MAX_VALUES_PER_TAG").then(|| "7".to_owned());
    assert_eq!(
        EffectiveConfig::from_text(MINIMAL, variable).unwrap().ignored_keys(),
        ["data.max-values-per-tag"]
    );
    let advice = |key: &str| EffectiveConfig::advice_for_ignored(&ignored(&format!("{MINIMAL}{key} = 7")));
    assert!(advice("max-series-per-database").is_some_and(|advice| advice.contains("SERIES LIMIT")));
    assert_eq!(advice("max-concurrent-deletes"), None);
}

#[test]
fn keys_of_influxdb_1_12_are_accepted() {
    let text = format!(
        "{MINIMAL}ingress-metric-by-measurement-enabled = true\ningress-metric-by-login-enabled = true\n\
         max-concurrent-deletes = 2\naggressive-points-per-block = 5000\ntar-stream-buffer-size = 4096\n\
         [coordinator]\nlog-timedout-queries = true\ntermination-query-log = true\n\
         [http]\nhttps-insecure-certificate = true\nuser-query-bytes-enabled = true\n\
         [subscriber]\ntotal-buffer-bytes = 4096\n[[udp]]\nwriters = 2\n\
         [[opentsdb]]\nprivate-key = \"key.pem\"\ninsecure-certificate = true\n"
    );
    assert!(load(&text, &[]).unwrap().coordinator.log_timedout_queries);
}

#[test]
fn no_key_is_both_current_and_legacy() {
    fn check(legacy: &toml::Table, current: &toml::Table, path: &str) {
        for (key, value) in legacy {
            match (value, current.get(key)) {
                (_, None) => {}
                (Value::Table(legacy), Some(Value::Table(current))) => check(legacy, current, key),
                (legacy, Some(current)) => {
                    let legacy = layers::listener_template(legacy)
                        .unwrap_or_else(|| panic!("{path}.{key} is in both"));
                    check(legacy, layers::listener_template(current).unwrap(), key);
                }
            }
        }
    }
    check(&legacy_defaults(), &defaults(), "");
}

#[test]
fn unsupported_security_setting_is_rejected() {
    check_error(
        "[meta]\ndir = \"m\"\nldap-allowed = true\n[data]\ndir = \"d\"\n",
        "meta.ldap-allowed is not supported",
    );
    check_error(&format!("{MINIMAL}[cluster]\nhttps-enabled = true\n"), "TLS between nodes");
    assert!(load(&format!("{MINIMAL}[cluster]\nhttps-enabled = false\n"), &[]).is_ok());
}

#[test]
fn durations_require_a_unit_as_in_influxdb() {
    let load_with =
        |key: &str, value: &str| load(&format!("{MINIMAL}[http]\n[coordinator]\n{key} = {value}\n"), &[]);
    assert_eq!(load_with("query-timeout", "0").unwrap().coordinator.query_timeout, Duration(0));
    assert_eq!(load_with("query-timeout", "\"0\"").unwrap().coordinator.query_timeout, Duration(0));
    for value in ["30", "\"30\""] {
        let error = load_with("query-timeout", value).unwrap_err().0;
        assert!(error.contains("did you mean \"30s\"?") && error.contains("query-timeout"), "{error}");
    }
    let text = format!("{MINIMAL}[http]\nenqueued-write-timeout = 30000000000\n");
    assert_eq!(load(&text, &[]).unwrap().http.enqueued_write_timeout, Duration(30_000_000_000));
}

#[test]
fn environment_alone_can_enable_a_listener() {
    let variables = [
        ("INFLUXDB_GRAPHITE_ENABLED", "True"),
        ("INFLUXDB_UDP_0_ENABLED", "1"),
        ("INFLUXDB_COLLECTD_ENABLED", "on"),
        ("INFLUXDB_OPENTSDB_ENABLED", "0"),
        ("INFLUXDB_CLUSTER_QUERY_TIMEOUT", "7s"),
    ];
    let config = load(MINIMAL, &variables).unwrap();
    assert!(config.graphite[0].enabled && config.udp[0].enabled && config.collectd[0].enabled);
    assert!(!config.opentsdb[0].enabled && !config.tcp[0].enabled);
    assert_eq!(config.coordinator.query_timeout, Duration(7_000_000_000));
}

#[test]
fn empty_listener_values_select_defaults() {
    let text = format!(
        "{MINIMAL}[[udp]]\ndatabase = \"0\"\nprecision = \"\"\nbatch-size = 0\nbatch-timeout = 0\n\
         [collectd]\ntypesdb = \"\"\n[[opentsdb]]\nlog-point-errors = false\n"
    );
    let config = load(&text, &[]).unwrap();
    let udp = &config.udp[0];
    assert_eq!((udp.database.as_str(), udp.precision.as_str(), udp.batch_size), ("0", "n", 5000));
    assert_eq!(udp.batch_timeout, Duration(1_000_000_000));
    assert_eq!(config.collectd[0].typesdb, "/usr/share/collectd/types.db");
    assert!(!config.opentsdb[0].log_point_errors);
}

#[test]
fn common_encodings_and_line_endings_are_accepted() {
    let text = "[Meta]\nDIR = \"m\"\n[data]\ndir = \"d\"  # Größe\n[HTTP]\nRealm = \"x\"\n";
    let to_utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
    let latin: Vec<u8> = text.chars().map(|letter| letter as u8).collect();
    let forms = [
        text.as_bytes().to_vec(),
        [b"\xef\xbb\xbf", text.as_bytes()].concat(),
        [b"\xff\xfe".to_vec(), to_utf16(u16::to_le_bytes)].concat(),
        [b"\xfe\xff".to_vec(), to_utf16(u16::to_be_bytes)].concat(),
        to_utf16(u16::to_le_bytes),
        to_utf16(u16::to_be_bytes),
        latin,
        text.replace('\n', "\r\n").into_bytes(),
        text.replace('\n', "\r").into_bytes(),
        [text.as_bytes(), b"\x1a"].concat(),
    ];
    for bytes in forms {
        let text = text::decode(&bytes).unwrap();
        let config = load(&text, &[]).unwrap_or_else(|error| panic!("{error} in {text:?}"));
        assert_eq!((config.http.realm.as_str(), config.data.dir), ("x", PathBuf::from("d")));
    }
    assert_eq!(
        text::decode(b"a = 1\nb = \"# \xe9\"\n").unwrap_err().0,
        "line 2: invalid UTF-8; save the file as UTF-8"
    );
    check_error("[http]\nrealm\u{a0}= \"x\"\n", "line 2, `realm\u{a0}= \"x\"`: found a non-breaking space");
    check_error("[http]\nrealm = \u{201c}x\u{201d}\n", "found typographic quotes");
    check_error("[http]\nrealm = \"x\"\nREALM = \"y\"\n", "http.realm is set more than once");
}
