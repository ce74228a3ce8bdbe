//! The memory of one core's requests.
//!
//! A request holds one reservation, which grows with everything that the request expands into. The pools are
//! separate: queries cannot take memory from writes, and anonymous clients cannot take it from either.

use std::rc::Rc;
use std::time::Duration;

use tidemark_memory::{Pool, Reservation, SMALL_CLAIM_BYTES, STALLED_INTERVALS_MAX, Timer};
use tidemark_runtime::Runtime;

use crate::cores::memory::MemoryShares;
use crate::error::ApiError;

/// One core's pools for requests. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RequestPools {
    /// The size of the largest body, and the most that a decoder may use while it does not yield.
    pub allowance: u64,
    /// The bodies of writes and transfers.
    pub writes: Pool,
    /// The text, parameters, syntax trees and regexes of queries.
    pub queries: Pool,
    /// Forms whose sender is not authenticated yet, and URLs with many parameters.
    pub anonymous: Pool,
}

impl RequestPools {
    /// A request fails if its pool serves no waiter for `timeout`.
    pub(crate) fn new(shares: &MemoryShares, runtime: Runtime, timeout: Duration) -> Self {
        let timer: Timer = Rc::new(move || {
            let runtime = runtime.clone();
            Box::pin(async move { runtime.sleep(timeout / STALLED_INTERVALS_MAX).await })
        });
        let (allowance, queries, anonymous) =
            (shares.writes, shares.query_requests, shares.anonymous_requests);
        Self {
            allowance,
            writes: Pool::for_requests("write bodies", shares.write_bodies, allowance, Rc::clone(&timer)),
            queries: Pool::for_requests("query requests", queries, queries / 4 * 3, Rc::clone(&timer)),
            anonymous: Pool::for_requests("anonymous requests", anonymous, anonymous, timer),
        }
    }

    pub(crate) fn all(&self) -> [&Pool; 3] {
        [&self.writes, &self.queries, &self.anonymous]
    }
}

/// Returns the claim of a query that holds `total` bytes. Large queries leave room for small ones.
pub(super) fn query_claim(memory: &Reservation, total: u64) -> u64 {
    if total <= SMALL_CLAIM_BYTES { total } else { total + memory.account().limit() / 8 }
}

/// Grows a query's reservation to `total` bytes, waiting if necessary.
pub(super) async fn grow_query(memory: &mut Reservation, total: u64) -> Result<(), ApiError> {
    if total > memory.limit() {
        return Err(query_too_large(memory));
    }
    Ok(memory.grow_to(total, query_claim(memory, total)).await?)
}

pub(super) fn query_too_large(memory: &Reservation) -> ApiError {
    let text = format!("query is too large: it needs more than {} bytes of memory", memory.limit());
    ApiError::new(413, text + "; split it or raise [engine] memory")
}
