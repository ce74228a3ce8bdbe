//! Numbers the windows of all tag sets of a table.
//!
//! The first series of a tag set usually creates all of its windows, which then have consecutive slots in
//! time order. Only the other windows need a map.

use std::ops::Range;

use hashbrown::HashMap;

pub(super) struct Slots {
    /// The start time and the tag set of each slot.
    pub starts: Vec<i64>,
    owners: Vec<u32>,
    tag_sets: Vec<TagSetSlots>,
    /// By tag set and start time.
    scattered: HashMap<(u32, i64), usize>,
    pub selected: usize,
    /// The slot after the most recently used one.
    next: usize,
}

#[derive(Default)]
struct TagSetSlots {
    consecutive: Range<usize>,
    scattered: Vec<usize>,
}

impl Slots {
    pub(super) fn new() -> Self {
        Self {
            starts: Vec::new(),
            owners: Vec::new(),
            tag_sets: vec![TagSetSlots::default()],
            scattered: HashMap::new(),
            selected: 0,
            next: 0,
        }
    }

    pub(super) fn clear(&mut self) {
        self.starts.clear();
        self.owners.clear();
        self.tag_sets.clear();
        self.scattered.clear();
        self.select(0);
    }

    /// Makes room for a total of `count` slots.
    pub(super) fn reserve(&mut self, count: usize) {
        let missing = count.saturating_sub(self.starts.len());
        self.starts.reserve(missing);
        self.owners.reserve(missing);
    }

    /// Selects an existing tag set or the next new one.
    #[inline]
    pub(super) fn select(&mut self, tag_set: usize) {
        if tag_set == self.tag_sets.len() {
            self.tag_sets.push(TagSetSlots {
                consecutive: self.starts.len()..self.starts.len(),
                scattered: Vec::new(),
            });
        }
        (self.selected, self.next) = (tag_set, self.tag_sets[tag_set].consecutive.start);
    }

    /// Returns the slot of a window of the selected tag set.
    #[inline]
    pub(super) fn get_or_create(&mut self, start: i64) -> usize {
        let is_match =
            |slot: usize| self.starts.get(slot) == Some(&start) && self.owners[slot] == self.selected as u32;
        if is_match(self.next) {
            self.next += 1;
        } else if !is_match(self.next.wrapping_sub(1)) {
            self.next = self.search(start) + 1;
        }
        self.next - 1
    }

    #[inline]
    fn search(&mut self, start: i64) -> usize {
        let (TagSetSlots { consecutive, scattered }, new) =
            (&mut self.tag_sets[self.selected], self.starts.len());
        let starts = &self.starts[consecutive.clone()];
        if consecutive.end == new && starts.last().is_none_or(|last| *last < start) {
            consecutive.end += 1;
        } else if let Ok(at) = starts.binary_search(&start) {
            return consecutive.start + at;
        } else {
            match *self.scattered.entry((self.selected as u32, start)).or_insert(new) {
                slot if slot == new => scattered.push(new),
                slot => return slot,
            }
        }
        self.starts.push(start);
        self.owners.push(self.selected as u32);
        new
    }

    /// Appends the wanted slots of a tag set in time order.
    pub(super) fn append_sorted(
        &self,
        tag_set: usize,
        is_wanted: impl Fn(&usize) -> bool,
        out: &mut Vec<usize>,
    ) {
        let (TagSetSlots { consecutive, scattered }, start) = (&self.tag_sets[tag_set], out.len());
        out.reserve(consecutive.len());
        out.extend(consecutive.clone().filter(&is_wanted));
        if !scattered.is_empty() {
            out.extend(scattered.iter().copied().filter(is_wanted));
            out[start..].sort_unstable_by_key(|slot| self.starts[*slot]);
        }
    }
}
