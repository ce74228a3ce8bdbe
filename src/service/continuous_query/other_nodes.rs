//! Late points that other nodes received.
//!
//! The node that receives a write records its late points. Every round, the leader sends each other node the
//! new watches and collects what the old ones recorded, before it runs any query. A node that misses rounds
//! keeps outdated watches, so the windows that were computed meanwhile are computed again when it responds,
//! unless their source data has begun to expire.
//!
//! A node of a release without this request rejects it. Its late points are not recomputed.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::model::coded::{bytes_of, whole};
use tidemark_engine::model::{NodeId, TimeRange};
use tidemark_engine::together::together;

use super::CATCH_UP_WINDOWS_MAX;
use crate::cluster::{Call, NodeState, Nodes};
use crate::cores::{LateMark, LateWatch};
use crate::runtime::{Priority, Runtime};
use crate::statement::running::Question;

/// How long a round waits for a node. A later response is used by a later round.
const ROUND_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long a request stays open. The node has handed its marks over, so they are lost with the response.
const CALL_MAX: Duration = Duration::from_secs(60);

/// The time ranges that one round of requests found.
#[derive(Default)]
pub struct Marks {
    /// Ranges that received late points.
    pub late: Vec<LateMark>,
    /// Ranges that a node did not watch, so that they may have received late points.
    pub unwatched: Vec<LateMark>,
}

/// The leader's state for every other node.
#[derive(Default)]
pub struct OtherNodes {
    by_node: BTreeMap<NodeId, Exchange>,
    /// The watches of the previous round.
    previous: Vec<LateWatch>,
}

#[derive(Default)]
struct Exchange {
    /// The request in flight. It disconnects if the request fails.
    response: Option<flume::Receiver<Vec<LateMark>>>,
    /// The watches from before the first round that the node missed.
    outdated: Option<Vec<LateWatch>>,
}

impl OtherNodes {
    /// Sends `watches` to `members`, and returns the time ranges to compute again.
    pub async fn exchange(
        &mut self,
        nodes: &dyn Nodes,
        runtime: &Runtime,
        members: &[NodeId],
        watches: &[LateWatch],
    ) -> Marks {
        self.by_node.retain(|node, _| members.contains(node));
        for node in members.iter().filter(|node| **node != nodes.this()) {
            self.by_node.entry(*node).or_default();
        }
        let previous = &std::mem::replace(&mut self.previous, watches.to_vec());
        let exchanges = self.by_node.iter_mut().map(|(node, exchange)| async move {
            let mut marks = Marks { late: exchange.earlier_marks(), unwatched: Vec::new() };
            match exchange.call(nodes, runtime, *node, watches).await {
                Some(received) => {
                    marks.late.extend(received);
                    marks.unwatched = unwatched(&exchange.outdated.take().unwrap_or_default(), watches);
                }
                None => _ = exchange.outdated.get_or_insert_with(|| previous.clone()),
            }
            marks
        });
        let mut all = Marks::default();
        for marks in together(exchanges.collect()).await {
            all.late.extend(marks.late);
            all.unwatched.extend(marks.unwatched);
        }
        all
    }
}

impl Exchange {
    /// Returns the response to an earlier round's request, if it has arrived since.
    fn earlier_marks(&mut self) -> Vec<LateMark> {
        let ended = self.response.take_if(|response| !response.is_empty() || response.is_disconnected());
        ended.and_then(|response| response.try_recv().ok()).unwrap_or_default()
    }

    /// Returns the node's marks if it confirms the new watches in time.
    async fn call(
        &mut self,
        nodes: &dyn Nodes,
        runtime: &Runtime,
        node: NodeId,
        watches: &[LateWatch],
    ) -> Option<Vec<LateMark>> {
        if self.response.is_some() || nodes.state(node) == NodeState::Silent {
            return None;
        }
        let call =
            nodes.call(node, Call::Core, bytes_of(&Question::ExchangeLate(watches.to_vec())), CALL_MAX);
        let (sender, response) = flume::bounded(1);
        runtime.spawn(Priority::Control, async move {
            if let Some(marks) = call.await.ok().and_then(|bytes| whole(&bytes).ok()) {
                let _ = sender.try_send(marks);
            }
        });
        let response = self.response.insert(response);
        let received = runtime.timeout(ROUND_WAIT_MAX, response.recv_async()).await?;
        self.response = None;
        received.ok()
    }
}

/// Returns the time ranges that `current` watches and `outdated` did not.
fn unwatched(outdated: &[LateWatch], current: &[LateWatch]) -> Vec<LateMark> {
    let marks = current.iter().filter_map(|watch| {
        let old = outdated.iter().find(|old| old.number == watch.number)?;
        let oldest = watch.before.saturating_sub(watch.grain.saturating_mul(CATCH_UP_WINDOWS_MAX));
        let start = old.before.max(oldest);
        (start < watch.before)
            .then(|| LateMark { number: watch.number, ranges: vec![TimeRange::new(start, watch.before)] })
    });
    marks.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_that_a_node_did_not_watch_are_due_again() {
        let watch = |number, before| LateWatch {
            number,
            database: "db".into(),
            retention_policy: "rp".into(),
            measurement: None,
            before,
            grain: 10,
        };
        let outdated = [watch(1, 100), watch(2, 100), watch(3, 0)];
        let current = [watch(1, 130), watch(2, 100), watch(3, 1_000_000), watch(4, 50)];
        let mark = |number, start, end| LateMark { number, ranges: vec![TimeRange::new(start, end)] };
        let capped = 1_000_000 - 10 * CATCH_UP_WINDOWS_MAX;
        assert_eq!(unwatched(&outdated, &current), [mark(1, 100, 130), mark(3, capped, 1_000_000)]);
    }
}
