//! Tests of the watermark tracker with status reports from three nodes.

use tidemark_meta::NodeInfo;

use super::*;

const SECOND: u64 = 1_000_000_000;

fn data(index: u64) -> Data {
    let node = |id| NodeInfo {
        id: NodeId(id),
        http_address: String::new(),
        tcp_address: String::new(),
        is_meta: true,
        is_data: true,
        cores: 1,
    };
    Data { index, nodes: (1..=3).map(node).collect(), ..Data::default() }
}

/// Builds a status at second `at`. `pending` lists each target node and the second of its oldest pending
/// write.
fn word(at: u64, owed: &[(u64, u64)]) -> Word {
    let owed = owed.iter().map(|(node, since)| (NodeId(*node), since * SECOND)).collect();
    let clock = at * SECOND;
    Word {
        run: 50 * SECOND,
        index: 5,
        clock,
        ceiling: clock + 30 * SECOND,
        settled: clock,
        others_settled: clock,
        owed,
        lacking: Vec::new(),
        gaps: GapClocks::default(),
        arrived: clock,
        is_busy: false,
    }
}

struct Case(Watch);

impl Case {
    /// Creates the tracker of node 1, which started at second 100 on all clocks and last wrote at second 90.
    fn new() -> Self {
        let begun = Begun { clock: 100 * SECOND, former: 90 * SECOND, ns: 100 * SECOND };
        let (this, members) = (NodeId(1), BTreeMap::new());
        Self(Watch {
            this,
            begun,
            members,
            mark: 0,
            has_its_hints: false,
            has_caught_up: false,
            is_cut_off: false,
            is_behind: false,
        })
    }

    fn hear(&mut self, at: u64, words: &[(u64, &[(u64, u64)])]) {
        words.iter().for_each(|(from, owed)| self.0.heard(NodeId(*from), word(at, owed), at * SECOND));
    }

    /// Returns the watermark in seconds and the nodes that are behind.
    fn at(&mut self, at: u64, gone: &[u64]) -> (u64, Vec<u64>) {
        let lag = self.0.lag(&data(5), at * SECOND, |node| !gone.contains(&node.0));
        (lag.mark / SECOND, lag.behind.into_iter().map(|node| node.0).collect())
    }

    fn ended(&mut self, at: u64, gone: &[u64]) -> Vec<(u64, u64)> {
        let ended = self.0.ended(at * SECOND, |node| !gone.contains(&node.0));
        ended.into_iter().map(|(node, since)| (node.0, since / SECOND)).collect()
    }
}

#[test]
fn a_node_that_starts_is_behind_until_all_have_said_that_it_lacks_nothing() {
    let mut case = Case::new();
    case.hear(101, &[(1, &[]), (2, &[(1, 99)])]);
    assert_eq!(case.at(101, &[]), (0, vec![1]), "node 3 has not reported");
    case.hear(102, &[(1, &[]), (2, &[(1, 99)]), (3, &[])]);
    assert_eq!(case.at(102, &[]), (99, vec![1]), "node 2 has hints for this node");
    case.hear(103, &[(1, &[]), (2, &[(1, 103)]), (3, &[])]);
    assert_eq!(case.at(103, &[]), (103, vec![]), "a write that was just sent is not lag");
    let mut without_third = Case::new();
    without_third.hear(101, &[(1, &[]), (2, &[])]);
    assert_eq!(without_third.at(101, &[3]).1, [1], "node 3 may still respond");
    assert_eq!(without_third.at(104, &[3]), (0, vec![]), "node 3 is down and may hold hints");
}

#[test]
fn a_node_that_has_its_hints_lacks_less_than_one_that_waits_for_them() {
    let mut case = Case::new();
    case.hear(101, &[(1, &[]), (2, &[])]);
    for (owed, others_settled, lack) in [(&[(1, 99)][..], 99, 2), (&[], 99, 1), (&[], 101, 0)] {
        let word = Word { others_settled: others_settled * SECOND, ..word(101, owed) };
        case.0.heard(NodeId(3), word, 101 * SECOND);
        assert_eq!(case.0.lag(&data(5), 101 * SECOND, |_| true).lack_of(NodeId(1)), lack);
    }
}

#[test]
fn whoever_lacks_something_for_longer_than_a_moment_is_behind() {
    let mut case = Case::new();
    case.hear(110, &[(1, &[]), (2, &[(3, 109)]), (3, &[])]);
    assert_eq!(case.at(110, &[]), (109, vec![]), "this node may have to supply the write");
    case.hear(112, &[(1, &[]), (2, &[(3, 109), (1, 108)]), (3, &[])]);
    assert_eq!(case.at(112, &[]), (109, vec![3, 1]), "the watermark never decreases");
    // A node that cannot reach node 2 learns from node 3 that it is lagging.
    let mut cut_off = Case::new();
    cut_off.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
    cut_off.0.heard(NodeId(3), Word { lacking: vec![NodeId(1)], ..word(112, &[]) }, 112 * SECOND);
    assert_eq!(cut_off.at(112, &[2]).1, [1]);
}

