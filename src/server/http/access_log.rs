//! The access log: Apache's combined format, plus the request ID and the duration in microseconds.
//!
//! Any text that the server does not understand may be a misplaced password, and is redacted. Each part of a
//! line has a limited length.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt::{NumBuffer, Write as _};

use http::Response;
use http::header;
use percent_encoding::utf8_percent_encode;
use tidemark_influxql::{
    REDACTED, has_secret_clause, is_secret_parameter, parse_query, redact_query, redact_tokens, redact_url,
};
use tidemark_net::http1::{ESCAPED_IN_PARAMETERS, ResponseBody, response_length};

use super::credentials::username_from_header;
use super::head::FORWARDED_FOR;
use super::head::Login;
use super::log_queue::{LogQueue, truncated};
use super::parameters::decode;
use super::parameters::trim_query;
use super::{Head, Parameters};
use crate::auth::caller::LoginError;

/// The logged length of a URL, and of a form.
const TARGET_BYTES_MAX: usize = 64 << 10;

/// The logged length of a header, a path, or a parameter other than `q` and `params`.
const VALUE_BYTES_MAX: usize = 2 << 10;

/// The number of logged parameters of a URL or form. No route reads as many.
const PARAMETERS_MAX: usize = 24;

/// How much of a query is parsed only to log it.
const PARSED_BYTES_MAX: usize = 1 << 10;

/// Enough for the line of a write.
const TYPICAL_LINE_BYTES: usize = 256;

/// The parameters that the API reads, starting with the common ones.
#[rustfmt::skip]
const KNOWN_PARAMETERS: &[&str] = &[
    "db", "q", "u", "p", "rp", "precision", "consistency", "epoch", "chunked", "chunk_size", "params",
    "pretty", "org", "orgID", "bucket", "bucketID", "accept_partial", "action", "after", "async", "clock",
    "cursor", "deprecated", "for", "force", "format", "group", "id", "import", "length", "limit", "name",
    "no_sync", "node", "offset", "readonly", "report", "seconds", "shard", "since", "spreadsheet",
    "spreadsheet_tz", "suspect", "time", "time_format", "unsigned", "users", "verbose",
];

/// Queues lines for the thread that writes the access log. If the queue is full, lines are dropped so that
/// requests never wait.
#[derive(Clone)]
pub(crate) struct AccessLog {
    lines: LogQueue,
    /// Status patterns to log, such as "4xx" or "401". If empty, all requests are logged.
    filters: Vec<String>,
    /// The time of the last line, in Unix seconds and as text.
    last_time: RefCell<(i64, String)>,
}

impl AccessLog {
    pub(crate) fn new(lines: LogQueue, config: &tidemark_config::Http) -> Self {
        Self {
            lines,
            filters: config.access_log_status_filters.clone(),
            last_time: RefCell::new((i64::MIN, String::new())),
        }
    }

    pub(crate) fn write(
        &self,
        config: &tidemark_config::Http,
        head: &Head,
        reply: &Response<ResponseBody>,
        now_ns: i64,
        elapsed_ns: u64,
    ) {
        let status = reply.status().as_u16();
        if config.suppress_write_log && status < 300 && head.is_write() {
            return;
        }
        if !matches_filters(&self.filters, status) {
            return;
        }
        let (mut last_time, second) = (self.last_time.borrow_mut(), now_ns.div_euclid(1_000_000_000));
        if last_time.0 != second {
            let time = chrono::DateTime::from_timestamp_nanos(now_ns).format("%d/%b/%Y:%H:%M:%S +0000");
            *last_time = (second, time.to_string());
        }
        self.lines.push(format_line(head, reply, &last_time.1, elapsed_ns));
    }
}

/// Returns whether `status` passes the filters. "4xx", "40x" and "404" all match 404.
fn matches_filters(filters: &[String], status: u16) -> bool {
    filters.is_empty()
        || filters.iter().any(|filter| {
            filter.len() == 3
                && filter
                    .bytes()
                    .zip(status.format_into(&mut NumBuffer::new()).bytes())
                    .all(|(expected, digit)| expected.eq_ignore_ascii_case(&b'x') || expected == digit)
        })
}

