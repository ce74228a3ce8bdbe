//! Tests of what `SHOW LOSS` says after a dead node is removed.

use tidemark::write::Consistency::All;
use tidemark_engine::data::NodeId;
use tidemark_meta::Command;

use crate::field_types::cells;
use crate::outages::{node, start_stable_cluster};
use crate::repair::simulate_cluster;

#[test]
fn removal_lists_the_nodes_own_shards_and_one_row_for_its_hints() {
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
        assert!(own > 0 && all > own + 1);
        assert_eq!(listed.matches("all points are lost").count(), own, "{listed}");
        assert_eq!(listed.matches("only writes at any").count(), 1, "{listed}");
        let both_weeks = "i 1969-12-29T00:00:00Z 1970-01-12T00:00:00Z 3i dropped hints";
        assert!(listed.contains(both_weeks) && !listed.contains("Null"), "{listed}");
        assert!(listed.contains("all shards of this time range"), "{listed}");
    });
}
