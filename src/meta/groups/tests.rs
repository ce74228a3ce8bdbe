//! Compares the list, its lookups and its differences with a sorted `Vec`.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{decode_exact, encode};
use tidemark_model::TimeRange;

use super::*;
use crate::apply::apply;
use crate::{ClusterMeta, Command, GroupIndex, RetentionPolicyInfo};

type Model = Vec<Arc<ShardGroupInfo>>;

fn group(id: u64, start: i64, end: i64) -> Arc<ShardGroupInfo> {
    let (id, (deleted_at, type_authority, shards, last_delete)) = (ShardGroupId(id), Default::default());
    Arc::new(ShardGroupInfo {
        id,
        start,
        end,
        deleted_at,
        type_authority,
        shards,
        last_delete,
        fingerprint: 0,
    })
}

fn create_database(meta: &mut ClusterMeta, name: &str) {
    assert!(
        apply(meta, &Command::CreateDatabase { name: name.into(), spec: None, autocreate: true }).is_ok()
    );
}

/// Makes the same change to both. `kind` is a percentile.
fn change(list: &mut ShardGroups, model: &mut Model, kind: u8, new: Arc<ShardGroupInfo>) {
    if kind < 70 || model.is_empty() {
        if !model.iter().any(|it| it.is_live() && it.range().overlaps(&new.range())) {
            list.insert(Arc::clone(&new));
            model.push(new);
            model.sort_by_key(|it| (it.start, it.end));
        }
    } else if kind < 98 {
        let at = new.start as usize % model.len();
        for group in [list.get_mut(model[at].id).expect("group not found"), Arc::make_mut(&mut model[at])] {
            match kind < 85 {
                true => group.deleted_at = Some(1),
                false => group.type_authority = NodeId(u64::from(kind % 2)),
            }
        }
    } else {
        list.retain(|it| it.is_live());
        model.retain(|it| it.is_live());
    }
}

fn check_list(policy: &RetentionPolicyInfo, model: &Model, time: TimeRange) {
    let live = || model.iter().filter(|it| it.is_live());
    assert!(policy.shard_groups.iter().eq(model));
    assert_eq!(policy.group_at(time.start), live().find(|it| it.range().contains(time.start)));
    assert!(policy.groups_in(time).eq(live().filter(|it| it.range().overlaps(&time))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn lookups_and_differences_match_a_sorted_vec(
        steps in prop::collection::vec((0..100_u8, 0..2_usize, 0..200_i64, 1..4_i64, 1..20_usize), 0..300)
    ) {
        let (mut meta, mut models) = (ClusterMeta::default(), [Model::new(), Model::new()]);
        let (mut history, mut index) = (vec![(meta.clone(), BTreeMap::new())], GroupIndex::default());
        ["a", "b"].into_iter().for_each(|name| create_database(&mut meta, name));
        for (id, (kind, at, start, length, age)) in (0..).zip(steps) {
            let policy = Arc::make_mut(&mut Arc::make_mut(&mut meta.databases[at]).retention_policies[0]);
            change(&mut policy.shard_groups, &mut models[at], kind, group(id, start, start + length));
            check_list(policy, &models[at], TimeRange::new(199 - start, 199 - start + age as i64));
            if start == 0 {
                let name = meta.databases.remove(0).name.clone();
                create_database(&mut meta, &name);
                models = [models[1].clone(), Model::new()];
            }
            let live = models.iter().flatten().filter(|it| it.is_live());
            let live = BTreeMap::from_iter(live.map(|it| (it.id, Arc::clone(it))));
            let probe = ShardGroupId(start as u64 % (id + 2));
            assert_eq!(meta.live_group(probe), live.get(&probe));
            assert_eq!(index.live_group(&Arc::new(meta.clone()), probe), live.get(&probe));

            let (older, was_live) = &history[history.len().saturating_sub(age)];
            let all = (0..=id).map(ShardGroupId).map(|id| (id, was_live.get(&id), live.get(&id)));
            let changes = meta.groups_changed_since(older).into_iter().map(|it| (it.id, it.old, it.new));
            assert_eq!(Vec::from_iter(changes), Vec::from_iter(all.filter(|(_, old, new)| old != new)));
            history.push((meta.clone(), live));
        }
        let list = &meta.databases[0].retention_policies[0].shard_groups;
        assert_eq!(encode(list), encode(&models[0]));
        assert_eq!(decode_exact::<ShardGroups>(&encode(list)).as_ref(), Ok(list));
    }
}

#[test]
fn comparison_visits_only_the_changed_leaves() {
    let old = ShardGroups::from_iter((0..1_000).map(|at| group(at as u64, at, at + 1)));
    let mut new = old.clone();
    new.insert(group(1_000, -1, 0));
    new.get_mut(ShardGroupId(500)).expect("group not found").deleted_at = Some(1);
    assert!(SharedMap::unshared([Some(&old.by_time), Some(&new.by_time)]).count() < 10);
}
