//! Request bodies, buffered or streamed. Memory is reserved before it is filled.
//!
//! A body is charged as it arrives, and waits if its [pool](tidemark_memory::Pool) is busy. It claims its
//! length, or a quarter of the pool if that is unknown. Limits also apply to the decompressed size.

use std::future::poll_fn;
use std::io::{self, Write};
use std::ops::Deref;
use std::rc::Rc;

use bytes::Buf;
use flate2::write::MultiGzDecoder;
use http::HeaderMap;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, TRANSFER_ENCODING};
use hyper::body::{Body as _, Incoming};
use tidemark_memory::Reservation;

use super::connection::Connection;
use super::{Cancellation, last_wakeup};
use crate::error::{Error, Result};
use crate::limits::{BODY_STEP_BYTES, INFLATE_STATE_BYTES, INFLATE_STEP_BYTES};

/// How a body is compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Identity,
    Gzip,
}

impl Encoding {
    /// Reads `Content-Encoding`. As in InfluxDB, anything other than gzip is treated as uncompressed.
    pub fn from_headers(headers: &HeaderMap) -> Self {
        match headers.get(CONTENT_ENCODING) {
            Some(value) if value.as_bytes().eq_ignore_ascii_case(b"gzip") => Self::Gzip,
            _ => Self::Identity,
        }
    }
}

/// Returns the Content-Length header, if it is present and valid.
pub fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Returns whether this is an HTTP/1.0 request without a declared body length. Its body would end with the
/// connection, and is never read.
pub fn is_length_missing(parts: &http::request::Parts) -> bool {
    parts.version < http::Version::HTTP_11
        && !parts.headers.contains_key(CONTENT_LENGTH)
        && !parts.headers.contains_key(TRANSFER_ENCODING)
}

/// A body that has not been read.
pub struct RequestBody {
    /// `None` after the whole body has been read.
    incoming: Option<Incoming>,
    connection: Rc<Connection>,
    /// See [`RequestBody::with_headroom`].
    headroom: u64,
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let unread = self.incoming.take().filter(|incoming| !incoming.is_end_stream());
        self.connection.unread_body.set(unread);
        self.connection.is_reading_body.set(false);
        self.connection.upload.end();
    }
}

/// A buffered body. Dropping it returns its memory to the pool.
pub struct Body {
    bytes: Vec<u8>,
    reservation: Reservation,
}

impl Deref for Body {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Body {
    /// Returns the bytes and their reservation, which decoders grow for what they allocate.
    pub fn into_parts(self) -> (Vec<u8>, Reservation) {
        (self.bytes, self.reservation)
    }
}

impl RequestBody {
    pub(super) fn new(incoming: Incoming, connection: Rc<Connection>) -> Self {
        Self { incoming: Some(incoming), connection, headroom: 0 }
    }

    /// Declares that this request may last long and is not a write, so that its connection does not hold
    /// memory that writes wait for. Returns false if there is no room for it; reject the request then.
    pub fn admit_refusable(&self) -> bool {
        self.connection.memory.admit_refusable()
    }

    /// Returns the handle that makes this request cancellable.
    pub fn cancellation(&self) -> Cancellation {
        Cancellation::new(&self.connection)
    }

    /// Adds to the body's claim the bytes that the caller expects to need for decoding it.
    pub fn with_headroom(mut self, bytes: u64) -> Self {
        self.headroom = bytes;
        self
    }

    /// Streams the body without decompressing it, and charges it to `reservation`.
    pub fn into_chunks(self, bytes_max: u64, reservation: Reservation) -> Result<BodyChunks> {
        BodyChunks::new(self, Encoding::Identity, bytes_max, reservation)
    }

    /// Reads the body to its end, and charges it to `reservation`.
    pub async fn collect(self, encoding: Encoding, bytes_max: u64, reservation: Reservation) -> Result<Body> {
        let (mut chunks, mut bytes) = (BodyChunks::new(self, encoding, bytes_max, reservation)?, Vec::new());
        match encoding {
            Encoding::Identity => {
                while let Some(data) = chunks.body.next_data().await? {
                    chunks.append(&data, &mut bytes).await?;
                }
            }
            Encoding::Gzip => Box::pin(chunks.inflate_into(&mut bytes)).await?,
        }
        if chunks.length.is_none() {
            bytes.shrink_to_fit();
            chunks.reservation.set(chunks.bytes);
        }
        Ok(Body { bytes, reservation: chunks.reservation })
    }

    async fn next_data(&mut self) -> Result<Option<bytes::Bytes>> {
        self.connection.was_body_polled.set(true);
        while let Some(incoming) = self.incoming.as_mut().filter(|incoming| !incoming.is_end_stream()) {
            self.connection.is_reading_body.set(true);
            let frame = poll_fn(|cx| last_wakeup::poll_frame(incoming, cx)).await;
            self.connection.is_reading_body.set(false);
            match frame {
                None => self.incoming = None,
                Some(Err(error)) => return Err(Error::Protocol(error.to_string())),
                // Trailers are ignored.
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
            }
        }
        Ok(None)
    }
}

/// Returns the message of Go's gzip reader.
fn gzip_error(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => Error::Gzip("unexpected EOF"),
        _ => Error::Gzip("gzip: invalid header"),
    }
}

