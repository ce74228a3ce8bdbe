//! Tests that a released metadata command never changes its effect. If one did, old and new nodes would
//! derive different metadata from one log. `tests/released/meta/make` describes the log.

use futures_lite::future::block_on;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_meta::codec::decode_meta;
use tidemark_meta::store::offline;

use crate::support::repository::{read_tree, unpack_released};

#[test]
fn released_log_replays_to_the_recorded_states() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    unpack_released("meta/b23b4cde", dir.path());
    let states = read_tree(&dir.path().join("states"));
    assert!(states.len() >= 50, "found only {} states", states.len());
    for bytes in states.values() {
        let recorded = decode_meta(bytes).expect("failed to decode the recorded metadata");
        let replayed =
            block_on(offline::read_up_to(BlockingDisk::new(dir.path()), "journal", recorded.index));
        assert!(replayed.error.is_none(), "{:?}", replayed.error);
        assert_eq!(*replayed.meta, recorded, "a command up to index {} has changed", recorded.index);
    }
}
