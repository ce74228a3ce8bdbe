//! Reads the parameters of a URL or a form. A body of InfluxQL counts as a form with only `q`.
//!
//! A form may contain the credentials. Unless the URL or a header has valid ones, it is charged to the pool
//! for anonymous requests until it has been authenticated.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;

use http::header::CONTENT_TYPE;
use tidemark_memory::Reservation;
use tidemark_net::http1::{self, RequestBody, content_length};

use super::memory::grow_query;
use super::query_text::{INLINE_PARSE_BYTES_MAX, TOO_MANY_LARGE_QUERIES, expected_claim};
use super::{Head, Http, Parameters};
use crate::auth::caller::Caller;
use crate::error::ApiError;

/// Maximum parameters in a long URL or form.
const PARAMETERS_MAX: usize = 10_000;

/// The memory of a parameter and of its copy, besides its text.
const PARAMETER_BYTES: usize = 256;

/// This many parameters of a URL count as part of the connection.
const FREE_PARAMETERS_MAX: usize = 64;

/// How parameters are encoded.
pub(super) enum FormKind {
    UrlEncoded,
    Multipart { boundary: String },
    InfluxQl,
}

impl FormKind {
    fn of(head: &Head) -> Option<Self> {
        let content_type = head.header(CONTENT_TYPE);
        let kind = content_type.split(';').next().unwrap_or_default().trim();
        if kind.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
            return Some(Self::UrlEncoded);
        }
        // As in InfluxDB 2, a query in the URL takes precedence over such a body.
        if kind.eq_ignore_ascii_case("application/vnd.influxql") {
            return head.parameters.get("q").is_empty().then_some(Self::InfluxQl);
        }
        kind.eq_ignore_ascii_case("multipart/form-data").then(|| {
            let boundary = content_type.split("boundary=").nth(1).unwrap_or_default().trim_matches('"');
            Self::Multipart { boundary: boundary.to_owned() }
        })
    }

    /// Returns an upper bound on the number of parameters, or fails if there are too many.
    fn count(&self, text: &[u8]) -> Result<usize, ApiError> {
        let separators = match self {
            Self::UrlEncoded => memchr::memchr_iter(b'&', text).count(),
            Self::Multipart { boundary } => memchr::memmem::find_iter(text, &format!("--{boundary}")).count(),
            Self::InfluxQl => 0,
        };
        if separators > PARAMETERS_MAX && text.len() > INLINE_PARSE_BYTES_MAX {
            return Err(ApiError::bad_request(format!("more than {PARAMETERS_MAX} parameters")));
        }
        Ok(separators + 1)
    }

    /// Returns the memory for three copies of the form: in the access log, the handler and the parser.
    pub(super) fn held_bytes(&self, text: &[u8]) -> Result<u64, ApiError> {
        // An invalid byte becomes a character of three bytes.
        let length = if str::from_utf8(text).is_ok() { text.len() } else { 3 * text.len() };
        Ok((3 * length + PARAMETER_BYTES * self.count(text)?) as u64)
    }

    pub(super) fn parse(&self, text: &[u8]) -> Parameters {
        match self {
            Self::UrlEncoded => Parameters::parse(&lossy(text)),
            Self::Multipart { boundary } => parse_multipart(text, boundary),
            Self::InfluxQl => {
                let mut parameters = Parameters::default();
                parameters.push("q", lossy(text).into_owned());
                parameters
            }
        }
    }
}

impl Http {
    /// Parses the query string. The connection is charged for its text, and the reservation for the rest.
    pub(super) async fn parse_url(
        &self,
        parts: &http::request::Parts,
    ) -> Result<(Parameters, Option<Reservation>), ApiError> {
        let (text, mut memory) = (http1::query(parts), None);
        let count = FormKind::UrlEncoded.count(text.as_bytes())?;
        if count > FREE_PARAMETERS_MAX {
            memory = Some(self.pools.anonymous.try_reserve((count * PARAMETER_BYTES) as u64)?);
        }
        if text.len() <= INLINE_PARSE_BYTES_MAX {
            return Ok((Parameters::parse(text), memory));
        }
        Ok((self.parse_form(FormKind::UrlEncoded, text.into()).await?, memory))
    }