/// Fails if a body of `bytes` exceeds `bytes_max`, or can never fit in memory.
fn check_size(bytes: u64, bytes_max: u64, reservation: &Reservation) -> Result<()> {
    if bytes > bytes_max {
        return Err(Error::TooLarge { bytes_max });
    }
    let limit = reservation.limit();
    if bytes > limit { Err(Error::ExceedsMemory { limit }) } else { Ok(()) }
}

/// A request body that is being read. Dropping it returns its memory to the pool.
pub struct BodyChunks {
    body: RequestBody,
    reservation: Reservation,
    /// The size after decompression, if it is known in advance.
    length: Option<u64>,
    /// The bytes read so far, the bytes reserved for them, and their limit.
    bytes: u64,
    capacity: u64,
    bytes_max: u64,
    /// The memory of the decompressor.
    overhead: u64,
}

impl BodyChunks {
    fn new(body: RequestBody, encoding: Encoding, bytes_max: u64, reservation: Reservation) -> Result<Self> {
        let declared = body.incoming.as_ref().and_then(|incoming| incoming.size_hint().exact());
        check_size(declared.unwrap_or(0), bytes_max, &reservation)?;
        let (length, overhead) = match encoding {
            Encoding::Identity => (declared, 0),
            Encoding::Gzip => (None, INFLATE_STATE_BYTES),
        };
        Ok(Self { body, reservation, length, bytes: 0, capacity: 0, bytes_max, overhead })
    }

    /// Returns the next chunk, or `None` at the end of the body.
    pub async fn next(&mut self) -> Result<Option<bytes::Bytes>> {
        let Some(chunk) = self.body.next_data().await? else { return Ok(None) };
        self.charge(chunk.len()).await?;
        Ok(Some(chunk))
    }

    /// Returns the number of bytes read so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Accounts for `count` more bytes, waiting for memory if necessary.
    async fn charge(&mut self, count: usize) -> Result<()> {
        let connection = &self.body.connection;
        connection.upload.record_bytes(count);
        self.bytes += count as u64;
        if (1..=self.capacity).contains(&self.bytes) {
            return Ok(());
        }
        check_size(self.bytes, self.bytes_max, &self.reservation)?;
        let pool = self.reservation.account();
        // A body can wait for the overdraft only once, so it then claims all that it may need.
        let (limit, guess) = match self.bytes > pool.allowance() {
            true => (pool.request_limit(), u64::MAX),
            false => (pool.allowance(), pool.limit() / 4),
        };
        let bytes_max = self.bytes_max.min(limit);
        let expected = self.length.unwrap_or(guess).min(bytes_max);
        // Geometric growth keeps the copying linear.
        let step = (3 * self.bytes).min(BODY_STEP_BYTES).max(self.bytes / 4);
        self.capacity = (self.bytes + step).min(if self.bytes <= expected { expected } else { bytes_max });
        let total = (self.capacity + self.overhead).min(limit);
        let claim = expected.max(self.capacity) + self.overhead + self.body.headroom;
        if !self.reservation.try_grow_to(total, claim) {
            self.reservation.grow_to(total, claim).await?;
            // The client could not send in the meantime.
            connection.last_read_ms.set(connection.now_ms());
        }
        connection.upload.set_charge(&self.reservation);
        Ok(())
    }

    async fn append(&mut self, data: &[u8], buffer: &mut Vec<u8>) -> Result<()> {
        self.charge(data.len()).await?;
        buffer.reserve_exact(self.capacity as usize - buffer.len());
        buffer.extend_from_slice(data);
        Ok(())
    }

    /// Decompresses the body into `buffer`. An empty body is valid.
    async fn inflate_into(&mut self, buffer: &mut Vec<u8>) -> Result<()> {
        let Some(mut data) = self.body.next_data().await? else { return Ok(()) };
        // Reserve the decoder's own memory.
        self.charge(0).await?;
        let (mut decoder, mut work) = (MultiGzDecoder::new(Vec::new()), 0);
        loop {
            while !data.is_empty() {
                // One call inflates only as much as fits in the decoder's buffer.
                let consumed = decoder.write(&data).map_err(gzip_error)?;
                if consumed == 0 {
                    return Err(gzip_error(io::ErrorKind::WriteZero.into()));
                }
                data.advance(consumed);
                self.append(decoder.get_ref(), buffer).await?;
                // Even an empty gzip member resets the decoder.
                work += (consumed + decoder.get_ref().len()).max(INFLATE_STEP_BYTES / 64);
                decoder.get_mut().clear();
                if work >= INFLATE_STEP_BYTES {
                    work = 0;
                    futures_lite::future::yield_now().await;
                }
            }
            let Some(next) = self.body.next_data().await? else { break };
            data = next;
        }
        decoder.try_finish().map_err(gzip_error)?;
        self.append(decoder.get_ref(), buffer).await
    }
}
