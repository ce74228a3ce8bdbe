//! The kinds of problems. Alert rules and scripts depend on their names.
//!
//! A next step never loses data: the server cannot tell a lost node from one that is cut off.

use tidemark_meta::admin::{Problem, Severity};

use crate::cores::service_problems::ServiceProblem;

/// Defines [`Kind`] from each kind's name, severity, log message and next step.
macro_rules! kinds {
    ($($kind:ident = $name:literal, $severity:ident, $title:literal, $next_step:literal;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Kind {
            $($kind,)*
        }

        impl Kind {
            pub(crate) const ALL: &[Self] = &[$(Self::$kind),*];

            pub(crate) fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }

            pub(crate) fn severity(self) -> Severity {
                match self { $(Self::$kind => Severity::$severity,)* }
            }

            /// Returns the log message.
            pub(crate) fn title(self) -> &'static str {
                match self { $(Self::$kind => $title,)* }
            }

            pub(crate) fn next_step(self) -> &'static str {
                match self { $(Self::$kind => $next_step,)* }
            }
        }
    };
}

kinds! {
    Fenced = "fenced", Critical, "a node has stopped serving",
        "send clients to the other nodes, and read the node's log before you restart it";
    Isolated = "isolated", Critical, "a node is cut off from the majority",
        "start the other nodes, or restore the connections to them";
    DiskFull = "disk_full", Critical, "a node's disk is full",
        "free some space or enlarge the disk; writes then resume by themselves";
    DiskFailed = "disk_failed", Critical, "a node cannot write to its disk",
        "check the disk, and then restart the node";
    DiskStalled = "disk_stalled", Critical, "a node's disk does not complete a write",
        "check the disk and the kernel's log; writes resume once the disk responds";
    Overloaded = "overloaded", Critical, "a node is overloaded",
        "read the node's log; reduce the load, or give the node more of the exhausted resource";
    Starting = "starting", Warning, "a node is not ready yet",
        "wait; if this lasts, check that the nodes can resolve and reach each other's RPC addresses";
    Stopping = "stopping", Warning, "a node is shutting down",
        "start it again before you stop another node";
    Draining = "draining", Warning, "a node is draining",
        "wait; `tidemarkd cluster decommission` shows the progress";
    NodeUnreachable = "node_unreachable", Warning, "a node is unreachable",
        "start the node; if it is running, check its log and the network";
    BrokenLink = "broken_link", Warning, "a running node cannot be reached by all others",
        "check DNS, routes and firewalls between these nodes";
    ConnectionRejected = "connection_rejected", Warning, "two nodes reject each other",
        "compare the [nodes] settings, certificates and addresses of the nodes, and restart the wrong one";
    ClockSkew = "clock_skew", Warning, "a node's clock differs from the others",
        "synchronize the clocks";
    NoMajority = "no_majority", Critical, "lost contact with a majority of the voters",
        "start the missing voters, or restore the connections to them";
    NoLeader = "no_leader", Critical, "the cluster has no leader",
        "wait for the election; if this lasts, check the voters' links and metadata disks";
    StaleMetadata = "stale_metadata", Warning, "a node's metadata may be outdated",
        "check the node's metadata disk and its link to the leader";
    ShardsUnavailable = "shards_unavailable", Critical, "shards are unavailable",
        "bring back one owner of each shard; SHOW REPLICATION lists them";
    ShardsUnderReplicated = "shards_under_replicated", Warning, "shards are under-replicated",
        "fix any other problem, and wait for the replicas to catch up; SHOW REPLICATION lists them";
    Corruption = "corruption", Critical, "a node has a corrupt data file",
        "check the disk; other replicas repair the shard, and without any, restore it from a backup";
    WrongClock = "wrong_clock", Warning, "a node may have accepted writes with a wrong clock",
        "correct the clocks, review SHOW LOSS, repeat the overwrites and deletes of that time, and then \
         acknowledge it with DROP LOSS";
    DataLoss = "data_loss", Critical, "writes may have been lost",
        "review SHOW LOSS, resend or restore what you need, and then acknowledge it with DROP LOSS";
    SubscriptionDropping = "subscription_dropping", Warning, "a subscription is dropping points",
        "find it with SHOW STATS FOR 'subscriber' and the log of that node, and resend the points";
    SubscriptionStalled = "subscription_stalled", Warning, "a durable subscription cannot deliver its points",
        "SHOW SUBSCRIPTION BACKLOG has the destination and its error; delivery resumes once that is fixed";
    ContinuousQueryFailing = "continuous_query_failing", Warning, "a continuous query is failing",
        "SHOW DIAGNOSTICS FOR 'continuous_queries' has the query and its error";
    SeriesLimit = "series_limit", Warning, "a series limit needs attention",
        "if a node failed to count, fix the other problems; otherwise see SHOW SERIES LIMITS, fix the \
         sender, and drop the series or raise the limit";
    NarrowShardGroup = "narrow_shard_group", Warning, "a shard group is too narrow for its load",
        "the node's log names it; wait for a wider group, or write to a new retention policy until then";
    Unknown = "unknown", Warning, "a node with a later release has a problem",
        "run `tidemarkd cluster status` through that node";
}

impl From<ServiceProblem> for Kind {
    fn from(problem: ServiceProblem) -> Self {
        match problem {
            ServiceProblem::SubscriptionDropping => Self::SubscriptionDropping,
            ServiceProblem::SubscriptionStalled => Self::SubscriptionStalled,
            ServiceProblem::ContinuousQueryFailing => Self::ContinuousQueryFailing,
            ServiceProblem::SeriesLimit => Self::SeriesLimit,
            ServiceProblem::NarrowShardGroup => Self::NarrowShardGroup,
        }
    }
}

impl Kind {
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Returns whether `cluster status` exits with 2 for `problem`. Scripts wait for 0, and only then review
    /// what was lost. A corrupt replica that others can repair also makes its shard under-replicated. The
    /// problem of a service does not affect replication.
    pub(crate) fn is_worth_waiting_for(problem: &Problem) -> bool {
        let others = [
            Self::WrongClock,
            Self::DataLoss,
            Self::Corruption,
            Self::SubscriptionDropping,
            Self::SubscriptionStalled,
            Self::ContinuousQueryFailing,
            Self::SeriesLimit,
            Self::NarrowShardGroup,
        ];
        !others.iter().any(|kind| kind.matches(problem))
    }

    pub(crate) fn matches(self, problem: &Problem) -> bool {
        problem.kind == self.name()
    }

    /// Returns an entry of this kind that affects no particular time range.
    pub(crate) fn problem(self, nodes: Vec<String>, cause: String) -> Problem {
        Problem {
            kind: self.name().to_owned(),
            severity: self.severity(),
            nodes,
            ranges: Vec::new(),
            omitted_ranges: 0,
            cause,
            next_step: self.next_step().to_owned(),
        }
    }
}