#[test]
fn a_node_that_is_silent_holds_the_mark_until_it_is_there_again_or_removed() {
    let mut case = Case::new();
    case.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
    case.hear(130, &[(1, &[]), (2, &[])]);
    assert_eq!(case.at(130, &[3]), (110, vec![]));
    let mut without_third = data(5);
    without_third.nodes.pop();
    assert_eq!(case.0.lag(&without_third, 130 * SECOND, |_| true).mark, 130 * SECOND);
}

#[test]
fn versions_are_kept_while_a_node_fetches_what_nobody_keeps_for_it_any_more() {
    let mut case = Case::new();
    case.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
    case.at(110, &[]);
    let (since, versions_from) = (vec![(NodeId(3), 112 * SECOND)], Some(112 * SECOND));
    let gaps = GapClocks { since, versions_from };
    case.hear(120, &[(1, &[]), (3, &[])]);
    case.0.heard(NodeId(2), Word { gaps, ..word(120, &[]) }, 120 * SECOND);
    let lag = case.0.lag(&data(5), 120 * SECOND, |_| true);
    assert_eq!((lag.mark, lag.arrived, lag.behind), (112 * SECOND, 120 * SECOND, vec![NodeId(3)]));
}

#[test]
fn no_mark_passes_the_clock_that_a_node_would_start_with() {
    let mut case = Case::new();
    case.hear(110, &[(1, &[]), (2, &[])]);
    case.0.heard(NodeId(3), Word { ceiling: 105 * SECOND, ..word(110, &[]) }, 110 * SECOND);
    assert_eq!(case.at(110, &[]), (105, vec![]));
}

#[test]
fn a_node_is_cut_off_when_most_others_may_run_and_are_not_heard() {
    let mut case = Case::new();
    case.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
    case.hear(115, &[(1, &[]), (2, &[])]);
    let at =
        |second, ended: &[u64]| case.0.misses_most(&data(5), second * SECOND, |node| ended.contains(&node.0));
    assert!(!at(116, &[]), "nodes 1 and 2 form a majority");
    assert!(at(119, &[]));
    assert!(!at(119, &[2, 3]), "no other node accepts writes");
}

#[test]
fn a_catalogue_that_lags_may_lack_a_delete() {
    let mut case = Case::new();
    case.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
    let lag = case.0.lag(&data(4), 110 * SECOND, |_| true);
    assert_eq!((lag.mark, lag.behind), (0, vec![NodeId(1)]));
    assert_eq!(case.at(110, &[]), (110, vec![]));
}

#[test]
fn what_a_node_was_giving_when_it_ended_is_handed_on_once() {
    let mut case = Case::new();
    case.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
    case.at(110, &[]);
    assert_eq!(case.ended(112, &[3]), [], "node 3 may recover shortly");
    assert_eq!(case.ended(113, &[3]), [(3, 110)]);
    case.0.handed_on(NodeId(3), 2, 113 * SECOND, 113 * SECOND, false);
    assert_eq!(case.ended(120, &[3]), []);
    assert_eq!(case.ended(128, &[3]), [(3, 113)], "the previous pass found writes");
    case.0.handed_on(NodeId(3), 0, 128 * SECOND, 128 * SECOND, false);
    assert_eq!(case.ended(200, &[3]), []);
    // Node 2 restarts before it is detected as down.
    case.0.heard(NodeId(2), Word { run: 201 * SECOND, ..word(202, &[]) }, 202 * SECOND);
    assert_eq!(case.ended(202, &[3]), [(2, 110)]);
    assert_eq!(
        case.0.lag(&data(5), 202 * SECOND, |_| true).settled,
        110 * SECOND,
        "peers must still retain versions"
    );
    case.0.handed_on(NodeId(2), 1, 202 * SECOND, 202 * SECOND, true);
    assert_eq!(case.ended(203, &[3]), []);
    assert_eq!(case.0.lag(&data(5), 203 * SECOND, |_| true).settled, 202 * SECOND);
}

#[test]
fn a_node_that_comes_back_hands_on_what_it_and_others_that_ended_meanwhile_were_giving() {
    let mut case = Case::new();
    case.0.heard(NodeId(1), Word { run: 100 * SECOND, ..word(101, &[]) }, 101 * SECOND);
    case.0.heard(NodeId(2), Word { run: 95 * SECOND, ..word(101, &[]) }, 101 * SECOND);
    case.hear(101, &[(3, &[])]);
    assert_eq!(case.ended(101, &[]), [(1, 75), (2, 75)], "node 3 never restarted");
    case.0.handed_on(NodeId(1), 5, 101 * SECOND, 101 * SECOND, true);
    assert_eq!(case.ended(101, &[]), [(2, 75)]);
}

#[test]
fn writes_of_a_run_that_was_never_heard_are_handed_on_too() {
    let mut case = Case::new();
    case.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
    case.0.handed_on(NodeId(3), 0, 113 * SECOND, 113 * SECOND, false);
    assert_eq!(case.ended(200, &[3]), []);
    case.0.wake(NodeId(3), 200 * SECOND);
    assert_eq!(case.ended(203, &[3]), [(3, 113)]);
}
