//! Decides whether a failed request to a server is worth retrying, and explains the failures that are not.
//! Each explanation gives the cause and what the operator can do.

use tidemark_client::internal::is_error_page;
use tidemark_shell::connection::{RequestError, Target};

use crate::{Error, ErrorKind, Result};

/// The default port of Tidemark's RPC and of `influxd backup`.
const RPC_PORT: u32 = 8088;

/// Explains why the server did not respond to the first request.
pub(crate) fn explain_unreachable(target: &Target, failure: &RequestError) -> Error {
    let (url, cause) = (target.address.url(), Error::from(failure));
    if target.unix.is_some() {
        return cause.context("lost the connection to the temporary server");
    }
    let advice = if failure.is_bad_certificate() {
        "use a host name that the certificate lists and set SSL_CERT_FILE to the certificate of its \
         issuer, or skip the check with -unsafeSsl"
    } else if target.address.ssl && cause.kind() == ErrorKind::TlsUnsupported {
        "the server does not use TLS, so give -host as http://HOST:PORT"
    } else if target.address.port == RPC_PORT {
        "8088 is InfluxDB's backup port and Tidemark's RPC port, but -host needs the HTTP port, 8086 by \
         default"
    } else if cause.kind() == ErrorKind::ConnectionRefused {
        "check that the server is running and that -host is its HTTP address"
    } else if cause.kind() == ErrorKind::UnknownHost {
        "check the host name in -host"
    } else {
        "check that -host is the server's HTTP address, not its RPC or backup port, and that it starts with \
         https:// if the server uses TLS"
    };
    cause.context(format!("no HTTP response from {url}")).advice(advice)
}

/// Explains a response to the first request that shows a wrong server, scheme or user. Returns `None` for
/// other failures. `version` is the InfluxDB version that the server reported in response to a ping.
pub(crate) fn explain_refusal(
    target: &Target,
    version: Option<&str>,
    failure: &RequestError,
) -> Option<Error> {
    let RequestError::Rejected { status, kind, message, .. } = failure else { return None };
    let url = target.address.url();
    let explanation = match (status, version) {
        (400, _) if !target.address.ssl && *kind == ErrorKind::TlsRequired => {
            format!("{url} requires TLS; give -host as https://HOST:PORT")
        }
        (401 | 403, _) => format!(
            "{url} refused access: {}; give an administrator's name and password with -username and \
             -password, or in INFLUX_USERNAME and INFLUX_PASSWORD; a token goes in place of the password",
            summary(*status, message)
        ),
        (200 | 404, Some(version)) if target.address.path_prefix.is_empty() => format!(
            "{url} is InfluxDB {version}, not Tidemark; give -host the HTTP address of a Tidemark server. To \
             copy data from InfluxDB, run `influxd backup -portable`, then `tidemarkd import-influxdb`"
        ),
        (..400 | 404 | 405 | 501, _) => format!(
            "{url} is not the HTTP API of a Tidemark server (status {status}); check the scheme, port and \
             path in -host"
        ),
        _ => return None,
    };
    Some(Error::new(*kind, explanation))
}

/// Returns the reason for a failure that may pass, or else the error to report. `node` is the id of the node
/// that the request was for, if it was for a specific one.
pub(super) fn temporary_reason(target: &Target, node: Option<&str>, failure: &RequestError) -> Result<Error> {
    match failure {
        // Nothing restarts the temporary server behind a Unix socket.
        RequestError::Unreachable(_) if target.unix.is_some() || failure.is_bad_certificate() => {
            Err(explain_unreachable(target, failure))
        }
        RequestError::NoNode(causes) => Ok(causes.clone()),
        RequestError::Unreachable(_) | RequestError::Hung(_) => {
            Ok(Error::from(failure).context(format!("lost the connection to {}", target.address.url())))
        }
        RequestError::Rejected { status: status @ (429 | 502..=504), kind, message, .. } => {
            // The server reports these as overload, so that clients keep their points.
            let advice = match kind {
                ErrorKind::DiskFull => "free space on it and run the command again",
                ErrorKind::ReadOnly => "repair its disk, restart it and run the command again",
                _ => return Ok(Error::new(*kind, summary(*status, message))),
            };
            let server = node.map_or_else(|| "the server".to_owned(), |id| format!("node {id}"));
            Err(Error::from(failure).context(format!("{server} cannot write")).advice(advice))
        }
        RequestError::Rejected { status, kind, message, .. } => {
            Err(Error::new(*kind, summary(*status, message)))
        }
        RequestError::Interrupted => Err(failure.into()),
    }
}

