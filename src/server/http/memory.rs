//! The memory of one core's requests.
//!
//! A request holds one reservation, which grows with everything that the request expands into. The pools are
//! separate: queries cannot take memory from writes, and anonymous clients cannot take it from either.

use std::rc::Rc;
use std::time::Duration;

use tidemark_memory::{Overdraft, Pool, Reservation, SMALL_CLAIM_BYTES, STALLED_INTERVALS_MAX, Timer};

use crate::cores::Cores;
use crate::cores::memory::Overdrafts;
use crate::error::ApiError;

/// One core's pools for requests. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RequestPools {
    /// The most that a decoder may use while it does not yield.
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
    pub(crate) fn new(cores: &Cores, timeout: Duration) -> Self {
        let runtime = cores.runtime().clone();
        let timer: Timer = Rc::new(move || {
            let runtime = runtime.clone();
            Box::pin(async move { runtime.sleep(timeout / STALLED_INTERVALS_MAX).await })
        });
        let (shares, Overdrafts { writes, queries }) = (cores.memory(), cores.overdrafts().clone());
        let pool = |name, limit, allowance, overdraft| {
            Pool::for_requests(name, limit, allowance, overdraft, Rc::clone(&timer))
        };
        let anonymous = shares.anonymous_requests;
        Self {
            allowance: shares.writes,
            writes: pool("write bodies", shares.write_bodies, shares.writes, writes),
            queries: pool("query requests", shares.query_requests, shares.query_allowance(), queries),
            anonymous: pool("anonymous requests", anonymous, anonymous, Overdraft::default()),
        }
    }

    pub(crate) fn all(&self) -> [&Pool; 3] {
        [&self.writes, &self.queries, &self.anonymous]
    }
}

/// Returns the claim of a query that holds `total` bytes. Large queries leave room for small ones.
pub(super) fn query_claim(memory: &Reservation, total: u64) -> u64 {
    // A query can wait for the overdraft only once, so it then claims all that it may need.
    if total > memory.account().allowance() {
        return total.max(memory.limit());
    }
    if total <= SMALL_CLAIM_BYTES { total } else { total + memory.account().limit() / 8 }
}

/// Grows a query's reservation to `total` bytes, waiting if necessary.
pub(super) async fn grow_query(memory: &mut Reservation, total: u64) -> Result<(), ApiError> {
    if total > memory.limit() {
        return Err(query_too_large(memory.limit()));
    }
    Ok(memory.grow_to(total, query_claim(memory, total)).await?)
}

pub(super) fn query_too_large(limit: u64) -> ApiError {
    let text = format!("query is too large: it needs more than {limit} bytes of memory");
    ApiError::new(413, text + "; split it or raise [engine] memory")
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn query_that_has_overdrawn_can_grow_again() {
        const MIB: u64 = 1 << 20;
        let timer: Timer = Rc::new(|| Box::pin(std::future::pending()));
        let overdraft = Overdraft::new(6 * MIB);
        let pool = |()| Pool::for_requests("pool", 8 * MIB, 6 * MIB, overdraft.clone(), Rc::clone(&timer));
        let [mut first, mut second] = [(); 2].map(pool).map(|pool| pool.empty());
        assert!(block_on(grow_query(&mut first, 8 * MIB)).is_ok());
        let mut waiting = Box::pin(grow_query(&mut second, 8 * MIB));
        assert!(block_on(poll_once(&mut waiting)).is_none());
        assert!(block_on(grow_query(&mut first, 12 * MIB)).is_ok());
        drop(first);
        assert!(block_on(waiting).is_ok());
    }
}
