//! Tests of the lease state machines, in a cluster of one meta node (1) and two data nodes (2 and 3).

use super::*;
use crate::NodeInfo;

const SECOND: u64 = 1_000_000_000;

fn meta_at(index: u64) -> ClusterMeta {
    let node = |id| NodeInfo {
        id: NodeId(id),
        http_address: String::new(),
        tcp_address: String::new(),
        is_meta: id == 1,
        is_data: id != 1,
        cores: 1,
    };
    ClusterMeta { index, nodes: (1..=3).map(node).collect(), ..ClusterMeta::default() }
}

#[test]
fn lease_needs_a_confirmed_leader_or_every_data_node() {
    // Each grant is (node, index, is_leader). The holder has applied index 10.
    let check = |grants: &[(u64, u64, bool)], is_renewed: bool| {
        let response = |&(node, index, is_leader): &(u64, u64, bool)| {
            (NodeId(node), LeaseResponse { index, is_granted: true, is_leader })
        };
        let renewal = Renewal { asked_ns: SECOND, responses: grants.iter().map(response).collect() };
        assert_eq!(renewal.expiry_ns(&meta_at(10)), is_renewed.then_some(6 * SECOND), "{grants:?}");
    };
    check(&[(1, 10, true)], true);
    check(&[(1, 11, true)], false);
    check(&[(1, 10, false), (2, 10, false)], false);
    check(&[(2, 10, false), (3, 9, false)], true);
    check(&[(2, 10, false), (3, 11, false)], false);
}

#[test]
fn stuck_and_unknown_nodes_are_refused() {
    let mut grants = Grants::new(0);
    assert!(!grants.grant(NodeId(4), 10, &meta_at(10), 0));
    assert!(grants.grant(NodeId(2), 9, &meta_at(10), 0));
    assert!(!grants.grant(NodeId(2), 9, &meta_at(11), 0));
    assert!(grants.grant(NodeId(2), 10, &meta_at(12), 0));
}

#[test]
fn drop_waits_for_every_lease_that_may_exist() {
    // The drop is applied by nodes 1 and 2 at second 100. Returns the first second at which it is complete.
    let completes_at = |elected: u64, leader_granted: u64, data_node_granted: u64| {
        let (meta, now_ns) = (meta_at(10), 100 * SECOND);
        let mut wait = DropWait::new(&meta, &[1, 2, 3].map(NodeId), now_ns);
        for (node, granted) in [(1, leader_granted), (2, data_node_granted)] {
            assert!(!wait.is_complete(u64::MAX), "no data node has applied the drop");
            let mut grants = Grants::new(0);
            grants.observe_leadership(1, elected * SECOND);
            grants.grant(NodeId(3), 10, &meta, granted * SECOND);
            wait.record_applied(NodeId(node), now_ns);
            wait.record_report(NodeId(node), &grants.report(node == 1, now_ns), now_ns);
        }
        (100..200).find(|second| wait.is_complete(second * SECOND))
    };
    assert_eq!(completes_at(1, 50, 50), Some(100));
    assert_eq!(completes_at(1, 98, 50), Some(104));
    assert_eq!(completes_at(1, 50, 97), Some(103));
    assert_eq!(completes_at(99, 50, 50), Some(105));
}

#[test]
fn wait_covers_the_lease_of_a_removed_node_but_not_those_of_members_that_applied() {
    let (mut meta, mut grants, now_ns) = (meta_at(10), Grants::new(0), 100 * SECOND);
    grants.grant(NodeId(3), 10, &meta, 97 * SECOND);
    grants.grant(NodeId(2), 10, &meta, now_ns);
    meta.nodes.pop();
    let mut wait = DropWait::new(&meta, &[1, 2].map(NodeId), now_ns);
    wait.include_removed_nodes(&meta);
    for node in [1, 2] {
        wait.record_applied(NodeId(node), now_ns);
        wait.record_report(NodeId(node), &grants.report(node == 1, now_ns), now_ns);
    }
    assert_eq!((100..200).find(|second| wait.is_complete(second * SECOND)), Some(103));
}