    /// Authenticates a query that may have a form, and returns all its parameters, charged to `memory`.
    pub(super) async fn authenticate_form<'h>(
        self: &Rc<Self>,
        head: &'h Head,
        body: RequestBody,
        memory: &mut Reservation,
    ) -> Result<(Cow<'h, Parameters>, Option<Caller>), ApiError> {
        let meta = Arc::downgrade(&self.cores.view().current());
        let mut caller = self.authenticate(head).await;
        let is_known = !self.config.http.auth_enabled || matches!(caller, Ok(Some(_)));
        let mut anonymous = self.pools.anonymous.empty();
        let form = match is_known {
            true => self.read_form(head, body, memory).await?,
            false => self.read_form(head, body, &mut anonymous).await.map_err(advise_header)?,
        };
        let Some(form) = form else {
            return Ok((Cow::Borrowed(&head.parameters), caller?));
        };
        let has_credentials = form.find("u").or(form.find("p")).is_some();
        let _ = head.form.set(form.clone());
        let mut parameters = head.parameters.clone();
        parameters.prepend(form);
        self.refuse_if_fenced()?;
        // The form's credentials take precedence, and the users may have changed while it was arriving.
        if has_credentials || meta.as_ptr() != Arc::as_ptr(&self.cores.view().current()) {
            caller = self.authenticate_with(head, &parameters).await;
        }
        let caller = caller?;
        if !is_known {
            grow_query(memory, anonymous.bytes()).await?;
        }
        Ok((Cow::Owned(parameters), caller))
    }

    /// Reads a form, and charges it to `memory`, which must be empty. Returns `None` for any other body.
    pub(super) async fn read_form(
        &self,
        head: &Head,
        body: RequestBody,
        memory: &mut Reservation,
    ) -> Result<Option<Parameters>, ApiError> {
        let Some(kind) = FormKind::of(head) else { return Ok(None) };
        let length = content_length(&head.parts.headers).unwrap_or(INLINE_PARSE_BYTES_MAX as u64);
        let claim = expected_claim(memory, length);
        let body = body.with_headroom(claim.saturating_sub(length));
        let (bytes_max, configured) = (memory.limit() / 3, self.body_limit(head)?);
        let body = self.read_body_in(memory.account(), head, body, bytes_max).await.map_err(|error| {
            let is_for_memory = error.status == 413 && bytes_max.max(length) < configured;
            if is_for_memory { ApiError::exceeds_memory(memory.limit()) } else { error }
        })?;
        let text;
        (text, *memory) = body.into_parts();
        memory.grow_to(kind.held_bytes(&text)?, claim).await?;
        self.parse_form(kind, text).await.map(Some)
    }

    async fn parse_form(&self, kind: FormKind, text: Vec<u8>) -> Result<Parameters, ApiError> {
        if text.len() <= INLINE_PARSE_BYTES_MAX {
            return Ok(kind.parse(&text));
        }
        let parsed = self.cores.runtime().offload(move || kind.parse(&text)).await;
        parsed.ok_or_else(|| ApiError::overload(TOO_MANY_LARGE_QUERIES))
    }
}

/// Points the sender of a form that is too large for the anonymous pool to the larger limit.
fn advise_header(mut error: ApiError) -> ApiError {
    if error.status == 413 && error != ApiError::body_too_large() {
        error.text += ", or send the credentials in the Authorization header";
    }
    error
}

/// Like `String::from_utf8_lossy`, but faster for valid text.
fn lossy(text: &[u8]) -> Cow<'_, str> {
    str::from_utf8(text).map_or_else(|_| String::from_utf8_lossy(text), Cow::Borrowed)
}

/// Returns the named parts of a multipart body, including files.
fn parse_multipart(body: &[u8], boundary: &str) -> Parameters {
    let mut parameters = Parameters::default();
    if boundary.is_empty() {
        return parameters;
    }
    let text = String::from_utf8_lossy(body);
    let delimiter = format!("--{boundary}");
    for part in text.split(delimiter.as_str()).skip(1) {
        let Some((head, value)) = part.trim_start_matches("\r\n").split_once("\r\n\r\n") else { continue };
        let name = head.split("name=\"").nth(1).and_then(|rest| rest.split('"').next());
        if let Some(name) = name {
            parameters.push(name, value.strip_suffix("\r\n").unwrap_or(value).to_owned());
        }
    }
    parameters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_is_read_from_a_multipart_file() {
        let body = b"--X\r\nContent-Disposition: form-data; name=\"q\"; filename=\"q.txt\"\r\n\
            Content-Type: application/octet-stream\r\n\r\nSHOW DATABASES\r\n--X\r\n\
            Content-Disposition: form-data; name=\"db\"\r\n\r\nd\r\n--X--\r\n";
        let parameters = parse_multipart(body, "X");
        assert_eq!((parameters.get("q"), parameters.get("db")), ("SHOW DATABASES", "d"));
    }
}
