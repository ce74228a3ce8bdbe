//! The part of a request that handlers can inspect before they read its body.

use std::cell::{OnceCell, Ref, RefCell};
use std::sync::Arc;

use http::header::{self, HeaderName, HeaderValue};
use http::request::Parts;
use tidemark_net::socket::Peer;
use tidemark_query::encode::Format;

use super::parameters::Parameters;
use crate::auth::caller::{Caller, Client, LoginError, bounded};

pub(super) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Grafana sends these with the queries of a dashboard.
const DASHBOARD: HeaderName = HeaderName::from_static("x-dashboard-uid");
const PANEL: HeaderName = HeaderName::from_static("x-panel-id");

/// The result of a request's last authentication. It is for logs and counters, and never authorizes anything.
pub(super) enum Login {
    /// No credentials were checked.
    None,
    Verified(Caller),
    Failed(LoginError),
}

/// What the audit log says about a request when it ends.
pub(super) enum Change {
    /// The request changes nothing, or the executor logs its statements.
    None,
    /// The method and the URL describe the change.
    Url,
    /// Like `Url`, for one of many steps of a change. Only a refusal is logged.
    Step,
    /// A description of a metadata command.
    Command(String),
    /// Statements that have not reached the executor, or the request that they will be made from.
    /// `has_secret` is whether an error may quote a secret.
    Statements { database: String, text: String, has_secret: bool },
}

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
    pub(super) login: RefCell<Login>,
    pub(super) change: RefCell<Change>,
}

impl Head {
    /// Returns the verified caller, for logs and counters.
    pub(super) fn logged_caller(&self) -> Option<Ref<'_, Caller>> {
        let caller = Ref::filter_map(self.login.borrow(), |login| match login {
            Login::Verified(caller) => Some(caller),
            Login::None | Login::Failed(_) => None,
        });
        caller.ok()
    }

    /// Describes the sender of the request, which was authenticated as `caller`.
    pub(super) fn client(&self, caller: Option<Caller>) -> Arc<Client> {
        let text = |text: &str| (!text.is_empty()).then(|| bounded(text));
        let dashboard = text(self.header(DASHBOARD)).map(|dashboard| match text(self.header(PANEL)) {
            Some(panel) => format!("{dashboard}/{panel}"),
            None => dashboard,
        });
        Arc::new(Client {
            forwarded_for: text(self.header(FORWARDED_FOR)),
            dashboard,
            request_id: text(self.request_id.to_str().unwrap_or_default()),
            ..Client::new(caller, self.peer)
        })
    }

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
