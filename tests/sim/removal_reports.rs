//! Tests of what `SHOW LOSS` says after a dead node is removed.

use tidemark::write::Consistency::All;
use tidemark_engine::model::NodeId;
use tidemark_meta::Command;

use crate::field_types::cells;
use crate::outages::{node, start_stable_cluster};
use crate::repair::simulate_cluster;

#[test]
fn rows_for_shards_of_other_nodes_say_that_only_writes_at_any_are_affected() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 1).await;
        let (first, id) = (node(&world, 0), NodeId(3));
        let next_week = format!("m v=1i {}", 7 * 86_400_000_000_000_i64);
        first.write_with_consistency(All, 0, &next_week).await.expect("write failed");
        world.kill(2, true);
        let (before, version) = (first.cores().view().current(), first.cores().next_version());
        let (accepted_index, successors) = (before.index, vec![NodeId(1)]);
        let removal = Command::AbandonNode { id, accepted_index, successors, version, now: 0 };
        first.cores().propose(removal).await.expect("failed to remove the node");

        let listed = cells(&first, "SHOW LOSS").await;
        let (own, all) = (before.shards_on(id).count(), before.live_shards().count());
        assert!(own > 0 && all > own);
        assert_eq!(listed.matches("all points are lost").count(), own, "{listed}");
        assert_eq!(listed.matches("only writes at any").count(), all - own, "{listed}");
    });
}
