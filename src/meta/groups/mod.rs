//! The shard groups of one retention policy.
//!
//! Cloning takes constant time. Lookups, changes and the comparison with an earlier version take logarithmic
//! time. A group's id and time range never change, and live groups do not overlap.

pub(crate) mod shared_map;

use std::fmt;
use std::sync::Arc;

use tidemark_engine::data::ShardGroupId;
use tidemark_engine::data::binary::{BinaryCodec, Malformed};

use self::shared_map::{SharedMap, is_same};
use crate::shards::ShardGroupInfo;

/// A group's start, end and id.
type SortKey = (i64, i64, u64);

/// Live and deleted shard groups, sorted by start time, end time and id.
#[derive(Clone, Default)]
pub struct ShardGroups {
    by_time: SharedMap<SortKey, Arc<ShardGroupInfo>>,
    keys: SharedMap<ShardGroupId, SortKey>,
}

impl ShardGroups {
    pub fn iter(&self) -> impl Iterator<Item = &Arc<ShardGroupInfo>> {
        self.by_time.ascending_after(None)
    }

    pub fn get(&self, id: ShardGroupId) -> Option<&Arc<ShardGroupInfo>> {
        self.by_time.get(*self.keys.get(id)?)
    }

    /// Returns a group for changing anything but its id and time range.
    pub fn get_mut(&mut self, id: ShardGroupId) -> Option<&mut ShardGroupInfo> {
        self.by_time.get_mut(*self.keys.get(id)?).map(Arc::make_mut)
    }

    /// Adds a group, or replaces the one with the same id and time range.
    pub fn insert(&mut self, group: Arc<ShardGroupInfo>) {
        let key = (group.start, group.end, group.id.0);
        self.keys.insert(group.id, key);
        self.by_time.insert(key, group);
    }

    /// Rebuilds the list from the groups that match.
    pub fn retain(&mut self, mut predicate: impl FnMut(&Arc<ShardGroupInfo>) -> bool) {
        *self = self.iter().filter(|group| predicate(group)).cloned().collect();
    }

    /// Returns the last live group that starts at or before `timestamp`.
    pub(crate) fn last_live_until(&self, timestamp: i64) -> Option<&Arc<ShardGroupInfo>> {
        self.live_until(timestamp).next()
    }

    /// Returns the live groups that start at or before `timestamp`, the last one first.
    pub fn live_until(&self, timestamp: i64) -> impl Iterator<Item = &Arc<ShardGroupInfo>> {
        self.by_time.descending_from((timestamp, i64::MAX, u64::MAX)).filter(|group| group.is_live())
    }

    /// Returns the live groups that start after `timestamp`.
    pub(crate) fn live_after(&self, timestamp: i64) -> impl Iterator<Item = &Arc<ShardGroupInfo>> {
        self.by_time.ascending_after(Some((timestamp, i64::MAX, u64::MAX))).filter(|group| group.is_live())
    }

    /// Returns both versions of each group that two lists do not share.
    pub(crate) fn unshared(
        lists: [Option<&Self>; 2],
    ) -> impl Iterator<Item = [Option<&Arc<ShardGroupInfo>>; 2]> {
        SharedMap::unshared(lists.map(|list| Some(&list?.by_time))).filter(|pair| !is_same(*pair))
    }
}

impl FromIterator<Arc<ShardGroupInfo>> for ShardGroups {
    fn from_iter<I: IntoIterator<Item = Arc<ShardGroupInfo>>>(groups: I) -> Self {
        let mut list = Self::default();
        groups.into_iter().for_each(|group| list.insert(group));
        list
    }
}

impl PartialEq for ShardGroups {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for ShardGroups {}

impl fmt::Debug for ShardGroups {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.iter()).finish()
    }
}

/// The encoding is that of a `Vec`.
impl BinaryCodec for ShardGroups {
    fn put(&self, out: &mut Vec<u8>) {
        (self.iter().count() as u64).put(out);
        self.iter().for_each(|group| group.put(out));
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Vec::<Arc<ShardGroupInfo>>::take(bytes).map(Self::from_iter)
    }
}

#[cfg(test)]
mod tests;
