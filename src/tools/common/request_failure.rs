//! Decides whether a failed request to a server is worth retrying, and explains the failures that are not.
//! Each explanation gives the cause and what the operator can do.

use tidemark_shell::connection::{RequestError, Target};

/// The default port of Tidemark's RPC and of `influxd backup`.
const RPC_PORT: u32 = 8088;

/// Explains why the server did not respond to the first request.
pub(crate) fn explain_unreachable(target: &Target, failure: &RequestError) -> String {
    let (url, cause) = (target.address.url(), failure.to_string());
    if target.unix.is_some() {
        return format!("lost the connection to the temporary server: {cause}");
    }
    let advice = if failure.is_bad_certificate() {
        "use a host name that the certificate lists and set SSL_CERT_FILE to the certificate of its \
         issuer, or skip the check with -unsafeSsl"
    } else if target.address.ssl && cause.contains("corrupt message") {
        "the server does not use TLS, so give -host as http://HOST:PORT"
    } else if target.address.port == RPC_PORT {
        "8088 is InfluxDB's backup port and Tidemark's RPC port, but -host needs the HTTP port, 8086 by \
         default"
    } else if cause.contains("refused") {
        "check that the server is running and that -host is its HTTP address"
    } else if cause.contains("lookup") {
        "check the host name in -host"
    } else {
        "check that -host is the server's HTTP address, not its RPC or backup port, and that it starts with \
         https:// if the server uses TLS"
    };
    format!("no HTTP response from {url}: {cause}; {advice}")
}

/// Explains a response to the first request that shows a wrong server, scheme or user. Returns `None` for
/// other failures. `version` is the InfluxDB version that the server reported in response to a ping.
pub(crate) fn explain_refusal(
    target: &Target,
    version: Option<&str>,
    failure: &RequestError,
) -> Option<String> {
    let RequestError::Rejected { status, message, .. } = failure else { return None };
    let url = target.address.url();
    Some(match (status, version) {
        // Tidemark, InfluxDB and nginx all name the protocol in this response.
        (400, _) if !target.address.ssl && message.contains("HTTPS") => {
            format!("{url} requires TLS; give -host as https://HOST:PORT")
        }
        (401 | 403, _) => format!(
            "{url} refused access: {}; give an administrator's name and password with -username and \
             -password, or in INFLUX_USERNAME and INFLUX_PASSWORD",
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
    })
}

/// Returns the reason for a failure that may pass, or else the error to report. `node` is the id of the node
/// that the request was for, if it was for a specific one.
pub(super) fn temporary_reason(
    target: &Target,
    node: Option<&str>,
    failure: &RequestError,
) -> Result<String, String> {
    match failure {
        // Nothing restarts the temporary server behind a Unix socket.
        RequestError::Unreachable(_) if target.unix.is_some() || failure.is_bad_certificate() => {
            Err(explain_unreachable(target, failure))
        }
        RequestError::NoNode(causes) => Ok(causes.clone()),
        RequestError::Unreachable(cause) | RequestError::Hung(cause) => {
            Ok(format!("lost the connection to {}: {cause}", target.address.url()))
        }
        RequestError::Rejected { status: status @ (429 | 502..=504), message, .. } => {
            let server = node.map_or_else(|| "the server".to_owned(), |id| format!("node {id}"));
            // The server reports these as overload, so that clients keep their points.
            if message.contains("disk full: ") {
                Err(format!("{server} cannot write: {message}; free space on it and run the command again"))
            } else if message.contains("read-only: ") {
                Err(format!(
                    "{server} cannot write: {message}; repair its disk, restart it and run the command again"
                ))
            } else {
                Ok(summary(*status, message))
            }
        }
        RequestError::Rejected { status, message, .. } => Err(summary(*status, message)),
        RequestError::Interrupted => Err(failure.to_string()),
    }
}

/// Returns the server's message, or the status if the message is empty or a proxy's error page.
pub(super) fn summary(status: u16, message: &str) -> String {
    match message.is_empty() || message.starts_with('<') {
        true => format!("the server responded with status {status}"),
        false => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::Error as EngineError;
    use tidemark_shell::connection::Address;

    use super::*;

    fn target(host: &str) -> Target {
        let address = Address::parse(host, false).expect("invalid address");
        Target { address, unix: None, unsafe_ssl: false, username: String::new(), password: String::new() }
    }

    fn rejected(status: u16, message: impl ToString) -> RequestError {
        RequestError::Rejected {
            status,
            message: message.to_string(),
            body: String::new(),
            retry_after: None,
        }
    }

    #[test]
    fn port_8088_is_named_as_the_mistake() {
        for cause in ["Connection refused", "Connection reset by peer"] {
            let error = explain_unreachable(&target("db:8088"), &RequestError::Unreachable(cause.to_owned()));
            assert!(error.contains(cause) && error.contains("needs the HTTP port, 8086"), "{error}");
        }
    }

    #[test]
    fn influxdb_is_recognized_by_its_version() {
        let explain =
            |host| explain_refusal(&target(host), Some("1.6.7"), &rejected(404, "")).unwrap_or_default();
        assert!(explain("db").contains("is InfluxDB 1.6.7, not Tidemark"));
        assert!(explain("db/prefix").contains("check the scheme, port and path"));
    }

    #[test]
    fn only_failures_that_may_pass_are_retried() {
        let unreachable = |cause: &str| RequestError::Unreachable(cause.to_owned());
        for (failure, is_retried, expected) in [
            (unreachable("Connection refused"), true, "lost the connection to http://db:8086"),
            (rejected(503, "server is shutting down"), true, "shutting down"),
            (RequestError::NoNode("a: refused; b: invalid peer certificate".into()), true, "a: refused"),
            (rejected(502, "<html>\n</html>"), true, "status 502"),
            (unreachable("invalid peer certificate: Expired"), false, "SSL_CERT_FILE"),
            (rejected(503, EngineError::DiskFull { free_bytes: 7 }), false, "node 2 cannot write: disk full"),
            (rejected(503, EngineError::ReadOnly { reason: "sync".into() }), false, "restart it"),
            (rejected(500, "corrupt file"), false, "corrupt file"),
        ] {
            let reason = temporary_reason(&target("db"), Some("2"), &failure);
            assert_eq!(reason.is_ok(), is_retried, "{reason:?}");
            assert!(reason.unwrap_or_else(|error| error).contains(expected), "{failure}");
        }
    }
}
