//! The memory of one core's requests.
//!
//! A request holds one reservation, which grows with everything that the request expands into. The pools are
//! separate: queries cannot take memory from writes, and anonymous clients cannot take it from either.

use std::rc::Rc;
use std::time::Duration;

use tidemark_net::pool::{Pool, STALLED_INTERVALS_MAX, Timer};
use tidemark_runtime::Runtime;

/// One core's pools for requests. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RequestPools {
    /// The size of the largest body, and the most that a decoder may use while it does not yield.
    pub allowance: u64,
    /// The bodies of writes and transfers.
    pub writes: Pool,
    /// The text, parameters, syntax trees and regexes of queries.
    pub queries: Pool,
    /// Long URLs and forms, until their sender is authenticated.
    pub anonymous: Pool,
}

impl RequestPools {
    /// A request fails if its pool serves no waiter for `timeout`.
    pub(crate) fn new(allowance: u64, runtime: Runtime, timeout: Duration) -> Self {
        let timer: Timer = Rc::new(move || {
            let runtime = runtime.clone();
            Box::pin(async move { runtime.sleep(timeout / STALLED_INTERVALS_MAX).await })
        });
        let eighth = allowance / 8;
        Self {
            allowance,
            // The writer's buffers get the other quarter.
            writes: Pool::for_requests(6 * eighth, allowance, Rc::clone(&timer)),
            queries: Pool::for_requests(4 * eighth, 3 * eighth, Rc::clone(&timer)),
            anonymous: Pool::for_requests(2 * eighth, 2 * eighth, timer),
        }
    }

    pub(crate) fn all(&self) -> [&Pool; 3] {
        [&self.writes, &self.queries, &self.anonymous]
    }
}
