//! Prometheus remote write and read (`/api/v1/prom/write`, `/api/v1/prom/read`), in Snappy-compressed
//! protobuf.
//!
//! As in InfluxDB, each sample becomes a point in the measurement named after its metric. Every label,
//! including the name, becomes a tag, and the value is stored in the float field `value`.

mod message;
mod read;
mod samples;
mod write;
mod write_message;

use tidemark_memory::{Pool, Reservation};
use tidemark_net::http1::{RequestBody, content_length};

use super::{Head, Http};
use crate::error::ApiError;
#[cfg(feature = "sim")]
pub use read::fuzz_read;
#[cfg(feature = "sim")]
pub use write::{fuzz_write, fuzz_write_v2};

/// A compression ratio that messages rarely exceed.
const EXPECTED_RATIO: u64 = 16;

impl Http {
    /// Reads and decompresses a body. Also reserves `decoding_bytes` of the message's size.
    async fn snappy_body(
        &self,
        pool: &Pool,
        head: &Head,
        body: RequestBody,
        decoding_bytes: fn(usize) -> usize,
    ) -> Result<(Vec<u8>, Reservation), ApiError> {
        let needed = |length: u64| length + decoding_bytes(length as usize) as u64;
        let expected = content_length(&head.parts.headers).unwrap_or(u64::MAX).saturating_mul(EXPECTED_RATIO);
        let body = body.with_headroom(needed(expected.min(pool.limit() / 2)));
        let (compressed, mut memory) = self.read_body_in(pool, head, body, u64::MAX).await?.into_parts();
        let decompress_error = |error: snap::Error| ApiError::bad_request(error.to_string());
        let length = snap::raw::decompress_len(&compressed).map_err(decompress_error)? as u64;
        if length > self.body_limit(head)? {
            return Err(ApiError::body_too_large());
        }
        // Half of the limit is left for what the message decodes into.
        if memory.bytes() + 2 * length > memory.limit() {
            return Err(ApiError::exceeds_memory(memory.limit()));
        }
        let total = (memory.bytes() + needed(length)).min(memory.limit());
        memory.grow_to(total, total).await?;
        Ok((snap::raw::Decoder::new().decompress_vec(&compressed).map_err(decompress_error)?, memory))
    }
}
