//! Interprets a destination's response. It counts as evidence only for what it proves.
//!
//! - Only 204 proves that all lines are stored. A proxy or a captive portal responds with 200 to anything.
//! - Only 400, 413 and 422 say anything against the lines of a request.
//! - A partial write proves that the other lines are stored only if the server is known to mean that.

use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, RETRY_AFTER};

use super::delivery::Outcome;
use crate::cluster::error_text::{PartialCause, PartialWrite, invalid_line_count, partial_write};
use crate::write::forward_path::DURABLE;

/// Returns the outcome of a request, and a description of the response, which may be long and hold secrets.
pub(super) fn interpret(response: &Response<Bytes>) -> (Outcome, String) {
    let (status, body) = (response.status(), String::from_utf8_lossy(response.body()));
    let header = |name: HeaderName| response.headers().get(name).and_then(|value| value.to_str().ok());
    let is_html = header(CONTENT_TYPE).is_some_and(|it| it.to_ascii_lowercase().starts_with("text/html"));
    let message = json_string(&body, "error").or_else(|| json_string(&body, "message"));
    let message = message.as_deref().unwrap_or(&body).trim();
    let retry_after = Duration::from_secs(header(RETRY_AFTER).and_then(|it| it.parse().ok()).unwrap_or(0));
    let outcome = match status.as_u16() {
        204 => Outcome::Delivered { rejected: 0 },
        400 | 422 => match partial_write(message, &body) {
            Some(partial) => interpret_partial_write(partial, response.headers()),
            None => Outcome::Refused { invalid: invalid_line_count(message) },
        },
        413 => Outcome::TooLarge,
        _ => Outcome::Failed { retry_after },
    };
    let description = match message {
        _ if is_html => format!("{status}: an HTML page"),
        "" => status.to_string(),
        // InfluxDB 3 gives the reasons beside the message.
        _ => match json_string(&body, "error_message") {
            Some(reason) => format!("{status}: {message}: {reason}"),
            None => format!("{status}: {message}"),
        },
    };
    match status.is_success() && status != 204 {
        true => (outcome, format!("expected 204, but got {description}")),
        false => (outcome, description),
    }
}

fn interpret_partial_write(PartialWrite { rejected, cause }: PartialWrite, headers: &HeaderMap) -> Outcome {
    // InfluxDB Enterprise has several shards per group, and the order of its errors is unknown.
    let is_oss = headers.get("x-influxdb-build").is_some_and(|build| build == "OSS");
    match cause {
        // Tidemark repeats this header. It reports a partial write only if no shard has failed.
        _ if headers.contains_key(DURABLE) => Outcome::Delivered { rejected },
        PartialCause::ListedLines => Outcome::Delivered { rejected },
        PartialCause::UnroutedLines if is_oss => Outcome::Delivered { rejected },
        PartialCause::InvalidLines if is_oss => Outcome::PartialInShard { rejected },
        PartialCause::UnroutedLines | PartialCause::InvalidLines | PartialCause::TagValueLimit => {
            Outcome::Refused { invalid: rejected }
        }
        // Only a request of one line shows that its series does not fit.
        PartialCause::SeriesLimit => Outcome::Refused { invalid: 1 },
        PartialCause::Other => Outcome::Refused { invalid: 0 },
    }
}

