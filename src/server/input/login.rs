//! Authentication for line protocol over TCP.
//!
//! The first line of a connection must be `# auth user:password`. Because that is a line protocol comment, a
//! client can send it to any server. On success the server sends nothing. On failure it sends the error and
//! closes the connection.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::AsyncReadExt;
use tidemark_line_protocol::BYTE_ORDER_MARK;
use tidemark_meta::{ClusterMeta, Privilege};
use tidemark_net::budget::{Budget, Usage};
use tidemark_net::socket::BoxStream;
use tidemark_runtime::{LocalFuture, PlainError, Runtime};

use super::closing_error;
use crate::write::WriteRequest;

/// Checks that a user and password are authorized to write. The error is sent to the client.
pub(crate) type Authenticator = Rc<dyn Fn(String, String) -> LocalFuture<Result<(), PlainError>>>;

/// The maximum length of the first line.
const LINE_BYTES_MAX: usize = 4 << 10;

/// A client that has not sent its credentials within this time is disconnected.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the first line and authenticates it. Returns the user name and any bytes read past that line.
pub(crate) async fn login(
    stream: &mut BoxStream,
    authenticate: &Authenticator,
    budget: &Budget,
    runtime: &Runtime,
) -> io::Result<(String, Vec<u8>)> {
    let _charge = budget.charge(Usage::Buffer, LINE_BYTES_MAX);
    let received = runtime.timeout(LOGIN_TIMEOUT, read_first_line(stream)).await;
    let (line, rest) = received.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))?;
    let result = match parse_credentials(&line) {
        Some((user, password)) => authenticate(user.clone(), password).await.map(|()| user),
        None => Err("unable to parse authentication credentials".into()),
    };
    let error = match result {
        Ok(user) => return Ok((user, rest)),
        Err(error) => error,
    };
    // The client may have left already.
    let _ = closing_error::send_and_close(stream, &format!("{error}\n"), budget, runtime).await;
    // A load balancer's probe sends nothing, and must not count as a failed login.
    let kind = if line.is_empty() { io::ErrorKind::InvalidData } else { io::ErrorKind::PermissionDenied };
    Err(io::Error::new(kind, error))
}

/// Checks that `user` may write a batch. The listener's database name may have been given to another database
/// since the login.
pub(crate) fn reauthorize(
    user: &str,
    request: &WriteRequest<'_>,
    meta: &ClusterMeta,
) -> Result<(), PlainError> {
    let database = request.destination(meta).map_or(request.database, |(database, _)| database.name.as_str());
    match meta.user(user).is_some_and(|user| user.is_authorized(Privilege::Write, database)) {
        true => Ok(()),
        false => Err(format!("\"{user}\" user is not authorized to write to database \"{database}\"").into()),
    }
}

/// Returns the first line and the bytes that were read after it.
async fn read_first_line(stream: &mut BoxStream) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let mut bytes = Vec::new();
    let mut chunk = [0; 512];
    loop {
        if let Some(end) = memchr::memchr(b'\n', &bytes) {
            let rest = bytes.split_off(end + 1);
            return Ok((bytes, rest));
        }
        if bytes.len() > LINE_BYTES_MAX {
            // Too long for a login. Returning an empty line makes authentication fail.
            return Ok((Vec::new(), Vec::new()));
        }
        match stream.read(&mut chunk).await? {
            0 => return Ok((std::mem::take(&mut bytes), Vec::new())),
            count => bytes.extend_from_slice(&chunk[..count]),
        }
    }
}

/// Parses `# auth user:password`.
fn parse_credentials(line: &[u8]) -> Option<(String, String)> {
    let line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
    let text = std::str::from_utf8(line).ok()?.trim_end_matches(['\r', '\n']);
    let text = text.strip_prefix('#')?.trim_start().strip_prefix("auth ")?;
    let (user, password) = text.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_parsed_from_the_first_line() {
        let pair = |user: &str, password: &str| Some((user.to_owned(), password.to_owned()));
        assert_eq!(parse_credentials(b"# auth me:se:cret \r\n"), pair("me", "se:cret "));
        assert_eq!(parse_credentials(b"#auth me:\n"), pair("me", ""));
        assert_eq!(parse_credentials(b"\xef\xbb\xbf# auth me:x\r\n"), pair("me", "x"));
        assert_eq!(parse_credentials(b"m v=1\n"), None);
        assert_eq!(parse_credentials(b"# auth me\n"), None);
        assert_eq!(parse_credentials(b"# auth \xff:x\n"), None);
    }

    #[cfg(feature = "sim")]
    #[test]
    fn login_returns_trailing_bytes_or_fails_without_credentials() {
        use futures_lite::AsyncWriteExt;

        use tidemark_net::socket::sim::{Faults, pair};
        use tidemark_runtime::sim::Simulation;

        let accepted = ("me".to_owned(), b"m v=1\n".to_vec());
        for (input, expected) in [("# auth me:right\nm v=1\n", Ok(accepted)), ("m v=1\n", Err(()))] {
            let simulation = Simulation::new(1);
            let (mut client, server) = pair(1, Faults::default());
            let runtime = simulation.runtime();
            let actual = simulation.block_on(async move {
                let authenticate: Authenticator = Rc::new(|user, password| {
                    let is_valid = (user.as_str(), password.as_str()) == ("me", "right");
                    Box::pin(async move { is_valid.then_some(()).ok_or_else(|| "no".into()) })
                });
                client.write_all(input.as_bytes()).await.expect("failed to send to the server");
                let mut server: BoxStream = Box::new(server);
                login(&mut server, &authenticate, &Budget::unlimited(), &runtime).await
            });
            assert_eq!(actual.map_err(|_| ()), expected, "{input:?}");
        }
    }

    #[test]
    fn login_does_not_cover_a_database_that_reuses_the_name() {
        use crate::write::Backend;
        use crate::write::tests::{fake_backend, request};

        let (backend, mut retried) = (fake_backend(0), request(""));
        retried.begin_attempt(&backend.metadata());
        backend.rename_and_reuse_name();
        let mut meta = ClusterMeta::clone(&backend.metadata());
        meta.users = tidemark_meta::Users::from_iter([tidemark_meta::UserInfo {
            name: "me".into(),
            privileges: vec![tidemark_meta::Grant::new("old", Privilege::Write)],
            ..Default::default()
        }]);
        for (mut batch, expected) in [(retried, true), (request(""), false)] {
            batch.begin_attempt(&meta);
            assert_eq!(reauthorize("me", &batch, &meta).is_ok(), expected);
        }
    }
}
