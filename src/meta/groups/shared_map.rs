//! An ordered map whose clones share memory: a B-tree that copies only the path to a changed entry.
//!
//! All leaves have the same depth, and only the root can be empty. A branch stores each child under the
//! child's lowest key. Entries cannot be removed.

use std::cmp::Ordering;
use std::iter::{from_fn, successors};
use std::sync::Arc;

/// The most entries or children in a node. Tests use fewer, to get deep trees from little data.
const FANOUT: usize = if cfg!(test) { 4 } else { 32 };

#[derive(Clone)]
pub(super) struct SharedMap<K, V>(Arc<Node<K, V>>);

#[derive(Clone)]
enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<(K, SharedMap<K, V>)>),
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(Arc::new(Node::Leaf(Vec::new())))
    }
}

impl<K: Ord + Copy, V: Clone> SharedMap<K, V> {
    pub(super) fn get(&self, key: K) -> Option<&V> {
        self.leaf_until(|it| it <= key).last().filter(|entry| entry.0 == key).map(|entry| &entry.1)
    }

    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        match Arc::make_mut(&mut self.0) {
            Node::Leaf(entries) => entries.iter_mut().find(|entry| entry.0 == key).map(|entry| &mut entry.1),
            Node::Branch(children) => children.iter_mut().rfind(|child| child.0 <= key)?.1.get_mut(key),
        }
    }

    /// Adds or replaces an entry.
    pub(super) fn insert(&mut self, key: K, value: V) {
        if let Some(sibling) = self.insert_and_split(key, value) {
            let children = [self.clone(), sibling].map(|child| (child.first_key(), child));
            self.0 = Arc::new(Node::Branch(children.into()));
        }
    }

    /// Returns the upper half of this node if it has overflowed.
    fn insert_and_split(&mut self, key: K, value: V) -> Option<Self> {
        let upper_half = match Arc::make_mut(&mut self.0) {
            Node::Leaf(entries) => {
                match entries.binary_search_by_key(&key, |entry| entry.0) {
                    Ok(at) => entries[at].1 = value,
                    Err(at) => entries.insert(at, (key, value)),
                }
                Node::Leaf(split_if_full(entries)?)
            }
            Node::Branch(children) => {
                let at = children.partition_point(|child| child.0 <= key).saturating_sub(1);
                children[at].0 = children[at].0.min(key);
                let sibling = children[at].1.insert_and_split(key, value)?;
                children.insert(at + 1, (sibling.first_key(), sibling));
                Node::Branch(split_if_full(children)?)
            }
        };
        Some(Self(Arc::new(upper_half)))
    }

    /// Returns the lowest key of a node that is not empty.
    fn first_key(&self) -> K {
        match &*self.0 {
            Node::Leaf(entries) => entries[0].0,
            Node::Branch(children) => children[0].0,
        }
    }

    /// Returns the values with keys above `key`, or all values, in ascending order.
    pub(super) fn ascending_after(&self, key: Option<K>) -> impl Iterator<Item = &V> {
        let leaves =
            successors(Some(self.leaf_after(key)), |leaf| Some(self.leaf_after(Some(leaf.last()?.0))));
        leaves.flatten().map(|entry| &entry.1)
    }

    /// Returns the values with keys up to and including `key`, in descending order.
    pub(super) fn descending_from(&self, key: K) -> impl Iterator<Item = &V> {
        let leaves = successors(Some(self.leaf_until(|it| it <= key)), |leaf| {
            leaf.first().map(|first| self.leaf_until(|it| it < first.0))
        });
        leaves.flat_map(|leaf| leaf.iter().rev()).map(|entry| &entry.1)
    }

    /// Returns the first entry above `key`, and the rest of its leaf.
    fn leaf_after(&self, key: Option<K>) -> &[(K, V)] {
        match &*self.0 {
            Node::Leaf(entries) => &entries[entries.partition_point(|entry| Some(entry.0) <= key)..],
            Node::Branch(children) => {
                let at = children.partition_point(|child| Some(child.0) <= key).saturating_sub(1);
                let mut leaves = children[at..].iter().map(|child| child.1.leaf_after(key));
                leaves.find(|leaf| !leaf.is_empty()).unwrap_or_default()
            }
        }
    }

    /// Returns the last entry whose key `is_low`, and those before it in its leaf.
    fn leaf_until(&self, is_low: impl Fn(K) -> bool) -> &[(K, V)] {
        match &*self.0 {
            Node::Leaf(entries) => &entries[..entries.partition_point(|entry| is_low(entry.0))],
            Node::Branch(children) => {
                let at = children.partition_point(|child| is_low(child.0)).saturating_sub(1);
                children[at].1.leaf_until(is_low)
            }
        }
    }

    /// Pairs the values of two maps by key, and skips the subtrees that they share. Maps of different depths
    /// are compared in full, which happens once each time that a map grows by a level.
    pub(super) fn unshared(maps: [Option<&Self>; 2]) -> impl Iterator<Item = [Option<&V>; 2]> {
        let (mut level, mut entries) = (vec![maps], [Vec::new(), Vec::new()]);
        while !level.is_empty() {
            let mut children = [Vec::new(), Vec::new()];
            for (side, node) in level.into_iter().flat_map(|pair| pair.into_iter().enumerate()) {
                match node.map(|node| &*node.0) {
                    Some(Node::Leaf(items)) => entries[side].extend(items),
                    Some(Node::Branch(items)) => children[side].extend(items),
                    None => {}
                }
            }
            let is_shared = |pair: &[Option<&Self>; 2]| is_same(pair.map(|node| Some(&node?.0)));
            level = pair_values(children).filter(|pair| !is_shared(pair)).collect();
        }
        pair_values(entries)
    }
}

fn split_if_full<T>(items: &mut Vec<T>) -> Option<Vec<T>> {
    (items.len() > FANOUT).then(|| {
        let upper_half = items.split_off(items.len() / 2);
        items.shrink_to_fit();
        upper_half
    })
}

fn pair_values<K: Ord + Copy, V>(lists: [Vec<&(K, V)>; 2]) -> impl Iterator<Item = [Option<&V>; 2]> {
    pair_sorted(lists, |a, b| a.0.cmp(&b.0)).map(|pair| pair.map(|entry| Some(&entry?.1)))
}

/// Merges two sorted lists, and pairs the items that compare as equal.
pub(crate) fn pair_sorted<T>(
    lists: [impl IntoIterator<Item = T>; 2],
    compare: impl Fn(&T, &T) -> Ordering,
) -> impl Iterator<Item = [Option<T>; 2]> {
    let [mut left, mut right] = lists.map(|list| list.into_iter().peekable());
    from_fn(move || {
        let order = match (left.peek(), right.peek()) {
            (None, None) => return None,
            (Some(a), Some(b)) => compare(a, b),
            _ => Ordering::Equal,
        };
        Some([left.next_if(|_| order.is_le()), right.next_if(|_| order.is_ge())])
    })
}

/// Returns whether both sides are the same allocation.
pub(crate) fn is_same<T>(pair: [Option<&Arc<T>>; 2]) -> bool {
    matches!(pair, [Some(a), Some(b)] if Arc::ptr_eq(a, b))
}
