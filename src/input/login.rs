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
use tidemark_net::socket::BoxStream;
use tidemark_runtime::{LocalFuture, Runtime};

use super::closing_error;

/// Checks that a user and password are authorized to write. The error is sent to the client.
pub type Check = Rc<dyn Fn(String, String) -> LocalFuture<Result<(), String>>>;

/// The maximum length of the first line.
const LINE_BYTES_MAX: usize = 4 << 10;

/// A client that has not sent its credentials within this time is disconnected.
const LOGIN_MAX: Duration = Duration::from_secs(10);

/// Reads the first line and authenticates it. Returns the user name and any bytes read past that line.
pub async fn login(
    stream: &mut BoxStream,
    check: &Check,
    runtime: &Runtime,
) -> io::Result<(String, Vec<u8>)> {
    let said = runtime.timeout(LOGIN_MAX, first_line(stream)).await;
    let (line, rest) = said.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))?;
    let checked = match credentials(&line) {
        Some((user, password)) => check(user.clone(), password).await.map(|()| user),
        None => Err("unable to parse authentication credentials".to_owned()),
    };
    let error = match checked {
        Ok(user) => return Ok((user, rest)),
        Err(error) => error,
    };
    closing_error::say(stream, &format!("{error}\n"), runtime).await?;
    Err(io::Error::new(io::ErrorKind::PermissionDenied, error))
}

async fn first_line(stream: &mut BoxStream) -> io::Result<(Vec<u8>, Vec<u8>)> {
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
fn credentials(line: &[u8]) -> Option<(String, String)> {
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
    fn the_first_line_names_user_and_password() {
        let pair = |user: &str, password: &str| Some((user.to_owned(), password.to_owned()));
        assert_eq!(credentials(b"# auth me:se:cret \r\n"), pair("me", "se:cret "));
        assert_eq!(credentials(b"#auth me:\n"), pair("me", ""));
        assert_eq!(credentials(b"\xef\xbb\xbf# auth me:x\r\n"), pair("me", "x"));
        assert_eq!(credentials(b"m v=1\n"), None);
        assert_eq!(credentials(b"# auth me\n"), None);
        assert_eq!(credentials(b"# auth \xff:x\n"), None);
    }

    #[cfg(feature = "sim")]
    #[test]
    fn lines_behind_a_login_are_kept_and_a_wrong_one_ends_the_connection() {
        use futures_lite::AsyncWriteExt;

        use tidemark_net::socket::sim::{Faults, pair};
        use tidemark_runtime::sim::Simulation;

        let behind = ("me".to_owned(), b"m v=1\n".to_vec());
        for (said, want) in [("# auth me:right\nm v=1\n", Ok(behind)), ("m v=1\n", Err(()))] {
            let simulation = Simulation::new(1);
            let (mut client, server) = pair(1, Faults::default());
            let runtime = simulation.runtime();
            let got = simulation.block_on(async move {
                let check: Check = Rc::new(|user, password| {
                    let is_right = (user.as_str(), password.as_str()) == ("me", "right");
                    Box::pin(async move { is_right.then_some(()).ok_or_else(|| "no".to_owned()) })
                });
                client.write_all(said.as_bytes()).await.expect("sent");
                let mut server: BoxStream = Box::new(server);
                login(&mut server, &check, &runtime).await
            });
            assert_eq!(got.map_err(|_| ()), want, "{said:?}");
        }
    }
}
