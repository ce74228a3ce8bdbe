//! Records rejected lines of HTTP writes in [`crate::write::rejects`].
//!
//! Long bodies are normally parsed as they stream in, which leaves no text to record. After a rejection,
//! bodies for that database are therefore buffered for a while.

use tidemark_influxql::redact_tokens;
use tidemark_memory::Reservation;
use tidemark_runtime::Priority;

use super::{Head, Http, credentials};
use crate::cores::CoreRequest;
use crate::error::ApiError;
use crate::write::rejects::classify::check_bytes;
use crate::write::rejects::is_rejection;
use crate::write::{Senders, WriteError, WriteRequest, WriteSummary};

impl Http {
    /// Returns whether bodies for `database` must be buffered because of recent rejections.
    pub(crate) fn should_buffer_bodies(&self, database: &str) -> bool {
        self.reject_watch.is_watched(database, self.cores.runtime().monotonic_ns())
    }

    /// Starts buffering bodies for `database` after a rejection on any core. Returns whether the buffering
    /// period was started or renewed.
    pub(crate) fn watch_rejects(&self, database: &str) -> bool {
        self.reject_watch.start_or_renew(database, self.cores.runtime().monotonic_ns())
    }

    /// Records the rejected lines of a write, if any. `body` is `None` if it was streamed.
    pub(crate) fn record_rejects(
        &self,
        head: &Head,
        request: &WriteRequest<'_>,
        body: Option<&[u8]>,
        result: &Result<WriteSummary, WriteError>,
    ) {
        if is_rejection(result) && self.watch_rejects(request.database) {
            let (cores, database) = (self.cores.clone(), request.database.to_owned());
            self.cores.runtime().spawn(Priority::Control, async move {
                cores.broadcast(|| CoreRequest::WatchRejects(database.clone())).await;
            });
        }
        if let Some(body) = body {
            self.writer.rejects.record_lines(request, result, body, || senders(head));
        }
    }
}

/// Grows the reservation of `body` by the memory that finding its rejected lines takes.
pub(super) async fn reserve_for_checks(body: &[u8], memory: &mut Reservation) -> Result<(), ApiError> {
    let total = (memory.bytes() + check_bytes(body.len() as u64)).min(memory.limit());
    Ok(memory.grow_to(total, total).await?)
}

/// Returns the client's address and its verified username. Without authentication, it is the name that the
/// client gave, if any.
pub(crate) fn senders(head: &Head) -> Senders {
    if let Some(caller) = head.logged_caller() {
        return Senders::single(&caller.user.name, head.peer);
    }
    let user = match head.parameters.get("u") {
        "" => credentials::username_from_header(&head.parts.headers).unwrap_or_default(),
        user => user.to_owned(),
    };
    Senders::single(&redact_tokens(&user), head.peer)
}
