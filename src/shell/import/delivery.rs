//! Sends one request of an import, and decides when its lines may be sent again.
//!
//! Lines with timestamps may be sent again before any later line, which leaves the same points. A line
//! without one would become a second point, so it is sent again only if nothing can have been stored.

use std::ops::Range;
use std::time::Duration;

use tidemark_client::internal::Resend;
use tidemark_line_protocol::Precision;

use super::batch::Batch;
use super::report::{RejectedLines, Report};
use crate::connection::{Connection, RequestError, WriteTarget};
use crate::error::{Error, ErrorKind, Result};
use crate::failover::is_hang;
use crate::resend;

/// Maximum number of attempts per request while the server is overloaded or unreachable.
const ATTEMPTS_MAX: u32 = 12;
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// What became of the lines of a request.
pub(crate) enum Delivery {
    /// All lines are stored, except for these.
    Stored(RejectedLines),
    /// It is unknown which lines are stored, for this reason.
    Unconfirmed(String),
    /// The request failed for this reason. Its lines may be stored, and cannot be repeated.
    InDoubt(String),
    /// The database or retention policy does not exist, or the user may not write to it.
    BadTarget(String),
    /// The lines can be sent again in smaller requests.
    TooLarge,
}

/// Returns whether writing `text` twice leaves the same points.
pub(crate) fn is_repeatable(text: &[u8]) -> bool {
    resend::for_write(text) != Resend::IfUnsent
}

/// Writes `lines` of `batch`, and calls `before_retry` with the time to wait after a temporary failure. Its
/// second argument is a note for the user, the first time. Fails if the import must stop, and may send the
/// lines again when it resumes. Calls `mark_in_doubt` whenever it changes whether they may be stored.
pub(crate) fn deliver(
    connection: &Connection,
    target: &WriteTarget,
    batch: &Batch,
    lines: Range<usize>,
    is_repeatable: bool,
    mark_in_doubt: impl Fn(bool) -> Result,
    before_retry: impl Fn(Duration, Option<String>) -> Result,
) -> Result<Delivery> {
    let text = batch.text(lines.clone());
    let (mut backoff, mut attempts) = (BACKOFF_MIN, 0);
    loop {
        // Lines that cannot be repeated are not spent on a server that is down. Failover has its own probe.
        let needs_ping = !is_repeatable && connection.node_count() == 1;
        let (failure, may_be_stored) = match needs_ping.then(|| connection.ping()) {
            Some(Err(failure)) => (failure, false),
            _ => match mark_in_doubt(true).map(|()| connection.write_with_report(target, text))? {
                Ok(()) => return Ok(Delivery::Stored(RejectedLines::new())),
                Err(failure) => {
                    let may_be_stored = may_have_stored(&failure);
                    if !may_be_stored {
                        mark_in_doubt(false)?;
                    }
                    (failure, may_be_stored)
                }
            },
        };
        let (mut wait, may_repeat) = (backoff, is_repeatable || !may_be_stored);
        let stop = || match may_repeat {
            true => Err(Error::from(&failure).context("failed to write a batch")),
            false => Ok(Delivery::InDoubt(failure.to_string())),
        };
        match &failure {
            RequestError::Interrupted => return stop(),
            RequestError::Unreachable(_) | RequestError::Hung(_) | RequestError::NoNode(_) => {}
            RequestError::Rejected { status: 429 | 502.., retry_after, .. } => {
                wait = retry_after.unwrap_or(backoff);
            }
            RequestError::Rejected { status: 413, message, .. } if lines.len() == 1 => {
                return Ok(Delivery::Stored([(0, message.clone())].into()));
            }
            RequestError::Rejected { status: 413, .. } if may_repeat => return Ok(Delivery::TooLarge),
            RequestError::Rejected { status: 413, .. } => {}
            RequestError::Rejected { status, kind, message, body, .. } => {
                let lines = Vec::from_iter(lines.map(|index| batch.line(index)));
                return interpret(*status, *kind, message, &Report::parse(body), &lines, target)
                    .map_or_else(stop, Ok);
            }
        }
        // Another node could get later lines before the hung one executes these.
        if !may_repeat || connection.node_count() > 1 && is_hang(&failure) {
            return stop();
        }
        attempts += 1;
        if attempts >= ATTEMPTS_MAX {
            return Err(Error::from(failure).context(format!("write failed after {attempts} attempts")));
        }
        let note = || format!("note: write failed: {failure}; retrying up to {} times", ATTEMPTS_MAX - 1);
        before_retry(wait.min(BACKOFF_MAX), (attempts == 1).then(note))?;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Returns false only if a failure shows that the request has stored nothing.
fn may_have_stored(failure: &RequestError) -> bool {
    match failure {
        RequestError::NoNode(_) | RequestError::Rejected { status: 300..=399 | 401..=407 | 429, .. } => false,
        RequestError::Rejected { kind: ErrorKind::BodyRefused, .. } => false,
        RequestError::Rejected { body, .. } => Report::parse(body).may_be_stored != Some(false),
        RequestError::Interrupted | RequestError::Unreachable(_) | RequestError::Hung(_) => true,
    }
}

/// Interprets a permanent error. Returns `None` if it is about neither the lines nor their target.
fn interpret(
    status: u16,
    kind: ErrorKind,
    message: &str,
    report: &Report,
    lines: &[&[u8]],
    target: &WriteTarget,
) -> Option<Delivery> {
    if status == 400 && report.is_about_lines(kind) {
        let precision = Precision::from_token(&target.precision).unwrap_or_default();
        let rejected = report.rejected_lines(message, lines, precision);
        let unconfirmed = || format!("{message}; the server does not say which lines it has rejected");
        return Some(rejected.map_or_else(|| Delivery::Unconfirmed(unconfirmed()), Delivery::Stored));
    }
    let is_bad_target = matches!(status, 403 | 404) || kind == ErrorKind::RetentionPolicyNotFound;
    is_bad_target.then(|| Delivery::BadTarget(message.to_owned()))
}
