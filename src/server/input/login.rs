//! Authentication for line protocol over TCP.
//!
//! The first line of a connection must be `# auth user:password` or `# auth token`. Because that is a line
//! protocol comment, a client can send it to any server. On success the server sends nothing. On failure it
//! sends the error and closes the connection.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::AsyncReadExt;
use tidemark_line_protocol::BYTE_ORDER_MARK;
use tidemark_meta::{ClusterMeta, UserInfo};
use tidemark_net::budget::{Budget, Usage};
use tidemark_net::socket::{BoxStream, Peer};
use tidemark_runtime::{LocalFuture, PlainError, Runtime};

use super::closing_error;
use crate::auth::caller::Caller;
use crate::write::WriteRequest;

/// Checks that credentials are valid and authorized to write. The error is sent to the client.
pub(crate) type Authenticator = Rc<dyn Fn(Peer, LoginLine) -> LocalFuture<Result<Caller, PlainError>>>;

/// The credentials in the first line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LoginLine {
    /// If `None`, the secret can only be a token.
    pub user: Option<String>,
    pub secret: String,
}

/// The maximum length of the first line.
const LINE_BYTES_MAX: usize = 4 << 10;

/// A client that has not sent its credentials within this time is disconnected.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the first line and authenticates it. Returns the caller and any bytes read past that line.
pub(crate) async fn login(
    stream: &mut BoxStream,
    authenticate: &Authenticator,
    budget: &Budget,
    runtime: &Runtime,
) -> io::Result<(Caller, Vec<u8>)> {
    let _charge = budget.charge(Usage::Buffer, LINE_BYTES_MAX);
    let received = runtime.timeout(LOGIN_TIMEOUT, read_first_line(stream)).await;
    let (line, rest) = received.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))?;
    let result = match parse_credentials(&line) {
        Some(credentials) => authenticate(stream.peer(), credentials).await,
        None => Err("unable to parse authentication credentials".into()),
    };
    let error = match result {
        Ok(caller) => return Ok((caller, rest)),
        Err(error) => error,
    };
    // The client may have left already.
    let _ = closing_error::send_and_close(stream, &format!("{error}\n"), budget, runtime).await;
    // A load balancer's probe sends nothing, and must not count as a failed login.
    let kind = if line.is_empty() { io::ErrorKind::InvalidData } else { io::ErrorKind::PermissionDenied };
    Err(io::Error::new(kind, error))
}

/// Checks that `caller` may write a batch. Since the login, its token may have been dropped, and the
/// listener's database name may have been given to another database.
pub(crate) fn reauthorize(
    caller: &Caller,
    request: &WriteRequest<'_>,
    meta: &ClusterMeta,
) -> Result<(), PlainError> {
    let database = request.destination(meta).map_or(request.database, |(database, _)| database.name.as_str());
    authorize(caller.current_user(meta, request.now).map_err(PlainError::new)?, database)
}

pub(crate) fn authorize(user: &UserInfo, database: &str) -> Result<(), PlainError> {
    match user.may_append(database) {
        true => Ok(()),
        false => {
            Err(format!("\"{}\" user is not authorized to write to database \"{database}\"", user.name)
                .into())
        }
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

/// Parses `# auth user:password` or `# auth token`.
fn parse_credentials(line: &[u8]) -> Option<LoginLine> {
    let line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
    let text = std::str::from_utf8(line).ok()?.trim_end_matches(['\r', '\n']);
    let text = text.strip_prefix('#')?.trim_start().strip_prefix("auth ")?;
    let (user, secret) = text.split_once(':').map_or((None, text.trim()), |(user, rest)| (Some(user), rest));
    Some(LoginLine { user: user.map(str::to_owned), secret: secret.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_parsed_from_the_first_line() {
        let pair =
            |user: &str, secret: &str| Some(LoginLine { user: Some(user.into()), secret: secret.into() });
        assert_eq!(parse_credentials(b"# auth me:se:cret \r\n"), pair("me", "se:cret "));
        assert_eq!(parse_credentials(b"#auth me:\n"), pair("me", ""));
        assert_eq!(parse_credentials(b"\xef\xbb\xbf# auth me:x\r\n"), pair("me", "x"));
        assert_eq!(parse_credentials(b"m v=1\n"), None);
        assert_eq!(
            parse_credentials(b"# auth token \n"),
            Some(LoginLine { user: None, secret: "token".into() })
        );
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
                let authenticate: Authenticator = Rc::new(|_, line: LoginLine| {
                    let user = UserInfo { name: line.user.unwrap_or_default(), ..UserInfo::default() };
                    let caller = (line.secret == "right").then(|| Caller::verified(user.into()));
                    Box::pin(async move { caller.ok_or_else(|| "no".into()) })
                });
                client.write_all(input.as_bytes()).await.expect("failed to send to the server");
                let mut server: BoxStream = Box::new(server);
                login(&mut server, &authenticate, &Budget::unlimited(), &runtime).await
            });
            assert_eq!(
                actual.map(|(caller, rest)| (caller.user.name.clone(), rest)).map_err(|_| ()),
                expected,
                "{input:?}"
            );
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
        meta.users = tidemark_meta::Users::from_iter([UserInfo {
            name: "me".into(),
            privileges: vec![tidemark_meta::Grant::new("old", tidemark_meta::Privilege::Write)],
            ..Default::default()
        }]);
        for (mut batch, expected) in [(retried, true), (request(""), false)] {
            batch.begin_attempt(&meta);
            assert_eq!(
                reauthorize(&Caller::verified(meta.users[0].clone()), &batch, &meta).is_ok(),
                expected
            );
        }
    }
}
