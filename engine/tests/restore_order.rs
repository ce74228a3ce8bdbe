//! Restores the same files into two replicas that receive other changes in between.

use proptest::prelude::*;
use tidemark_engine::data::{ShardRef, Version};
use tidemark_engine::store::{ImportPosition, RestoreRequest};

use crate::overwrites::{Event, event, version};
use crate::repair::{Replica, advance, model_of, write};
use crate::restore::{COLD_SECONDS, backup_of, upload};
use crate::support::{run, shards};

const DELETE_ALL: Event = Event::Delete { tag: None, start: 0, end: 100 };

/// A restore of one shard, on its way from owner to owner.
struct Restore<'a> {
    backup: &'a Replica,
    shard: ShardRef,
    import_id: u64,
    /// Set if the restored values replace existing ones.
    version: Option<Version>,
    position: Option<ImportPosition>,
}

impl<'a> Restore<'a> {
    fn new(backup: &'a Replica, import_id: u64) -> Self {
        Self { backup, shard: shards()[0], import_id, version: None, position: None }
    }

    /// Returns whether the replica accepted the files.
    fn send_to(&mut self, replica: &Replica) -> bool {
        let request = RestoreRequest {
            uploads: upload(replica, self.backup, self.shard),
            import_id: self.import_id,
            position: self.position.take(),
            replace: self.version.is_some(),
            ..RestoreRequest::default()
        };
        // Only the first owner's version may be used.
        let version = self.version.filter(|_| request.position.is_none()).unwrap_or(version(1_000));
        let restored = run(&replica.store, replica.store.restore(self.shard, &request, version, 64));
        self.position = restored.expect("restore failed").position;
        self.position.is_some()
    }
}

fn have_same_imports([first, second]: &[Replica; 2]) -> bool {
    first.state(shards()[0]).imports.has_same_ids(&second.state(shards()[0]).imports)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn replicas_agree_whenever_the_restore_reaches_them(
        backed_up in prop::collection::vec(event(), 1..6),
        events in prop::collection::vec(event(), 1..10)
            .prop_map(|events| Vec::from_iter(events.into_iter().enumerate()))
            .prop_shuffle(),
        [first, delay, compacted, newer_than] in any::<[prop::sample::Index; 4]>(),
        replace in any::<bool>(),
    ) {
        let (backup, mut replicas) = (backup_of(&backed_up), [Replica::new(1), Replica::new(2)]);
        let first = first.index(events.len());
        let arrivals = [first, first + delay.index(events.len() - first)];
        let newer_than = version(newer_than.index(events.len())).timestamp;
        let restore_version = replace.then_some(Version::new(newer_than, u64::MAX));
        let restore = |shard| Restore { shard, version: restore_version, ..Restore::new(&backup, 7) };
        let mut restores = Vec::from_iter(shards().into_iter().map(restore));
        for (replica, arrival) in replicas.iter().zip(arrivals) {
            for (at, (number, event)) in events.iter().enumerate() {
                replica.deliver(*number, event);
                if at == arrival {
                    prop_assert!(restores.iter_mut().all(|restore| restore.send_to(replica)));
                }
                if at == compacted.index(events.len()) {
                    (1..=2).for_each(|round| replica.compact(round * COLD_SECONDS));
                }
            }
        }
        let expected = replicas[0].contents();
        prop_assert!(have_same_imports(&replicas));
        prop_assert_eq!(&replicas[1].contents(), &expected);
        for at in 0..2 {
            replicas[at].crash();
            advance(&replicas, at, version(events.len() + 1).timestamp);
            (3..=5).for_each(|round| replicas[at].compact(round * COLD_SECONDS));
            prop_assert_eq!(&replicas[at].contents(), &expected);
        }
    }
}

#[test]
fn replica_that_lacks_an_earlier_delete_refuses_the_files() {
    let (backup, [first, second]) = (backup_of(&[write(1, 1)]), [Replica::new(1), Replica::new(2)]);
    first.deliver(0, &DELETE_ALL);
    let mut restore = Restore::new(&backup, 7);
    assert!(restore.send_to(&first) && !restore.send_to(&second));
    assert!(second.contents().is_empty() && second.state(shards()[0]).imports.is_empty());
}

#[test]
fn restores_that_overtake_each_other_make_the_import_ids_differ() {
    let (backups, replicas) = ([1, 2].map(|seed| backup_of(&[write(1, seed)])), [1, 2].map(Replica::new));
    let mut restores = [Restore::new(&backups[0], 10), Restore::new(&backups[1], 20)];
    assert!(restores.iter_mut().all(|restore| restore.send_to(&replicas[0])));
    assert!(restores.iter_mut().rev().all(|restore| restore.send_to(&replicas[1])));
    assert!(!have_same_imports(&replicas));
    replicas[0].repair(&replicas[1], true).expect("rebuild failed");
    assert!(have_same_imports(&replicas));
    assert_eq!(replicas[0].contents(), replicas[1].contents());
}

#[test]
fn replaced_value_stays_when_an_older_write_arrives_after_a_compaction() {
    let (backup, replica) = (backup_of(&[write(1, 9)]), Replica::new(1));
    replica.deliver(1, &write(1, 2));
    assert!(Restore { version: Some(version(2)), ..Restore::new(&backup, 7) }.send_to(&replica));
    (1..=3).for_each(|round| replica.compact(round * COLD_SECONDS));
    replica.deliver(0, &write(1, 1));
    assert_eq!(replica.contents(), model_of(&[write(1, 9)]));
}

#[test]
fn derived_import_ids_match_only_for_the_same_file_and_position() {
    let ids_match = |seeds: [u8; 2], is_delete_between| {
        let (replicas, shard) = ([1, 2].map(Replica::new), shards()[0]);
        for (replica, seed) in replicas.iter().zip(seeds) {
            let uploads = upload(replica, &backup_of(&[write(1, seed)]), shard);
            run(&replica.store, replica.store.import_without_id(shard, uploads[0], &[])).expect("failed");
            replicas.iter().filter(|_| is_delete_between).for_each(|it| it.deliver(0, &DELETE_ALL));
        }
        have_same_imports(&replicas)
    };
    assert!(ids_match([1, 1], false));
    assert!(!ids_match([1, 2], false));
    assert!(!ids_match([1, 1], true));
}
