//! Decides whether a scan that its coordinator does not read may keep memory that other queries lack.
//!
//! A replica cannot tell a slow client from one that has stopped: megabytes of buffers lie between them, and
//! the coordinator may be reading other scans first. So it reports the shortage, and the coordinator
//! disconnects its stalled clients, which cancels their scans.

use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::encode;
use tidemark_memory::StarvationWatch;
use tidemark_meta::Feature;

use super::FanOut;
use super::messages::KEEPALIVE_INTERVAL;
use crate::cluster::RpcMethod;

/// While queries starve, a scan ends if its coordinator neither reads it nor confirms a report for this long.
/// With one [`REPORT_TIMEOUT`], this is shorter than the 30 seconds for which a query may wait.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

impl FanOut {
    /// Waits for the coordinator to take a message. Returns `None` if the scan must give up its memory.
    pub(super) async fn unless_stalled<T>(
        &self,
        coordinator: NodeId,
        sending: impl Future<Output = T>,
    ) -> Option<T> {
        let stalled = async {
            self.wait_until_stalled(coordinator).await;
            tracing::warn!(
                node = %self.peers.name(coordinator),
                "ended a scan that another node stopped reading; other queries need its memory"
            );
            None
        };
        or(async { Some(sending.await) }, stalled).await
    }

    async fn wait_until_stalled(&self, coordinator: NodeId) {
        let runtime = self.cores.runtime();
        let now = || Duration::from_nanos(runtime.monotonic_ns());
        let mut deadline = now() + STALL_TIMEOUT;
        // Most pauses are short, and need not lock the pool.
        runtime.sleep(KEEPALIVE_INTERVAL).await;
        let mut queries = StarvationWatch::new(self.cores.query_pool());
        loop {
            if queries.is_starved(now().as_millis() as u64) {
                if self.report_shortage(coordinator).await {
                    deadline = now() + STALL_TIMEOUT;
                } else if now() >= deadline {
                    return;
                }
            }
            queries.lend_headroom();
            runtime.sleep(KEEPALIVE_INTERVAL).await;
        }
    }

    /// Returns whether the coordinator has confirmed the report.
    async fn report_shortage(&self, coordinator: NodeId) -> bool {
        let is_supported = self.cores.view().current().supports(Feature::ShortageReports);
        let Some(nodes) = self.peers.nodes().filter(|_| is_supported) else { return false };
        let response = nodes.call(coordinator, RpcMethod::ReportShortage, Vec::new(), REPORT_TIMEOUT).await;
        response.is_ok_and(|body| body == encode(&true))
    }

    /// Handles [`RpcMethod::ReportShortage`] for all cores.
    pub(crate) fn serve_shortage_report(&self) -> Vec<u8> {
        self.cores.query_pool().record_replica_shortage();
        encode(&true)
    }
}
