//! What each user writes and queries, for SHOW USER USAGE.
//!
//! Each core counts the requests that it receives, from its start. Without authentication, the user is empty.

use std::cell::RefCell;
use std::cmp::Reverse;

use hashbrown::HashMap;
use tidemark_engine::binary_struct;
use tidemark_meta::{ClusterMeta, UserInfo, Users};
use tidemark_query::error::Result;
use tidemark_query::result::{Cell, ResultSink, Series};

use crate::cores::{Cores, UserUsage};

binary_struct!(UserUsage { points_written, queries, query_ns });

/// One core's counters. Only verified users get an entry.
#[derive(Default)]
pub(crate) struct UsageCounters(RefCell<HashMap<String, UserUsage>>);

impl UsageCounters {
    pub(crate) fn add_points(&self, user: Option<&UserInfo>, points_written: u64) {
        self.add(user, UserUsage { points_written, ..UserUsage::default() });
    }

    pub(super) fn add_query(&self, user: Option<&UserInfo>, query_ns: u64) {
        self.add(user, UserUsage { queries: 1, query_ns, ..UserUsage::default() });
    }

    fn add(&self, user: Option<&UserInfo>, usage: UserUsage) {
        add(&mut self.0.borrow_mut(), user.map_or("", |user| &user.name), usage);
    }

    pub(crate) fn list(&self) -> Vec<(String, UserUsage)> {
        self.0.borrow().iter().map(|(name, usage)| (name.clone(), *usage)).collect()
    }

    /// Removes dropped users once they are the majority, so that most changes of the metadata cost nothing.
    pub(super) fn prune(&self, users: &Users) {
        let mut counters = self.0.borrow_mut();
        if counters.len() > 2 * users.len() {
            counters.retain(|name, _| exists(users, name));
        }
    }
}

fn add(totals: &mut HashMap<String, UserUsage>, name: &str, usage: UserUsage) {
    let total = totals.entry_ref(name).or_default();
    total.points_written = total.points_written.saturating_add(usage.points_written);
    total.queries = total.queries.saturating_add(usage.queries);
    total.query_ns = total.query_ns.saturating_add(usage.query_ns);
}

fn exists(users: &Users, name: &str) -> bool {
    name.is_empty() || users.by_name(name).is_some()
}

/// The usage on one or more nodes.
#[derive(Debug, Default)]
pub(crate) struct UsageReport {
    /// The totals are complete from this Unix time on.
    pub since_ns: i64,
    pub users: Vec<(String, UserUsage)>,
}

binary_struct!(UsageReport { since_ns, users });

impl UsageReport {
    /// Collects the counters of this node, which started at `since_ns`.
    pub(super) async fn local(cores: &Cores, since_ns: i64) -> Result<Self> {
        let mut totals = HashMap::new();
        for core in 0..cores.count() {
            cores.user_usage(core).await?.iter().for_each(|(name, usage)| add(&mut totals, name, *usage));
        }
        Ok(Self { since_ns, users: totals.into_iter().collect() })
    }

    pub(super) fn merge(&mut self, other: &Self) {
        let mut totals = self.users.drain(..).collect();
        other.users.iter().for_each(|(name, usage)| add(&mut totals, name, *usage));
        *self = Self { since_ns: self.since_ns.max(other.since_ns), users: totals.into_iter().collect() };
    }

    /// Lists the users that still exist, the largest first.
    pub(super) async fn show(mut self, meta: &ClusterMeta, sink: &mut dyn ResultSink) -> Result<()> {
        self.users.retain(|(name, _)| exists(&meta.users, name));
        let rank = |usage: &UserUsage| Reverse((usage.points_written, usage.query_ns));
        self.users.sort_unstable_by(|a, b| (rank(&a.1), &a.0).cmp(&(rank(&b.1), &b.0)));
        let integer = |number: u64| Cell::Integer(i64::try_from(number).unwrap_or(i64::MAX));
        let rows = self.users.into_iter().map(|(name, usage)| {
            let [points, queries, time] =
                [usage.points_written, usage.queries, usage.query_ns / 1_000_000].map(integer);
            vec![Cell::text(name), points, queries, time, Cell::Time(self.since_ns)]
        });
        let columns = ["user", "points_written", "queries", "query_time_ms", "since"];
        sink.series(Series::from_rows(b"", &columns, rows.collect())).await
    }
}
