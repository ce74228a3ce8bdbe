//! Passes a response from the task of its query to the connection, with backpressure.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flume::r#async::SendFut;
use futures_lite::{Stream, StreamExt};
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use tidemark_net::http1::ResponseBody;
use tidemark_query::error::{QueryError, Result};
use tidemark_runtime::Runtime;

use super::reply::{self, HttpResult};
use crate::error::ApiError;

/// Maximum response chunks queued for the connection.
pub(super) const QUEUED_CHUNKS_MAX: usize = 2;

pub(super) enum ResponseChunk {
    More(Bytes),
    Last(Bytes),
    /// Replaces the whole response. The request has had no effect, and the client should send it again.
    Overloaded,
}

/// Sends chunks in order. A statement that is killed or times out while it waits for a slow client drops its
/// future, which must not lose the chunk.
pub(super) struct ChunkSender {
    channel: flume::Sender<ResponseChunk>,
    sending: Option<SendFut<'static, ResponseChunk>>,
}

impl ChunkSender {
    pub(super) async fn send(&mut self, make_chunk: impl FnOnce() -> ResponseChunk) -> Result<()> {
        self.complete().await?;
        self.sending = Some(self.channel.clone().into_send_async(make_chunk()));
        self.complete().await
    }

    /// Sends [`ResponseChunk::Overloaded`] without waiting, and returns whether that succeeded.
    pub(super) fn try_refuse(&self) -> bool {
        self.channel.try_send(ResponseChunk::Overloaded).is_ok()
    }

    /// Waits until the connection's queue has taken the last chunk.
    pub(super) async fn complete(&mut self) -> Result<()> {
        let Some(sending) = &mut self.sending else { return Ok(()) };
        let sent = sending.await;
        self.sending = None;
        sent.map_err(|_| QueryError::Aborted)
    }
}

/// Starts a query, and returns the response once its first bytes are ready. The query's second argument
/// disconnects when the response is dropped.
pub(super) async fn respond_in_chunks<F: Future<Output = ()> + 'static>(
    runtime: &Runtime,
    content_type: HeaderValue,
    query: impl FnOnce(ChunkSender, flume::Receiver<()>) -> F,
) -> HttpResult {
    let (channel, receiver) = flume::bounded(QUEUED_CHUNKS_MAX);
    let (cancel_guard, cancelled) = flume::bounded(1);
    let query = query(ChunkSender { channel, sending: None }, cancelled);
    let output = receiver.clone();
    runtime.begin_query(query, move || !output.is_empty()).await;
    let first = receiver.recv_async().await;
    match first {
        Ok(ResponseChunk::Last(bytes)) => Ok(reply::with_body(200, content_type, bytes)),
        Ok(ResponseChunk::More(bytes)) => {
            let rest = ChunkStream {
                receiver: receiver.into_stream(),
                is_finished: false,
                _cancel_guard: cancel_guard,
            };
            let body_stream = futures_lite::stream::once(Ok(bytes)).chain(rest);
            let mut reply = Response::new(ResponseBody::chunks(body_stream));
            reply.headers_mut().insert(CONTENT_TYPE, content_type);
            Ok(reply)
        }
        Ok(ResponseChunk::Overloaded) => Err(ApiError::overload(QueryError::Overloaded.to_string())),
        Err(_) => Err(ApiError::internal("the query ended without a response")),
    }
}

/// The response stream after its first chunk. It fails if the query ends without a last chunk.
struct ChunkStream {
    receiver: flume::r#async::RecvStream<'static, ResponseChunk>,
    is_finished: bool,
    /// Dropping this cancels the query.
    _cancel_guard: flume::Sender<()>,
}

impl Stream for ChunkStream {
    type Item = std::io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        Poll::Ready(match ready!(Pin::new(&mut self.receiver).poll_next(cx)) {
            Some(ResponseChunk::More(bytes)) => Some(Ok(bytes)),
            Some(ResponseChunk::Last(bytes)) => {
                self.is_finished = true;
                (!bytes.is_empty()).then_some(Ok(bytes))
            }
            Some(ResponseChunk::Overloaded) | None => {
                Some(Err(std::io::Error::other("the query ended before its response was complete")))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once, zip};

    use super::*;

    #[test]
    fn chunk_of_a_canceled_statement_is_still_sent() {
        let (channel, receiver) = flume::bounded(1);
        let mut sender = ChunkSender { channel, sending: None };
        let chunk = |text: &'static str| move || ResponseChunk::More(text.into());
        assert_eq!(block_on(poll_once(sender.send(chunk("a")))), Some(Ok(())));
        assert_eq!(block_on(poll_once(sender.send(chunk("b")))), None);
        let received = receiver.stream().filter_map(|chunk| match chunk {
            ResponseChunk::More(bytes) | ResponseChunk::Last(bytes) => Some(bytes),
            ResponseChunk::Overloaded => None,
        });
        let last = async move { sender.send(chunk("c")).await };
        assert_eq!(block_on(zip(last, received.collect::<Vec<_>>())).1, ["a", "b", "c"]);
    }
}
