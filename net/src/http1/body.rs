//! Request bodies, buffered or streamed. Memory is reserved before it is filled.
//!
//! If the length is known (Content-Length without compression), the caller reserves all of it up front.
//! Otherwise the reservation grows in steps of 1 MiB. Limits also apply to the decompressed size.

use std::future::poll_fn;
use std::io::{self, Write};
use std::ops::Deref;
use std::pin::Pin;
use std::rc::Rc;

use flate2::write::MultiGzDecoder;
use http::HeaderMap;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, TRANSFER_ENCODING};
use hyper::body::{Body as _, Incoming};

use super::Cancellation;
use super::connection::Connection;
use crate::error::{Error, Result};
use crate::limits::{BODY_STEP_BYTES, INFLATE_STEP_BYTES};
use crate::pool::Reservation;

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
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let unread = self.incoming.take().filter(|incoming| !incoming.is_end_stream());
        self.connection.unread_body.set(unread);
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
    /// Returns the number of bytes reserved for the body.
    pub fn reserved(&self) -> u64 {
        self.reservation.bytes()
    }
}

impl RequestBody {
    pub(super) fn new(incoming: Incoming, connection: Rc<Connection>) -> Self {
        Self { incoming: Some(incoming), connection }
    }

    /// Returns the handle that makes this request cancellable.
    pub fn cancellation(&self) -> Cancellation {
        Cancellation::new(&self.connection)
    }

    /// Returns the bytes to reserve before [`collect`](Self::collect): the full length if known, or else
    /// [`BODY_STEP_BYTES`].
    pub fn initial_reservation(headers: &HeaderMap, bytes_max: u64) -> Result<u64> {
        let length = content_length(headers);
        if let Some(length) = length
            && length > bytes_max
        {
            return Err(Error::TooLarge { bytes_max });
        }
        Ok(match (Encoding::from_headers(headers), length) {
            (Encoding::Identity, Some(length)) => length,
            _ => BODY_STEP_BYTES.min(bytes_max),
        })
    }

    /// Streams the body without decompressing it. `reservation` holds the memory reserved so far.
    pub fn into_chunks(self, bytes_max: u64, reservation: Reservation) -> BodyChunks {
        self.connection.is_reading_body.set(true);
        BodyChunks { body: self, budget: BodyBudget { bytes: 0, bytes_max, reservation } }
    }

    /// Reads the body to its end. `reservation` holds the memory reserved so far.
    pub async fn collect(
        mut self,
        encoding: Encoding,
        bytes_max: u64,
        reservation: Reservation,
    ) -> Result<Body> {
        let mut buffer = Buffer::new(bytes_max, reservation);
        self.connection.is_reading_body.set(true);
        let result = match encoding {
            Encoding::Identity => self.copy_into(&mut buffer).await,
            Encoding::Gzip => self.inflate_into(&mut buffer).await,
        };
        self.connection.is_reading_body.set(false);
        result?;
        Ok(Body { bytes: buffer.bytes, reservation: buffer.budget.reservation })
    }

    async fn next_data(&mut self) -> Result<Option<bytes::Bytes>> {
        self.connection.was_body_polled.set(true);
        while let Some(incoming) = &mut self.incoming {
            match poll_fn(|cx| Pin::new(&mut *incoming).poll_frame(cx)).await {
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

    async fn copy_into(&mut self, buffer: &mut Buffer) -> Result<()> {
        while let Some(data) = self.next_data().await? {
            buffer.push(&data)?;
        }
        Ok(())
    }

    /// Decompresses the body into `buffer`. An empty body is valid.
    async fn inflate_into(&mut self, buffer: &mut Buffer) -> Result<()> {
        let mut decoder = MultiGzDecoder::new(buffer);
        let mut is_empty = true;
        while let Some(data) = self.next_data().await? {
            for chunk in data.chunks(INFLATE_STEP_BYTES) {
                is_empty = false;
                decoder.write_all(chunk).map_err(|error| gzip_error(decoder.get_mut(), error))?;
                // Decompression is CPU-bound, so yield to the core's other tasks.
                futures_lite::future::yield_now().await;
            }
        }
        if is_empty {
            return Ok(());
        }
        decoder.try_finish().map_err(|error| gzip_error(decoder.get_mut(), error))
    }
}

/// Returns the buffer's own error if it caused the failure, or else the message of Go's gzip reader.
fn gzip_error(buffer: &mut Buffer, error: io::Error) -> Error {
    match buffer.push_error.take() {
        Some(cause) => cause,
        None if error.kind() == io::ErrorKind::UnexpectedEof => Error::Gzip("unexpected EOF"),
        None => Error::Gzip("gzip: invalid header"),
    }
}

/// A streamed request body. Dropping it returns its memory to the pool.
pub struct BodyChunks {
    body: RequestBody,
    budget: BodyBudget,
}

impl BodyChunks {
    /// Returns the next chunk, or `None` at the end of the body.
    pub async fn next(&mut self) -> Result<Option<bytes::Bytes>> {
        let next = match self.body.next_data().await {
            Ok(Some(chunk)) => self.budget.charge(chunk.len()).map(|()| Some(chunk)),
            end => end,
        };
        if !matches!(next, Ok(Some(_))) {
            self.body.connection.is_reading_body.set(false);
        }
        next
    }

    /// Returns the number of bytes read so far.
    pub fn bytes(&self) -> u64 {
        self.budget.bytes
    }
}

/// Tracks the size of a body against its limit and its reservation.
struct BodyBudget {
    bytes: u64,
    bytes_max: u64,
    reservation: Reservation,
}

impl BodyBudget {
    /// Accounts for `count` more bytes, growing the reservation if needed.
    fn charge(&mut self, count: usize) -> Result<()> {
        let total = self.bytes + count as u64;
        if total > self.bytes_max {
            return Err(Error::TooLarge { bytes_max: self.bytes_max });
        }
        if total > self.reservation.bytes() {
            let shortfall = total - self.reservation.bytes();
            // Rounding up must not reject a body that fits.
            let rest_of_pool = self.reservation.limit() - self.reservation.bytes();
            self.reservation
                .grow(shortfall.next_multiple_of(BODY_STEP_BYTES).min(rest_of_pool).max(shortfall))?;
        }
        self.bytes = total;
        Ok(())
    }
}

/// A buffer that grows only into reserved memory.
struct Buffer {
    bytes: Vec<u8>,
    budget: BodyBudget,
    /// Why the last `write` failed, kept because the gzip decoder returns only an `io::Error`.
    push_error: Option<Error>,
}

impl Buffer {
    fn new(bytes_max: u64, reservation: Reservation) -> Self {
        let bytes = Vec::with_capacity(reservation.bytes() as usize);
        Self { bytes, budget: BodyBudget { bytes: 0, bytes_max, reservation }, push_error: None }
    }

    fn push(&mut self, data: &[u8]) -> Result<()> {
        self.budget.charge(data.len())?;
        if self.bytes.capacity() < self.bytes.len() + data.len() {
            self.bytes.reserve_exact(self.budget.reservation.bytes() as usize - self.bytes.len());
        }
        self.bytes.extend_from_slice(data);
        Ok(())
    }
}

impl Write for Buffer {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        match self.push(data) {
            Ok(()) => Ok(data.len()),
            Err(error) => {
                self.push_error = Some(error);
                Err(io::Error::other("body buffer limit reached"))
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
