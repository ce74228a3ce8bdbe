//! Decides which entries the block cache keeps. This is a simplified LIRS, with time counted in readers.
//!
//! A new entry passes through the *probation* queue, and then moves to the *main* queue if that has room.
//! Otherwise it displaces only an entry that has been idle since before its own last two uses. All hits of
//! one reader are one use, but loading an entry again is another. Therefore:
//!
//! - One pass over any amount of data displaces nothing from the main queue.
//! - A repeated scan that is larger than the cache keeps the same part cached.
//! - A new working set replaces an idle one from its second use on.

/// A point in time. Each reader takes a higher one than the last. The default means "never".
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stamp(pub u64);

/// The number of main entries that are examined to find a victim.
const PROBES: usize = 8;

/// The history has one record for this many bytes of the cache, and so takes 0.8% of it.
const BYTES_PER_RECORD: usize = 1 << 10;

/// The bits of a history record that hold a stamp. The others hold a part of the key's hash.
const STAMP_MASK: u64 = (1 << 52) - 1;

const PROBATION: u8 = 0;
const MAIN: u8 = 1;

#[derive(Debug)]
struct Node<T> {
    /// `None` for a queue's head and for a free node.
    value: Option<T>,
    hash: u64,
    bytes: usize,
    last_use: Stamp,
    previous_use: Stamp,
    queue: u8,
    before: u32,
    after: u32,
}

impl<T> Node<T> {
    fn empty(at: u32) -> Self {
        let (hash, bytes, last_use, previous_use) = Default::default();
        Self { value: None, hash, bytes, last_use, previous_use, queue: PROBATION, before: at, after: at }
    }
}

/// Entries in eviction order. An entry's index is stable until it is removed.
#[derive(Debug)]
pub(super) struct EvictionQueues<T> {
    /// Two circular lists, whose heads are the first two nodes.
    nodes: Vec<Node<T>>,
    free: Vec<u32>,
    queue_bytes: [usize; 2],
    /// The last uses of evicted entries, by hash. Allocated at the first eviction.
    history: Vec<u64>,
    bytes_max: usize,
    /// The part of `bytes_max` that is currently available to entries.
    limit: usize,
}

impl<T> EvictionQueues<T> {
    pub(super) fn new(bytes_max: usize) -> Self {
        let (free, queue_bytes, history) = Default::default();
        let nodes = vec![Node::empty(PROBATION.into()), Node::empty(MAIN.into())];
        Self { nodes, free, queue_bytes, history, bytes_max, limit: bytes_max }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes_in(PROBATION) + self.bytes_in(MAIN) + size_of_val(self.history.as_slice())
    }

    /// Returns the bytes that new entries may always use.
    pub(super) fn bytes_min(&self) -> usize {
        self.bytes_max / 8
    }

    /// Leaves room for `other_bytes` of the cache, and returns the resulting limit.
    pub(super) fn cede(&mut self, other_bytes: usize) -> usize {
        self.limit = self.bytes_max.saturating_sub(other_bytes).max(self.bytes_min());
        self.limit
    }

    /// Returns about how many bytes can be inserted before a new entry may be evicted.
    pub(super) fn probation_bytes(&self) -> usize {
        self.limit.saturating_sub(self.bytes_in(MAIN)).max(self.bytes_min())
    }

    pub(super) fn indexes(&self) -> std::ops::Range<u32> {
        0..self.nodes.len() as u32
    }

    pub(super) fn peek(&self, at: u32) -> Option<&T> {
        self.nodes[at as usize].value.as_ref()
    }

    /// Returns an entry and records its use.
    pub(super) fn get(&mut self, at: u32, stamp: Stamp) -> Option<&T> {
        let node = &mut self.nodes[at as usize];
        if node.last_use != stamp {
            node.previous_use = node.previous_use.max(node.last_use.min(stamp));
            node.last_use = node.last_use.max(stamp);
        }
        node.value.as_ref()
    }

