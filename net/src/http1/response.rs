//! Response bodies: empty, fully buffered or streamed.

use std::io::{self, Write};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_lite::stream::{Fuse, Stream, StreamExt};
use http::Version;
use hyper::body::{Body, Frame, SizeHint};

use super::connection::{ActiveRequest, Connection};

/// A buffered response larger than this is compressed in slices of this size while it is sent.
const GZIP_STEP_BYTES: usize = 64 << 10;

type Chunks = Pin<Box<dyn Stream<Item = io::Result<Bytes>>>>;

/// The body of a response.
pub struct ResponseBody {
    kind: Kind,
    /// Marks the request as finished when the body is dropped.
    active: Option<ActiveRequest>,
}

enum Kind {
    Full(Option<Bytes>),
    Chunks(Chunks),
}

/// Returns the length of a buffered body, or `None` for a streamed one.
pub fn response_length(body: &ResponseBody) -> Option<u64> {
    match &body.kind {
        Kind::Full(bytes) => Some(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64)),
        Kind::Chunks(_) => None,
    }
}

impl ResponseBody {
    pub fn empty() -> Self {
        Self { kind: Kind::Full(None), active: None }
    }

    pub fn full(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        Self { kind: Kind::Full((!bytes.is_empty()).then_some(bytes)), active: None }
    }

    /// Creates a streamed body. An error from the stream closes the connection.
    pub fn chunks(chunks: impl Stream<Item = io::Result<Bytes>> + 'static) -> Self {
        Self { kind: Kind::Chunks(Box::pin(chunks)), active: None }
    }

    /// Compresses the body with gzip. An empty body stays empty.
    pub fn gzip(self) -> Self {
        let kind = match self.kind {
            Kind::Full(None) => Kind::Full(None),
            Kind::Full(Some(bytes)) if bytes.len() <= GZIP_STEP_BYTES => {
                let mut encoder =
                    GzEncoder::new(Vec::with_capacity(bytes.len() / 4 + 64), Compression::fast());
                let compressed = encoder.write_all(&bytes).and_then(|()| encoder.finish());
                Kind::Full(Some(compressed.expect("BUG: gzip failed to write to memory").into()))
            }
            Kind::Full(Some(bytes)) => {
                let slices = (0..bytes.len()).step_by(GZIP_STEP_BYTES);
                let slices =
                    slices.map(move |at| Ok(bytes.slice(at..(at + GZIP_STEP_BYTES).min(bytes.len()))));
                Kind::Chunks(Box::pin(Gzip::new(Box::pin(futures_lite::stream::iter(slices)), false)))
            }
            Kind::Chunks(chunks) => Kind::Chunks(Box::pin(Gzip::new(chunks, true))),
        };
        Self { kind, active: self.active }
    }

    /// Makes this the response to the `active` request. HTTP/1.0 has no chunked encoding, so a streamed body
    /// is wrapped in [`WithholdLastByte`] for that version.
    pub(super) fn start(self, active: ActiveRequest, version: Version) -> Self {
        let is_chunked = matches!(self.kind, Kind::Chunks(_)) && version != Version::HTTP_10;
        active.0.disconnect_detector.response_started(is_chunked);
        let kind = match self.kind {
            Kind::Chunks(chunks) if !is_chunked => {
                Kind::Chunks(Box::pin(WithholdLastByte::new(chunks, Rc::clone(&active.0))))
            }
            kind => kind,
        };
        Self { kind, active: Some(active) }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let is_cancelled = self.active.as_ref().is_some_and(ActiveRequest::is_cancelled);
        let chunk = match &mut self.kind {
            Kind::Full(bytes) => bytes.take().map(Ok),
            Kind::Chunks(_) if is_cancelled => None,
            Kind::Chunks(chunks) => ready!(chunks.as_mut().poll_next(cx)),
        };
        Poll::Ready(chunk.map(|chunk| chunk.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.kind, Kind::Full(None))
    }

    fn size_hint(&self) -> SizeHint {
        response_length(self).map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

/// Compresses a stream of chunks. If `flush_each_chunk` is set, the peer can decode each chunk on arrival.
struct Gzip {
    chunks: Chunks,
    encoder: Option<GzEncoder<Vec<u8>>>,
    flush_each_chunk: bool,
}

impl Gzip {
    fn new(chunks: Chunks, flush_each_chunk: bool) -> Self {
        Self { chunks, encoder: Some(GzEncoder::new(Vec::new(), Compression::fast())), flush_each_chunk }
    }
}

impl Stream for Gzip {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        loop {
            let this = &mut *self;
            let Some(encoder) = &mut this.encoder else { return Poll::Ready(None) };
            match ready!(this.chunks.as_mut().poll_next(cx)) {
                Some(Ok(chunk)) => {
                    encoder.write_all(&chunk)?;
                    if this.flush_each_chunk {
                        encoder.flush()?;
                    }
                    let compressed = std::mem::take(encoder.get_mut());
                    if !compressed.is_empty() {
                        return Poll::Ready(Some(Ok(compressed.into())));
                    }
                }
                Some(Err(error)) => {
                    this.encoder = None;
                    return Poll::Ready(Some(Err(error)));
                }
                None => {
                    let last = this.encoder.take().map(GzEncoder::finish);
                    return Poll::Ready(last.map(|last| last.map(Bytes::from)));
                }
            }
        }
    }
}

/// A streamed HTTP/1.0 body. Detecting a disconnect requires a spare byte to send (see `hangup`). This body
/// has no chunk sizes to pad with zeros, so the last byte of each chunk is held back instead. The byte is
/// sent when more data follows or the client's input ends.
struct WithholdLastByte {
    chunks: Fuse<Chunks>,
    connection: Rc<Connection>,
    /// The bytes to return next. They precede `withheld` in the body.
    ready: Bytes,
    withheld: Bytes,
}

impl WithholdLastByte {
    fn new(chunks: Chunks, connection: Rc<Connection>) -> Self {
        Self { chunks: chunks.fuse(), connection, ready: Bytes::new(), withheld: Bytes::new() }
    }
}

impl Stream for WithholdLastByte {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        while self.ready.is_empty() {
            let polled = self.chunks.poll_next(cx);
            let should_release = match &polled {
                Poll::Pending => self.connection.disconnect_detector.is_input_exhausted(),
                Poll::Ready(chunk) => !matches!(chunk, Some(Err(_))),
            };
            let released = if should_release { std::mem::take(&mut self.withheld) } else { Bytes::new() };
            match polled {
                Poll::Ready(Some(Ok(mut chunk))) => {
                    self.withheld = chunk.split_off(chunk.len().saturating_sub(1));
                    self.ready = chunk;
                }
                other if released.is_empty() => return other,
                _ => {}
            }
            if !released.is_empty() {
                return Poll::Ready(Some(Ok(released)));
            }
        }
        Poll::Ready(Some(Ok(std::mem::take(&mut self.ready))))
    }
}
