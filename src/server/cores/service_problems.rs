//! The problems that the services of one core report.
//!
//! They are warnings about work in the background, and say nothing about the node's ability to serve. They
//! fail no health check, and no `cluster` command waits for them.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceProblem {
    NarrowShardGroup,
    SubscriptionDropping,
    ContinuousQueryFailing,
    SeriesLimit,
    SubscriptionStalled,
}

/// Keeps a problem listed until it is dropped.
#[must_use]
pub(crate) struct RaisedProblem {
    _entry: Rc<(ServiceProblem, String)>,
}

#[derive(Default)]
pub(crate) struct ServiceProblems(RefCell<Vec<Weak<(ServiceProblem, String)>>>);

impl ServiceProblems {
    /// Lists a problem of this node. Every user may read `cause`, so it must not name a database or anything
    /// in one. A node lists only the first cause of each kind.
    pub(crate) fn raise(&self, kind: ServiceProblem, cause: String) -> RaisedProblem {
        let (entry, mut entries) = (Rc::new((kind, cause)), self.0.borrow_mut());
        entries.retain(|entry| entry.strong_count() > 0);
        entries.push(Rc::downgrade(&entry));
        RaisedProblem { _entry: entry }
    }

    /// Returns the current problems, the oldest first.
    pub(super) fn list(&self) -> Vec<(ServiceProblem, String)> {
        self.0.borrow().iter().filter_map(Weak::upgrade).map(|entry| (*entry).clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_is_listed_until_it_is_dropped() {
        let (problems, kind) = (ServiceProblems::default(), ServiceProblem::ContinuousQueryFailing);
        let [first, second] = ["first", "second"].map(|cause| problems.raise(kind, cause.to_owned()));
        drop(first);
        assert_eq!(problems.list(), [(kind, "second".to_owned())]);
        drop(second);
        assert_eq!(problems.list(), []);
    }
}