fn format_line(head: &Head, reply: &Response<ResponseBody>, time: &str, elapsed_ns: u64) -> String {
    // A token ignores the name that comes with it.
    let user = match (head.logged_caller(), head.parameters.get("u")) {
        (Some(caller), _) => caller.user.name.clone(),
        (None, "") => match &*head.login.borrow() {
            Login::Failed(LoginError { user: Some(user), .. }) => user.name.clone(),
            _ => loggable_user(&username_from_header(&head.parts.headers).unwrap_or_default()),
        },
        (None, user) => loggable_user(user),
    };
    let (redactor, mut number) = (Redactor::for_request(head), NumBuffer::new());
    let mut line = String::with_capacity(TYPICAL_LINE_BYTES);
    match head.header(FORWARDED_FOR) {
        "" => {}
        hosts => line.extend([sanitize(prefix(hosts)).replace(' ', "").as_str(), ","]),
    }
    let _ = write!(line, "{}", head.peer);
    line.extend([" - ", &or_dash(&user), " [", time, "] \"", prefix(head.parts.method.as_str()), " "]);
    line.push_str(&format_target(head.parts.uri.path(), &head.parameters, &redactor));
    let _ = write!(line, " {:?}", head.parts.version);
    line.extend(head.form.get().map(|fields| format_form(fields, &redactor)));
    let length = response_length(reply.body()).map_or("-", |length| length.format_into(&mut number));
    line.extend(["\" ", reply.status().as_str(), " ", length]);
    for text in [referer(head.header(header::REFERER)).as_str(), head.header(header::USER_AGENT)] {
        line.extend([" \"", &or_dash(text), "\""]);
    }
    let request_id = prefix(head.request_id.to_str().unwrap_or("-"));
    // The ID is not quoted, so with spaces it could imitate the fields of another log.
    line.push(' ');
    line.extend(request_id.chars().map(|c| if c.is_ascii_whitespace() { '_' } else { c }));
    line.extend([" ", (elapsed_ns / 1000).format_into(&mut number), "\n"]);
    match redact_tokens(&line) {
        Cow::Borrowed(_) => line,
        Cow::Owned(redacted) => redacted,
    }
}

fn or_dash(text: &str) -> Cow<'_, str> {
    if text.is_empty() { "-".into() } else { sanitize(prefix(text)) }
}

/// Formats the fields of a form with passwords redacted.
fn format_form(parameters: &Parameters, redactor: &Redactor) -> String {
    let mut text = String::new();
    for (name, value) in parameters.iter().take(PARAMETERS_MAX) {
        let separator = if text.is_empty() { "" } else { ", " };
        let _ = match KNOWN_PARAMETERS.contains(&name) {
            true => {
                write!(text, "{separator}'{name}': '{}'", sanitize(&redactor.loggable_value(name, value)))
            }
            false => write!(text, "{separator}{REDACTED}"),
        };
        if text.len() > TARGET_BYTES_MAX {
            break;
        }
    }
    format!(" {{{}}}", truncated(text, TARGET_BYTES_MAX))
}

/// Returns a `u` parameter without tokens, and without a password that was appended to it.
pub(super) fn loggable_user(user: &str) -> String {
    redact_after(&redact_tokens(prefix(user)), b":=")
}

/// Returns a path without secrets. Without its `?`, the query string is a part of the path.
pub(super) fn loggable_path(path: &str) -> String {
    redact_after(path, b"=%+:'")
}

/// Returns the path and the parameters of a request without passwords.
pub(super) fn loggable_target(head: &Head) -> String {
    format_target(head.parts.uri.path(), &head.parameters, &Redactor::for_request(head))
}