    /// Adds an entry and returns its index. The caller has made room for it.
    pub(super) fn insert(&mut self, value: T, hash: u64, bytes: usize, last_use: Stamp) -> u32 {
        let record = self.record(hash).map(|record| *record ^ (hash & !STAMP_MASK));
        let previous_use = Stamp(record.filter(|stamp| *stamp <= STAMP_MASK).unwrap_or(0));
        let at = self.free.pop().unwrap_or_else(|| {
            self.nodes.push(Node::empty(0));
            self.nodes.len() as u32 - 1
        });
        self.nodes[at as usize] =
            Node { value: Some(value), hash, bytes, last_use, previous_use, ..Node::empty(at) };
        self.link(at, PROBATION);
        while self.bytes_in(PROBATION) > self.probation_share() && self.promote_oldest() {}
        at
    }

    pub(super) fn remove(&mut self, at: u32) -> Option<T> {
        let value = self.nodes[at as usize].value.take()?;
        self.unlink(at);
        self.free.push(at);
        Some(value)
    }

    /// Removes the least valuable entry to make room for `new_bytes`.
    pub(super) fn evict(&mut self, new_bytes: usize) -> Option<T> {
        let at = self.victim(new_bytes)?;
        self.history.resize(self.bytes_max / BYTES_PER_RECORD, 0);
        let Node { hash, last_use, .. } = self.nodes[at as usize];
        if last_use != Stamp::default()
            && let Some(record) = self.record(hash)
        {
            *record = (hash & !STAMP_MASK) | (last_use.0 & STAMP_MASK);
        }
        self.remove(at)
    }

    fn victim(&mut self, new_bytes: usize) -> Option<u32> {
        while self.promote_oldest() {}
        let is_probation_full = self.bytes_in(PROBATION) + new_bytes > self.bytes_min();
        let Some(candidate) = self.oldest(PROBATION).filter(|_| is_probation_full) else {
            // The limit has shrunk. Entries that were used only once go first.
            return self.probe_main(|node| node.previous_use).or_else(|| self.oldest(PROBATION));
        };
        let Node { last_use, previous_use, .. } = self.nodes[candidate as usize];
        let idle_since = previous_use.min(last_use);
        if idle_since == Stamp::default() {
            return Some(candidate);
        }
        let rival = self.probe_main(|node| node.last_use);
        rival.filter(|at| self.nodes[*at as usize].last_use < idle_since).or(Some(candidate))
    }

    /// Rotates the main queue by a few entries, and returns the one of them with the lowest rank.
    fn probe_main(&mut self, rank: impl Fn(&Node<T>) -> Stamp) -> Option<u32> {
        let probes = (0..PROBES).filter_map(|_| {
            let at = self.oldest(MAIN)?;
            self.unlink(at);
            self.link(at, MAIN);
            Some((rank(&self.nodes[at as usize]), at))
        });
        probes.min().map(|(_, at)| at)
    }

    /// Moves an entry from probation to the main queue. Returns false if there is none, or no room.
    fn promote_oldest(&mut self) -> bool {
        let room = self.limit.saturating_sub(self.probation_share() + self.bytes_in(MAIN));
        let Some(at) = self.oldest(PROBATION).filter(|at| self.nodes[*at as usize].bytes <= room) else {
            return false;
        };
        self.unlink(at);
        self.link(at, MAIN);
        true
    }

    fn probation_share(&self) -> usize {
        (self.limit / 4).max(self.bytes_min())
    }

    fn record(&mut self, hash: u64) -> Option<&mut u64> {
        let at = (hash as usize).checked_rem(self.history.len())?;
        self.history.get_mut(at)
    }

    fn bytes_in(&self, queue: u8) -> usize {
        self.queue_bytes[usize::from(queue)]
    }

    fn oldest(&self, queue: u8) -> Option<u32> {
        Some(self.nodes[usize::from(queue)].after).filter(|at| *at != u32::from(queue))
    }

    fn link(&mut self, at: u32, queue: u8) {
        let newest = std::mem::replace(&mut self.nodes[usize::from(queue)].before, at);
        self.nodes[newest as usize].after = at;
        let node = &mut self.nodes[at as usize];
        (node.queue, node.before, node.after) = (queue, newest, queue.into());
        self.queue_bytes[usize::from(queue)] += node.bytes;
    }

    fn unlink(&mut self, at: u32) {
        let Node { queue, before, after, bytes, .. } = self.nodes[at as usize];
        self.nodes[before as usize].after = after;
        self.nodes[after as usize].before = before;
        self.queue_bytes[usize::from(queue)] -= bytes;
    }
}
