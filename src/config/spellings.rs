//! Normalizes the alternative forms of values that InfluxDB accepts.

use toml::Value;

/// Limits that InfluxDB applies only if they are positive. Negative values are normalized to 0 (no limit).
const LIMITS: [&str; 9] = [
    "coordinator.max-concurrent-queries",
    "coordinator.max-select-buckets",
    "coordinator.max-select-point",
    "coordinator.max-select-series",
    "http.max-body-size",
    "http.max-concurrent-write-limit",
    "http.max-connection-limit",
    "http.max-enqueued-write-limit",
    "http.max-row-limit",
];

/// Returns the canonical form of the value of `key` (`section.name`). Invalid values are returned unchanged.
pub(crate) fn normalize(value: Value, key: &str) -> Value {
    match (key, value) {
        (_, Value::Integer(..0)) if LIMITS.contains(&key) => Value::Integer(0),
        // The only duration that InfluxDB reads and prints as a number of nanoseconds.
        ("http.enqueued-write-timeout", value) => {
            let number = value.as_integer().or_else(|| value.as_str()?.parse().ok());
            number.map_or(value, |ns| format!("{}ns", ns.max(0)).into())
        }
        // An integer mode is ambiguous: `660` is meant as octal digits, but TOML parses `0o660` as 432. A
        // valid mode is at most 511 (`0o777`), so a number of 600 or more must be meant as octal digits.
        ("http.unix-socket-permissions", Value::Integer(number @ 600..))
        | ("http.unix-socket-group", Value::Integer(number)) => number.to_string().into(),
        ("http.access-log-status-filters", Value::Array(filters)) => {
            let as_text =
                |filter: Value| filter.as_integer().map_or(filter, |status| status.to_string().into());
            Value::Array(filters.into_iter().map(as_text).collect())
        }
        ("tls.ciphers", Value::Array(ciphers)) => Value::Array(normalize_ciphers(ciphers)),
        (_, Value::String(text)) => {
            synonym(key, &text.to_ascii_lowercase()).map_or(text, str::to_owned).into()
        }
        (_, value) => value,
    }
}

/// Returns the supported value that replaces an empty or alternative value of `key`, if there is one.
fn synonym(key: &str, lowercase: &str) -> Option<&'static str> {
    Some(match (key, lowercase) {
        ("http.unix-socket-permissions", "") => "0777",
        ("logging.format", "") => "auto",
        ("logging.level", "") => "info",
        ("logging.level", "dpanic" | "panic" | "fatal") => "error",
        // TLS 1.2 is the oldest supported version, so it satisfies any lower minimum.
        ("tls.min-version", "ssl3.0" | "tls1.0" | "1.0" | "tls1.1" | "1.1") => "tls1.2",
        ("tls.min-version" | "tls.max-version", "1.2") => "tls1.2",
        ("tls.min-version" | "tls.max-version", "1.3") => "tls1.3",
        _ => return None,
    })
}

/// Translates Go's names of cipher suites, and drops obsolete suites unless the list contains nothing else.
fn normalize_ciphers(mut ciphers: Vec<Value>) -> Vec<Value> {
    let name = |cipher: &Value| cipher.as_str().unwrap_or_default().to_ascii_uppercase();
    let is_obsolete =
        |cipher: &Value| ["TLS_RSA_", "_CBC_", "_RC4_"].iter().any(|part| name(cipher).contains(part));
    if !ciphers.iter().all(is_obsolete) {
        ciphers.retain(|cipher| !is_obsolete(cipher));
    }
    for cipher in ciphers.iter_mut().filter(|cipher| name(cipher).ends_with("_CHACHA20_POLY1305")) {
        *cipher = format!("{}_SHA256", name(cipher)).into();
    }
    ciphers
}