/// Returns the start of `text`, with everything after the first of the ASCII `delimiters` redacted.
fn redact_after(text: &str, delimiters: &[u8]) -> String {
    let text = prefix(text);
    match text.bytes().position(|byte| !byte.is_ascii_alphanumeric() && delimiters.contains(&byte)) {
        Some(at) => format!("{}{REDACTED}", &text[..=at]),
        None => text.to_owned(),
    }
}

fn prefix(text: &str) -> &str {
    &text[..text.floor_char_boundary(VALUE_BYTES_MAX)]
}

/// Redacts the parameters of one request or URL.
#[derive(Default)]
struct Redactor<'a> {
    /// The `q` parameter that the server parsed, and how many bytes of its trimmed text are valid.
    parsed: Option<(&'a str, usize)>,
    /// Whether the bound parameters (`params`) may hold a password.
    redact_params: bool,
}

impl<'a> Redactor<'a> {
    fn for_request(head: &'a Head) -> Self {
        // The form takes precedence. `q` may be in one list and `params` in the other.
        let fields = || head.form.get().into_iter().flat_map(Parameters::iter).chain(head.parameters.iter());
        let queries = || fields().filter(|(name, _)| *name == "q").map(|(_, value)| value);
        let parsed = queries().next().zip(head.valid_query_bytes.get().copied());
        let mut redactor = Self { parsed, redact_params: false };
        let is_public = |query: &str| {
            query.len() <= TARGET_BYTES_MAX && !has_secret_clause(query) && redactor.is_valid(query)
        };
        let redact_params = fields().any(|(name, _)| name == "params")
            && !(queries().count() == 1 && queries().all(is_public));
        redactor.redact_params = redact_params;
        redactor
    }

    fn is_valid(&self, query: &str) -> bool {
        self.valid_bytes(query) == query.len()
    }

    /// Returns the length of the prefix of a `q` parameter that is known to parse.
    fn valid_bytes(&self, query: &str) -> usize {
        let text = trim_query(query);
        let valid_bytes = match self.parsed {
            Some((parsed, valid_bytes)) if parsed == query => valid_bytes,
            // The client may be unauthenticated, so limit the work. A slash may start a regular expression,
            // which can take milliseconds to compile.
            _ => {
                let start = &text[..text.floor_char_boundary(PARSED_BYTES_MAX)];
                let start = start.split('/').next().unwrap_or_default();
                parse_query(start, &Default::default())
                    .map_or_else(|error| error.valid_bytes(), |_| start.len())
            }
        };
        match text.len() - valid_bytes {
            0 => query.len(),
            invalid_bytes => query.trim_end().len() - invalid_bytes,
        }
    }

    /// Returns a parameter's value, redacted and truncated for logging.
    fn loggable_value(&self, name: &str, value: &str) -> String {
        match name {
            _ if is_secret_parameter(name) => REDACTED.to_owned(),
            "params" if self.redact_params => REDACTED.to_owned(),
            "params" => {
                let value = &value[..value.floor_char_boundary(TARGET_BYTES_MAX)];
                if value.contains('?') { redact_url(value) } else { value.to_owned() }
            }
            "q" if value.len() > TARGET_BYTES_MAX => {
                // Treat the last word as invalid, because the cut may hide that it has a secret.
                let start = &value[..value.floor_char_boundary(TARGET_BYTES_MAX)];
                redact_query(start, self.valid_bytes(value).min(start.floor_char_boundary(start.len() - 1)))
            }
            "q" => redact_query(value, self.valid_bytes(value)),
            "u" => loggable_user(value),
            // The value may include the next parameter after a mistyped `&`, or be a statement or a URL.
            _ if value.contains('@') => redact_after(value, b"='\":"),
            _ => redact_after(value, b"='\""),
        }
    }
}

