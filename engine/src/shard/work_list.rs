//! The shards that may need a snapshot or a compaction. Background steps examine only these, so idle shards
//! cost nothing.
//!
//! A shard lists itself whenever `needs_snapshot` or `needs_planning` may become true.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use super::Shard;
use crate::disk::Disk;

pub(crate) struct WorkList<D: Disk>(RefCell<Vec<Weak<Shard<D>>>>);

/// A shard's link to the list of its store.
pub(super) struct WorkListLink<D: Disk> {
    list: Rc<WorkList<D>>,
    /// The shard's entry, while it is not in the list.
    unlisted: Cell<Option<Weak<Shard<D>>>>,
}

impl<D: Disk> WorkList<D> {
    pub(crate) fn new() -> Rc<Self> {
        Rc::new(Self(RefCell::default()))
    }

    /// Links a new shard to this list, and lists it.
    pub(crate) fn register(self: &Rc<Self>, mut shard: Shard<D>) -> Rc<Shard<D>> {
        shard.work_list = Some(WorkListLink { list: Rc::clone(self), unlisted: Cell::new(None) });
        let shard = Rc::new(shard);
        self.0.borrow_mut().push(Rc::downgrade(&shard));
        shard
    }

    /// Calls `select` with each shard that has work, and returns the results. Unlists the other shards.
    pub(crate) fn filter_map<T>(&self, mut select: impl FnMut(Rc<Shard<D>>) -> Option<T>) -> Vec<T> {
        let mut selected = Vec::new();
        self.0.borrow_mut().retain(|entry| {
            let Some(shard) = entry.upgrade().filter(|shard| !shard.is_dropped.get()) else { return false };
            let has_work = shard.needs_planning() || shard.needs_snapshot();
            if has_work {
                selected.extend(select(shard));
            } else if let Some(link) = &shard.work_list {
                link.unlisted.set(Some(entry.clone()));
            }
            has_work
        });
        selected
    }
}

impl<D: Disk> Shard<D> {
    /// Returns whether the compaction planner must examine this shard.
    pub(crate) fn needs_planning(&self) -> bool {
        self.needs_planning.get()
    }

    pub(crate) fn set_needs_planning(&self, is_needed: bool) {
        self.needs_planning.set(is_needed);
        if is_needed {
            self.join_work_list();
        }
    }

    pub(super) fn join_work_list(&self) {
        if let Some(link) = &self.work_list {
            link.list.0.borrow_mut().extend(link.unlisted.take());
        }
    }
}