/// Returns the server's message, or the status if the message is empty or a proxy's error page.
pub(super) fn summary(status: u16, message: &str) -> String {
    match message.is_empty() || is_error_page(message) {
        true => format!("the server responded with status {status}"),
        false => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::Error as EngineError;
    use tidemark_shell::connection::Address;

    use super::*;

    /// An error within a query result has no header, so rewording one would change what the tools do.
    #[test]
    fn current_messages_of_query_errors_have_their_kinds() {
        use tidemark_meta::MetaError;
        use tidemark_query::error::QueryError;
        let (requested, max) = (9, 8);
        for (error, expected) in [
            (QueryError::Overloaded, ErrorKind::Busy),
            (QueryError::Timeout, ErrorKind::TimeLimit),
            (QueryError::TooManyPoints { requested, max }, ErrorKind::TimeLimit),
            (QueryError::TooManySeries { requested, max }, ErrorKind::SeriesLimit),
            (QueryError::MemoryLimitExceeded { requested, max }, ErrorKind::MemoryLimit),
            (MetaError::DatabaseNotFound("d".into()).into(), ErrorKind::DatabaseNotFound),
            (MetaError::RetentionPolicyExists.into(), ErrorKind::AlreadyExists),
        ] {
            assert_eq!(ErrorKind::of_message(&error.to_string()), expected, "{error}");
        }
    }

    fn target(host: &str) -> Target {
        let address = Address::parse(host, false).expect("invalid address");
        Target { address, unix: None, unsafe_ssl: false, username: String::new(), password: String::new() }
    }

    fn rejected(status: u16, message: impl ToString) -> RequestError {
        let message = message.to_string();
        RequestError::Rejected {
            status,
            kind: ErrorKind::of_message(&message),
            message,
            body: String::new(),
            retry_after: None,
        }
    }

    #[test]
    fn port_8088_is_named_as_the_mistake() {
        for cause in ["Connection refused", "Connection reset by peer"] {
            let error =
                explain_unreachable(&target("db:8088"), &RequestError::Unreachable(cause.into())).to_string();
            assert!(error.contains(cause) && error.contains("needs the HTTP port, 8086"), "{error}");
        }
    }

    #[test]
    fn influxdb_is_recognized_by_its_version() {
        let explain =
            |host| explain_refusal(&target(host), Some("1.6.7"), &rejected(404, "")).unwrap().to_string();
        assert!(explain("db").contains("is InfluxDB 1.6.7, not Tidemark"));
        assert!(explain("db/prefix").contains("check the scheme, port and path"));
    }

    #[test]
    fn only_failures_that_may_pass_are_retried() {
        let unreachable = |kind, cause: &str| RequestError::Unreachable(Error::new(kind, cause));
        for (failure, is_retried, expected) in [
            (
                unreachable(ErrorKind::ConnectionRefused, "refused"),
                true,
                "lost the connection to http://db:8086",
            ),
            (rejected(503, "server is shutting down"), true, "shutting down"),
            (RequestError::NoNode("a: refused; b: invalid peer certificate".into()), true, "a: refused"),
            (rejected(502, "<html>\n</html>"), true, "status 502"),
            (unreachable(ErrorKind::BadCertificate, "expired"), false, "SSL_CERT_FILE"),
            (rejected(503, EngineError::DiskFull { free_bytes: 7 }), false, "node 2 cannot write: disk full"),
            (rejected(503, EngineError::ReadOnly { reason: "sync".into() }), false, "restart it"),
            (rejected(500, "corrupt file"), false, "corrupt file"),
        ] {
            let reason = temporary_reason(&target("db"), Some("2"), &failure);
            assert_eq!(reason.is_ok(), is_retried, "{reason:?}");
            assert!(reason.unwrap_or_else(|error| error).message().contains(expected), "{failure}");
        }
    }
}
