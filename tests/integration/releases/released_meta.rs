//! Tests that a released metadata command never changes its effect. If one did, old and new nodes would
//! derive different metadata from one log. `tests/released/meta/make` describes the logs.

use futures_lite::future::block_on;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_meta::codec::decode_meta;
use tidemark_meta::store::offline;

use crate::support::repository::{read_tree, unpack_released};

#[track_caller]
fn check(release: &str, log: &str, states_min: usize) {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    unpack_released(&format!("meta/{release}"), dir.path());
    let log = dir.path().join(log);
    let states = read_tree(&log.join("states"));
    assert!(states.len() >= states_min, "found only {} states", states.len());
    for bytes in states.values() {
        let recorded = decode_meta(bytes).expect("failed to decode the recorded metadata");
        let replayed = block_on(offline::read_up_to(BlockingDisk::new(&log), "journal", recorded.index));
        assert!(replayed.error.is_none(), "{:?}", replayed.error);
        assert_eq!(*replayed.meta, recorded, "a command up to index {} has changed", recorded.index);
    }
}

#[test]
fn released_log_replays_to_the_recorded_states() {
    check("b23b4cde", ".", 50);
    check("992af534", "level-4", 50);
    check("992af534", "level-5", 30);
}
