//! The part of a request that handlers can inspect before they read its body.

use std::cell::OnceCell;

use http::header::{self, HeaderName, HeaderValue};
use http::request::Parts;
use tidemark_net::socket::Peer;
use tidemark_query::encode::Format;

use super::parameters::Parameters;

/// A request without its body.
pub(crate) struct Head {
    pub parts: Parts,
    /// The parameters in the URL.
    pub parameters: Parameters,
    pub peer: Peer,
    pub request_id: HeaderValue,
    /// The form fields from the body, once it has been read.
    pub form: OnceCell<Parameters>,
    /// How many bytes of the query are valid, once it has been parsed. The access log shows only those.
    pub valid_query_bytes: OnceCell<usize>,
}

impl Head {
    pub(crate) fn header(&self, name: HeaderName) -> &str {
        self.parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Returns whether the path is that of a route that writes points.
    pub(crate) fn is_write(&self) -> bool {
        matches!(
            self.parts.uri.path(),
            "/write" | "/api/v2/write" | "/api/v3/write_lp" | "/api/v1/prom/write"
        )
    }

    /// Returns the response format that the client requested.
    pub(crate) fn format(&self) -> Format {
        match Format::from_accept(self.header(header::ACCEPT)) {
            // As in InfluxDB, `pretty` is read only from the URL.
            Format::Json { .. } => Format::Json { pretty: self.parameters.is_true("pretty") },
            other => other,
        }
    }
}
