//! A minimal HTTP client for forwarding points: one connection, one request at a time.
//!
//! Redirects, pooling, retries and timeouts are left to the caller.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::client::conn::http1::{Connection, SendRequest, handshake};

use super::io::HyperIo;
use crate::socket::BoxStream;

/// Maximum size of a response body. A longer one is discarded.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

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

    /// Sends a request and reads the response. A body that is too long is returned as empty. The connection
    /// is unusable after that, after an error, or if the future is dropped early.
    pub async fn send(&mut self, request: Request<Full<Bytes>>) -> io::Result<(StatusCode, Bytes)> {
        let Self { sender, connection } = self;
        let exchange = async {
            let response = sender.send_request(request).await.map_err(io::Error::other)?;
            let status = response.status();
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
            match body {
                Ok(body) => Ok((status, body.to_bytes())),
                Err(error) if error.is::<LengthLimitError>() => Ok((status, Bytes::new())),
                Err(error) => Err(io::Error::other(error)),
            }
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
