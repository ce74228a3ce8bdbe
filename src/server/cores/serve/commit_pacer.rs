//! Enables the pause between group commits in large clusters. See decision 024.

use std::pin::Pin;
use std::time::Duration;

use tidemark_engine::store::CommitPacer;
use tidemark_meta::View;
use tidemark_runtime::Runtime;

/// From twice the usual replication factor on, a write costs twice the syncs that its replicas need. A
/// smaller cluster keeps its latency.
const DATA_NODES_MIN: usize = 6;

pub(in crate::cores) struct ClusterPacer {
    pub runtime: Runtime,
    pub view: View,
}

impl CommitPacer for ClusterPacer {
    fn is_enabled(&self) -> bool {
        self.view.current().nodes.iter().filter(|node| node.is_data).count() >= DATA_NODES_MIN
    }

    fn monotonic_ns(&self) -> u64 {
        self.runtime.monotonic_ns()
    }

    fn sleep(&self, time: Duration) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        Box::pin(self.runtime.sleep(time))
    }
}