/// Returns the string at the first `key` of a JSON text, or its start if the text has been cut.
fn json_string(json: &str, key: &str) -> Option<String> {
    let (_, rest) = json.split_once(&format!("\"{key}\""))?;
    let rest = rest.trim_start().strip_prefix(':')?.trim_start();
    if let Some(Ok(whole)) = serde_json::Deserializer::from_str(rest).into_iter().next() {
        return Some(whole);
    }
    // The cut may be within an escape sequence. The longest is a surrogate pair.
    let ends = (rest.len().saturating_sub(r"\ud83d\ude00".len())..=rest.len()).rev();
    ends.filter_map(|end| rest.get(..end)).find_map(|start| serde_json::from_str(&format!("{start}\"")).ok())
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Delivered, Failed, PartialInShard, Refused, TooLarge};
    use super::*;

    const RETRY: Outcome = Failed { retry_after: Duration::ZERO };
    const TIDEMARK: &[(&str, &str)] = &[("x-influxdb-build", "OSS"), (DURABLE, "true")];
    const INFLUXDB: &[(&str, &str)] = &[("x-influxdb-build", "OSS")];

    fn respond(status: u16, headers: &[(&str, &str)], body: &str) -> (Outcome, String) {
        let builder = Response::builder().status(status);
        let builder = headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, *value));
        interpret(&builder.body(body.to_owned().into()).expect("invalid response"))
    }

    #[test]
    fn only_evidence_about_lines_rejects_them() {
        let check =
            |status, body: &str, expected| assert_eq!(respond(status, TIDEMARK, body).0, expected, "{body}");
        let v1 = |status, text: &str, expected| check(status, &format!(r#"{{"error":"{text}"}}"#), expected);
        check(204, "", Delivered { rejected: 0 });
        v1(400, "partial write: points beyond retention policy dropped=3", Delivered { rejected: 3 });
        v1(
            400,
            r"partial write: unable to parse 'a': x\nunable to parse 'b': y dropped=1",
            Delivered { rejected: 3 },
        );
        v1(400, "partial write: max-values-per-tag limit exceeded", Delivered { rejected: 1 });
        v1(400, r"unable to parse 'm v=1u 1': x\nunable to parse 'partial write': y", Refused { invalid: 2 });
        v1(400, r#"unable to parse 'm,t=a s=\"\nunable to parse '\",v=1u 1': x"#, Refused { invalid: 1 });
        v1(400, "field type conflict", Refused { invalid: 1 });
        v1(400, "invalid consistency level", Refused { invalid: 0 });
        check(400, "Client sent an HTTP request to an HTTPS server.", Refused { invalid: 0 });
        check(413, "", TooLarge);
        v1(500, "partial write", RETRY);
        v1(500, "retention policy not found: rp", RETRY);
        [301, 401, 403, 404, 429, 502, 508].into_iter().for_each(|it| v1(it, "unable to parse 'm'", RETRY));

        let v2 =
            r#"{"code":"x", "message" : "failure writing points to database: partial write: y dropped=2"}"#;
        check(422, v2, Delivered { rejected: 2 });
        let data = r#""data":[{"error_message":"unable to parse 'a'"},{"error_message":"b"}]"#;
        let v3 = |text: &str, expected| check(400, &format!(r#"{{"error":"{text}",{data}}}"#), expected);
        v3("partial write of line protocol occurred", Delivered { rejected: 2 });
        v3("parsing failed for write_lp endpoint", Refused { invalid: 1 });
    }

    #[test]
    fn only_204_proves_delivery() {
        for (status, body) in [(200, ""), (200, "ok"), (200, r#"{"status":"login required"}"#), (202, "")] {
            let (outcome, description) = respond(status, &[], body);
            assert_eq!(outcome, RETRY, "{status} {body}");
            assert!(description.ends_with(body), "{description}");
        }
    }

    #[test]
    fn partial_write_proves_only_what_its_server_means() {
        let check = |headers: &[(&str, &str)], reason: &str, expected| {
            let body = format!(r#"{{"error":"partial write: {reason} dropped=2"}}"#);
            assert_eq!(respond(400, headers, &body).0, expected, "{headers:?} {reason}");
        };
        check(TIDEMARK, "field type conflict", Delivered { rejected: 2 });
        check(INFLUXDB, "field type conflict", PartialInShard { rejected: 2 });
        check(&[("x-influxdb-build", "ENT")], "field type conflict", Refused { invalid: 2 });
        check(&[], "field type conflict", Refused { invalid: 2 });
        check(INFLUXDB, "points beyond retention policy", Delivered { rejected: 2 });
        check(INFLUXDB, "dropped 2 points outside retention policy", Delivered { rejected: 2 });
        check(INFLUXDB, "unable to parse 'm': missing fields", Delivered { rejected: 3 });
        check(&[], "points beyond retention policy", Refused { invalid: 2 });
        check(INFLUXDB, "max-series-per-database limit exceeded: (1000)", Refused { invalid: 1 });
        check(INFLUXDB, "max-values-per-tag limit exceeded (9/9)", Refused { invalid: 2 });
        check(INFLUXDB, "key contains invalid unicode", PartialInShard { rejected: 2 });
        check(INFLUXDB, "too many measurement and field names", PartialInShard { rejected: 2 });
        check(INFLUXDB, "shard 7 is pending deletion", Refused { invalid: 0 });
        check(INFLUXDB, "an unknown reason", Refused { invalid: 0 });
        let v3 = r#"{"error":"partial write of line protocol occurred","data":[{"error_message":"a"}]}"#;
        assert_eq!(respond(400, &[], v3).0, Delivered { rejected: 1 });
    }

    #[test]
    fn partial_write_is_recognized_wherever_it_is_cut() {
        let start = r#"{"error":"partial write: "#;
        let body = format!(r#"{start}unable to parse 'm s=\"\u003c\ud83d\ude00\\\"': x dropped=0"}}"#);
        for end in start.len()..=body.len() {
            assert_eq!(respond(400, TIDEMARK, &body[..end]).0, Delivered { rejected: 1 }, "{}", &body[..end]);
        }
    }

    #[test]
    fn headers_reveal_a_web_page_and_a_delay() {
        let html = [("content-type", "Text/HTML; charset=utf-8")];
        assert_eq!(
            respond(200, &html, "<p>Log in"),
            (RETRY, "expected 204, but got 200 OK: an HTML page".to_owned())
        );
        assert_eq!(respond(204, &html, "").0, Delivered { rejected: 0 });
        let delay = |value| respond(503, &[("retry-after", value)], "").0;
        assert_eq!(delay("7"), Failed { retry_after: Duration::from_secs(7) });
        assert_eq!(delay("Fri, 31 Dec 1999 23:59:59 GMT"), RETRY);
    }
}
