//! A minimal HTTP client for forwarding points: one connection, one request at a time.
//!
//! Redirects, pooling, retries and timeouts are left to the caller.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;

use bytes::Bytes;
use futures_lite::future::poll_once;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{Connection, SendRequest, handshake};

use super::io::HyperIo;
use crate::socket::BoxStream;

/// How much of a response body is read.
pub const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// A client connection.
pub struct Client {
    sender: SendRequest<Full<Bytes>>,
    connection: Pin<Box<Connection<HyperIo<BoxStream>, Full<Bytes>>>>,
}

impl Client {
    pub async fn new(stream: BoxStream) -> io::Result<Self> {
        let (sender, connection) = handshake(HyperIo::outgoing(stream)).await.map_err(io::Error::other)?;
        Ok(Self { sender, connection: Box::pin(connection) })
    }

    /// Returns whether the last exchange is complete, and the server is not known to have closed the
    /// connection since. Does not wait.
    pub async fn is_reusable(&mut self) -> bool {
        poll_once(self.connection.as_mut()).await.is_none() && self.sender.is_ready()
    }

    /// Sends a request and reads the response. A long body is cut to [`RESPONSE_BYTES_MAX`]. The connection
    /// is unusable after that, after an error, or if the future is dropped early.
    pub async fn send(&mut self, request: Request<Full<Bytes>>) -> io::Result<Response<Bytes>> {
        let Self { sender, connection } = self;
        let exchange = async {
            let (head, mut body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
            let mut bytes = Vec::new();
            while bytes.len() < RESPONSE_BYTES_MAX
                && let Some(frame) = body.frame().await
            {
                let data = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
                bytes.extend_from_slice(&data[..data.len().min(RESPONSE_BYTES_MAX - bytes.len())]);
            }
            Ok(Response::from_parts(head, bytes.into()))
        };
        let mut exchange = pin!(exchange);
        let mut is_open = true;
        // No background task drives the connection, so poll it here.
        poll_fn(|cx| {
            if is_open && connection.as_mut().poll(cx).is_ready() {
                is_open = false;
            }
            match exchange.as_mut().poll(cx) {
                Poll::Pending if !is_open => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
                response => response,
            }
        })
        .await
    }
}