/// Formats the path and parameters with passwords redacted.
fn format_target(path: &str, parameters: &Parameters, redactor: &Redactor) -> String {
    let mut text = loggable_path(path);
    text.reserve(TYPICAL_LINE_BYTES);
    let mut separator = '?';
    for (name, value) in parameters.iter().take(PARAMETERS_MAX) {
        text.push(separator);
        if KNOWN_PARAMETERS.contains(&name) {
            text.extend([name, "="]);
            push_url_encoded(&mut text, &redactor.loggable_value(name, value));
        } else {
            text.push_str(REDACTED);
        }
        separator = '&';
        if text.len() > TARGET_BYTES_MAX {
            break;
        }
    }
    truncated(text, TARGET_BYTES_MAX)
}

/// Returns the `Referer` URL with secrets redacted. Its query and its fragment may both hold the parameters
/// of a request, or another URL.
fn referer(url: &str) -> String {
    const SEPARATORS: [char; 3] = ['?', '&', '#'];
    match url.len() {
        0 => return String::new(),
        1..=VALUE_BYTES_MAX => {}
        _ => return REDACTED.to_owned(),
    }
    let mut redactor = Redactor::default();
    let mut queries = url.split(SEPARATORS).filter_map(|pair| pair.strip_prefix("q="));
    redactor.redact_params =
        has_secret_clause(&decode(url)) || queries.any(|query| !redactor.is_valid(&decode(query)));
    let mut text = String::new();
    for part in redact_url(url).split_inclusive(SEPARATORS) {
        let pair = part.trim_end_matches(SEPARATORS);
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = decode(value);
        let is_public =
            redactor.loggable_value(&decode(name), &value) == value && redact_url(&value) == value;
        if decode(name).contains(['\'', '"']) {
            let _ = write!(text, "{REDACTED}{}", &part[pair.len()..]);
        } else if is_public || value.is_empty() {
            text.push_str(part);
        } else {
            let _ = write!(text, "{name}={REDACTED}{}", &part[pair.len()..]);
        }
    }
    text
}

fn push_url_encoded(out: &mut String, text: &str) {
    let parts = utf8_percent_encode(text, ESCAPED_IN_PARAMETERS);
    out.extend(parts.map(|part| if part == "%20" { "+" } else { part }));
}

/// Replaces control characters and double quotes with spaces, so that `text` cannot break the log format.
fn sanitize(text: &str) -> Cow<'_, str> {
    let is_unsafe = |c: char| c.is_control() || matches!(c, '"' | '\u{2028}' | '\u{2029}');
    if text.contains(is_unsafe) { text.replace(is_unsafe, " ").into() } else { text.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_never_reach_the_log() {
        let parameters = Parameters::parse("u=me&p=secret&db=x y");
        assert_eq!(
            format_target("/query", &parameters, &Redactor::default()),
            "/query?u=me&p=%5BREDACTED%5D&db=x+y"
        );
        let parameters = Parameters::parse("p=secret&q=SET+PASSWORD+FOR+a+%3D+'x'");
        assert_eq!(
            format_form(&parameters, &Redactor::default()),
            " {'p': '[REDACTED]', 'q': 'SET PASSWORD FOR a = [REDACTED]'}"
        );
    }

    #[test]
    fn values_are_encoded_as_in_a_form() {
        for (text, expected) in [
            ("", ""),
            ("azAZ09-._~", "azAZ09-._~"),
            ("a  b+%20", "a++b%2B%2520"),
            (" !\"#$%&'()*+,/", "+%21%22%23%24%25%26%27%28%29%2A%2B%2C%2F"),
            (":;<=>?@[\\]^`{|}", "%3A%3B%3C%3D%3E%3F%40%5B%5C%5D%5E%60%7B%7C%7D"),
            ("\0\n\x7fé", "%00%0A%7F%C3%A9"),
        ] {
            let mut encoded = String::new();
            push_url_encoded(&mut encoded, text);
            assert_eq!(encoded, expected);
        }
    }

    #[test]
    fn filters_select_statuses() {
        let filters = ["4xx".to_owned(), "50X".to_owned()];
        assert!(
            matches_filters(&filters, 404)
                && matches_filters(&filters, 503)
                && !matches_filters(&filters, 204)
                && !matches_filters(&filters, 510)
        );
        assert!(matches_filters(&[], 200));
    }
}
