//! Runs statements against in-memory metadata and cores. Expected results were recorded from influxd 1.6.7.

use std::cell::RefCell;
use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};
use tidemark_influxql::ast::Statement;
use tidemark_influxql::{ResolvedStatement, parse_statement};
use tidemark_meta::{ClusterMeta, Command, ContainerName, DeleteTarget, MetaError, NodeInfo, Outcome, apply};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::{CollectingSink, Series};
use tidemark_query::show::fixture::{FakeSource, format_result};
use tidemark_query::show::meta::{ClusterStatus, QuerySender, RunningNode, RunningQuery};

use super::cluster_queries::{NodeBacklogs, Rejects, RunningQueries};
use super::user_usage::UsageReport;
use super::*;

/// A fake single-core server that commits metadata commands immediately and only records requests to cores.
struct Server {
    source: FakeSource,
    deletes: RefCell<Vec<DeleteTarget>>,
    removed_shards: RefCell<Vec<(ShardGroupId, ShardId)>>,
    /// Whether to simulate a node of a cluster.
    is_clustered: bool,
    lagging: Option<NodeId>,
    down: Option<NodeId>,
    /// Statements of another client, which commit just before the next command.
    concurrent: RefCell<Vec<&'static str>>,
}

impl Server {
    fn new() -> Self {
        let server = Self {
            source: FakeSource::recorded(),
            deletes: RefCell::default(),
            removed_shards: RefCell::default(),
            is_clustered: false,
            lagging: None,
            down: None,
            concurrent: RefCell::default(),
        };
        let node = NodeInfo {
            id: tidemark_engine::data::NodeId(1),
            http_address: "h:8086".into(),
            tcp_address: "h:8088".into(),
            is_meta: true,
            is_data: true,
            cores: 1,
        };
        server.source.meta.borrow_mut().nodes.push(node);
        server
    }

    fn execute_as(&self, text: &str, database: &str, user: Option<&str>) -> String {
        let user = user.map(|user| Arc::clone(self.meta().users.by_name(user).expect("no such user")));
        let context = Context { user, now: 0, budget_bytes: 1 << 20, yield_budget: Default::default() };
        let mut sink = CollectingSink::default();
        let statement = parse_statement(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        let statement = ResolvedStatement::new(statement, database, "");
        match block_on(execute(&statement, &context, &self.source, self, &mut sink)) {
            Ok(()) => format_result(&sink),
            Err(error) => format!("error: {error}"),
        }
    }

    fn check(&self, cases: &[(&str, &str)]) {
        for (text, expected) in cases {
            assert_eq!(self.execute_as(text, "db0", None), *expected, "{text}");
        }
    }
}

impl Environment for Server {
    fn meta(&self) -> Arc<ClusterMeta> {
        Arc::new(self.source.meta.borrow().clone())
    }

    fn retention_autocreate(&self) -> bool {
        true
    }

    fn next_version(&self) -> tidemark_engine::data::Version {
        tidemark_engine::data::Version::new(1, 1)
    }

    async fn propose(&self, command: Command) -> Result<Outcome, MetaError> {
        self.concurrent.take().into_iter().for_each(|text| self.check(&[(text, "")]));
        let mut meta = self.source.meta.borrow().clone();
        apply::apply(&mut meta, &command).inspect(|_| *self.source.meta.borrow_mut() = meta)
    }

    async fn hash_password(&self, password: String) -> Result<String> {
        Ok(format!("hash of {password}"))
    }

    async fn verify_password(&self, password: String, hash: String) -> Result<bool> {
        Ok(hash == format!("hash of {password}"))
    }

    async fn wait_for_writes(&self) -> Option<NodeId> {
        self.lagging
    }

    async fn delete(&self, target: DeleteTarget, _: ContainerName) -> Result<()> {
        self.deletes.borrow_mut().push(target);
        Ok(())
    }

    async fn remove_shards(&self, shards: Vec<(ShardGroupId, ShardId)>) -> Result<()> {
        self.removed_shards.borrow_mut().extend(shards);
        Ok(())
    }

    async fn wait_for_members(&self) -> Vec<NodeId> {
        Vec::from_iter(self.lagging)
    }

    async fn subscription_backlogs(&self) -> Vec<NodeBacklogs> {
        Vec::new()
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.down == Some(node)
    }

    async fn cluster_status(&self) -> ClusterStatus {
        ClusterStatus {
            leader: Some(NodeId(1)),
            fenced: Vec::new(),
            lagging: vec![NodeId(1)],
            stale_replicas: [(ShardId(1), NodeId(1))].into(),
            lag_ns: vec![(NodeId(1), Some(61_500_000_000))],
            unreachable: Vec::new(),
        }
    }

    async fn problems(&self) -> Vec<tidemark_meta::admin::Problem> {
        Vec::new()
    }

    async fn running_queries(&self) -> Result<RunningQueries> {
        let running = |id, duration_ns| RunningQuery {
            id,
            node: self.is_clustered.then(|| RunningNode { id, host: format!("h{id}:8088") }),
            text: "SHOW QUERIES".into(),
            database: "db0".into(),
            duration_ns,
            status: "running",
            sender: QuerySender { user: Some(format!("u{id}")), ..QuerySender::default() },
        };
        let queries = vec![running(1, 9_123), running(2, 61_500_000_000)];
        Ok(RunningQueries {
            queries,
            unreachable: if self.is_clustered { vec!["h3:8088".to_owned()] } else { Vec::new() },
        })
    }

    async fn user_usage(&self) -> Result<(UsageReport, Vec<String>)> {
        Ok(Default::default())
    }

    async fn rejects(&self, _: &str) -> Result<Rejects> {
        Ok(Rejects { rejects: Vec::new(), unreachable: Vec::new() })
    }

    async fn kill_query(&self, id: u64, _: Option<&str>) -> Result<()> {
        Err(QueryError::statement(format!("no such query id: {id}")))
    }

    async fn statistics(&self, _: Option<&str>) -> Result<Vec<Series>> {
        Ok(Vec::new())
    }

    async fn diagnostics(&self, _: Option<&str>) -> Result<Vec<Series>> {
        Ok(Vec::new())
    }
}

#[test]
fn databases_and_policies_are_created_altered_dropped() {
    Server::new().check(&[
        ("SHOW DATABASES", "databases: db0"),
        ("CREATE DATABASE db2 WITH DURATION 2d", ""),
        ("SHOW RETENTION POLICIES ON db2", ": autogen 48h0m0s 24h0m0s 1 true"),
        ("CREATE DATABASE db2", ""),
        ("CREATE DATABASE db2 WITH DURATION 3d", "error: retention policy conflicts with an existing policy"),
        ("CREATE DATABASE db2 WITH DURATION 2d", ""),
        ("CREATE DATABASE \"a/b\"", "error: invalid name"),
        ("CREATE DATABASE \"\"", "error: invalid name"),
        // Databases are listed in creation order.
        ("CREATE DATABASE a", ""),
        ("SHOW DATABASES", "databases: db0, db2, a"),
        ("DROP DATABASE a", ""),
        ("CREATE DATABASE db3 WITH DURATION 1m", "error: retention policy duration must be at least 1h0m0s"),
        ("CREATE RETENTION POLICY rp ON nope DURATION 1h REPLICATION 1", "error: database not found: nope"),
        ("CREATE RETENTION POLICY rp ON db2 DURATION 1h REPLICATION 1", ""),
        ("CREATE RETENTION POLICY rp ON db2 DURATION 1h REPLICATION 1", ""),
        (
            "CREATE RETENTION POLICY rp ON db2 DURATION 2h REPLICATION 1",
            "error: retention policy already exists",
        ),
        ("ALTER RETENTION POLICY rp ON db2 DEFAULT", ""),
        ("SHOW RETENTION POLICIES ON db2", ": autogen 48h0m0s 24h0m0s 1 false, rp 1h0m0s 1h0m0s 1 true"),
        ("ALTER RETENTION POLICY nope ON db2 DEFAULT", "error: retention policy not found: nope"),
        ("ALTER RETENTION POLICY rp ON nope DEFAULT", "error: database not found: nope"),
        (
            "ALTER RETENTION POLICY rp ON db2 SHARD DURATION 4h",
            "error: retention policy duration must be greater than the shard duration",
        ),
        ("DROP RETENTION POLICY nope ON db2", ""),
        ("DROP RETENTION POLICY rp ON nope", ""),
        ("DROP RETENTION POLICY rp ON db2", ""),
        ("SHOW RETENTION POLICIES ON nope", "error: database not found: nope"),
        ("DROP DATABASE db2", ""),
        ("DROP DATABASE db2", ""),
        ("SHOW DATABASES", "databases: db0"),
    ]);
}

#[test]
fn dropping_a_database_removes_its_shards() {
    let server = Server::new();
    let group = Command::CreateShardGroup {
        database: "db0".into(),
        retention_policy: String::new(),
        timestamp: 0,
        shards_per_node: 1,
        unreachable: Vec::new(),
    };
    block_on(server.propose(group)).expect("failed to create a shard group");
    let shards = "db0: 1 db0 autogen 1 1969-12-29T00:00:00Z 1970-01-05T00:00:00Z 1970-01-05T00:00:00Z 1";
    let groups = "shard groups: 1 db0 autogen 1969-12-29T00:00:00Z 1970-01-05T00:00:00Z 1970-01-05T00:00:00Z";
    server.check(&[
        ("SHOW SHARDS", shards),
        ("SHOW SHARD GROUPS", groups),
        (
            "SHOW SERVERS",
            "data_nodes: 1 h:8086 h:8088 data catching up  false; \
             meta_nodes: 1 h:8086 h:8088 leader catching up  false",
        ),
        ("SHOW REPLICATION", "replication: 1 db0 autogen 1969-12-29T00:00:00Z 1 0 1m1s 1 (catching up)"),
        ("DROP SHARD 99", ""),
        ("DROP DATABASE db0", ""),
    ]);
    assert_eq!(*server.removed_shards.borrow(), [(ShardGroupId(1), ShardId(1))]);
}

#[test]
fn users_have_passwords_and_privileges() {
    let server = Server::new();
    server.check(&[
        ("SHOW USERS", ": "),
        ("CREATE USER u WITH PASSWORD 'p'", ""),
        ("CREATE USER u WITH PASSWORD 'p'", ""),
        ("CREATE USER u WITH PASSWORD 'q'", "error: user already exists"),
        ("CREATE USER u WITH PASSWORD 'p' WITH ALL PRIVILEGES", "error: user already exists"),
        ("CREATE USER \"\" WITH PASSWORD 'p'", "error: username required"),
        ("SET PASSWORD FOR nope = 'x'", "error: user not found"),
        ("SET PASSWORD FOR u = 'x'", ""),
        ("CREATE USER u WITH PASSWORD 'x'", ""),
        ("GRANT READ ON nope TO u", "error: database not found: nope"),
        ("GRANT READ ON db0 TO nope", "error: user not found"),
        ("GRANT READ ON db0 TO u", ""),
        ("GRANT WRITE ON db0 TO u", ""),
        ("SHOW GRANTS FOR u", ": db0 WRITE"),
        ("REVOKE READ ON db0 FROM u", ""),
        ("SHOW GRANTS FOR u", ": db0 WRITE"),
        ("GRANT ALL ON db0 TO u", ""),
        ("REVOKE READ ON db0 FROM u", ""),
        ("SHOW GRANTS FOR u", ": db0 WRITE"),
        ("REVOKE ALL ON db0 FROM u", ""),
        ("SHOW GRANTS FOR u", ": db0 NO PRIVILEGES"),
        ("SHOW GRANTS FOR nope", "error: user not found"),
        ("GRANT ALL TO u", ""),
        ("SHOW USERS", ": u true"),
        ("REVOKE ALL FROM u", ""),
    ]);
    server.check(&[("CREATE DATABASE secret", ""), ("SHOW DATABASES", "databases: db0, secret")]);
    server.check(&[("GRANT READ ON db0 TO u", "")]);
    assert_eq!(server.execute_as("SHOW DATABASES", "", Some("u")), "databases: db0");
    server.check(&[("DROP USER u", ""), ("DROP USER u", "error: user not found")]);
}

#[test]
fn continuous_queries_are_stored_with_qualified_names() {
    let create =
        "CREATE CONTINUOUS QUERY q ON db0 BEGIN SELECT mean(value) INTO x FROM cpu GROUP BY time(1m) END";
    Server::new().check(&[
        (create, ""),
        (create, ""),
        (
            "CREATE CONTINUOUS QUERY q ON db0 BEGIN SELECT mean(value) INTO y FROM cpu GROUP BY time(1m) END",
            "error: continuous query already exists",
        ),
        (
            "CREATE CONTINUOUS QUERY r ON db0 BEGIN SELECT mean(value) INTO \"year\".y FROM cpu \
             GROUP BY time(1m) END",
            "error: retention policy not found: db0.year",
        ),
        (
            "CREATE CONTINUOUS QUERY r ON db0 BEGIN SELECT mean(value) INTO y \
             FROM (SELECT value FROM \"year\".cpu) GROUP BY time(1m) END",
            "error: retention policy not found: db0.year",
        ),
        (
            "CREATE CONTINUOUS QUERY q ON nope BEGIN SELECT mean(value) INTO y FROM cpu \
             GROUP BY time(1m) END",
            "error: database not found: nope",
        ),
        (
            "SHOW CONTINUOUS QUERIES",
            "db0: q CREATE CONTINUOUS QUERY q ON db0 BEGIN SELECT mean(value) INTO db0.autogen.x FROM \
             db0.autogen.cpu GROUP BY time(1m) END",
        ),
        (
            "CREATE CONTINUOUS QUERY r ON db0 BEGIN SELECT sum(v) INTO y FROM cpu GROUP BY time(1m) \
             fill(carry) END",
            "error: sum(v) is not supported with fill(carry)",
        ),
        ("DROP CONTINUOUS QUERY nope ON db0", ""),
        ("DROP CONTINUOUS QUERY q ON nope", ""),
        ("DROP CONTINUOUS QUERY q ON db0", ""),
        ("SHOW CONTINUOUS QUERIES", "db0: "),
    ]);
}

#[test]
fn subscription_destinations_are_validated() {
    Server::new().check(&[
        ("SHOW SUBSCRIPTIONS", ""),
        (
            "CREATE SUBSCRIPTION s ON db0.autogen DESTINATIONS ALL 'udp://h:1', 'http://x'",
            "error: invalid subscription URL: http://x",
        ),
        (
            "CREATE SUBSCRIPTION s ON db0.nope DESTINATIONS ALL 'udp://h:1'",
            "error: retention policy not found: nope",
        ),
        ("CREATE SUBSCRIPTION s ON db0.autogen DESTINATIONS ALL 'udp://h:1', 'http://x:2'", ""),
        (
            "CREATE SUBSCRIPTION s ON db0.autogen DESTINATIONS ANY 'udp://h:1'",
            "error: subscription already exists",
        ),
        ("SHOW SUBSCRIPTIONS", "db0: autogen s ALL udp://h:1|http://x:2"),
        ("DROP SUBSCRIPTION nope ON db0.autogen", "error: subscription not found"),
        ("DROP SUBSCRIPTION s ON nope.autogen", "error: database not found: nope"),
        ("DROP SUBSCRIPTION s ON db0.autogen", ""),
    ]);
}

#[test]
fn durable_subscription_keeps_its_destinations_in_place() {
    let create =
        |name: &str, urls: &str| format!("CREATE SUBSCRIPTION {name} ON db0.autogen DESTINATIONS ALL {urls}");
    let alter = |name: &str, urls: &str| create(name, urls).replace("CREATE", "ALTER");
    Server::new().check(&[
        (
            &create("s", "'http://a', 'udp://b:1' DURABLE"),
            "error: invalid destination 2: the URL must start with http:// or https://",
        ),
        (
            &create("s", &(["'http://a'"; 17].join(",") + " DURABLE")),
            "error: a durable subscription must have 1 to 16 destinations",
        ),
        (&create("s", "'http://x@a', 'http://b?key=y' DURABLE"), ""),
        (&create("p", "'http://u:x@a:1'"), ""),
        (&create("s", "'http://a:1'"), "error: subscription already exists"),
        (&create("p", "'http://a' DURABLE"), "error: subscription already exists"),
        (&alter("nope", "'http://a'"), "error: subscription not found"),
        (
            &alter("p", "'http://a'"),
            "error: only a durable subscription can be altered; drop this one and create it again",
        ),
        (
            &alter("s", "'http://b'"),
            "error: the subscription has 2 destinations, and ALTER needs a URL for each; create another one \
             to add more",
        ),
        (
            &alter("s", "'http://b?key=z', 'http://c'"),
            "error: destination 2 would get the backlog of destination 1; keep the order of SHOW \
             SUBSCRIPTIONS",
        ),
        (
            &alter("s", "'http://[REDACTED]@a', 'http://b'"),
            "error: invalid destination 1: replace [REDACTED] with the secret",
        ),
        (&alter("s", "'http://z@a', 'http://c'"), ""),
        (
            "SHOW SUBSCRIPTIONS",
            "db0: autogen p ALL http://u:x@a:1, autogen s ALL DURABLE http://[REDACTED]@a|http://c",
        ),
        ("DROP SUBSCRIPTION s ON db0.autogen", ""),
        ("SHOW SUBSCRIPTIONS", "db0: autogen p ALL http://u:x@a:1"),
    ]);
}

#[test]
fn durable_subscription_is_refused_or_warns_unless_every_node_has_it() {
    let create = "CREATE SUBSCRIPTION s ON db0.autogen DESTINATIONS ALL 'http://a' DURABLE";
    let mut server = Server { down: Some(NodeId(1)), lagging: Some(NodeId(1)), ..Server::new() };
    server.source.meta.borrow_mut().feature_level = tidemark_meta::FEATURE_LEVEL;
    assert!(server.execute_as(create, "", None).starts_with("error: node h is unreachable"));
    server.down = None;
    let Ok(Statement::CreateSubscription(create)) = parse_statement(create) else { panic!("invalid") };
    let mut sink = CollectingSink::default();
    block_on(subscription::create(&server, &create, &mut sink)).expect("failed to create the subscription");
    assert!(format!("{:?}", sink.messages).contains("node h has not confirmed the subscription"));
}

#[test]
fn deletes_carry_their_pattern_and_its_known_matches() {
    use tidemark_engine::data::TagFilter;
    use tidemark_model::TimeRange;

    let server = Server::new();
    server.check(&[
        ("DELETE FROM /c|g/ WHERE host = 'server01' AND time < 10", ""),
        ("DROP MEASUREMENT cpu", ""),
        ("DROP SERIES FROM /nothing/", ""),
        (
            "DELETE FROM cpu WHERE value > 10",
            "error: shard 0: fields not supported in WHERE clause during deletion",
        ),
        ("DELETE WHERE nope = 10", "error: fields not supported in WHERE clause during deletion"),
        ("DELETE FROM cpu WHERE host", "error: invalid condition expression: host"),
        ("DELETE FROM cpu WHERE time != 0", "error: invalid time comparison operator: !="),
        (
            "DELETE FROM cpu WHERE time > 'abc'",
            "error: invalid operation: time and *influxql.StringLiteral are not compatible",
        ),
        ("DROP SERIES FROM cpu WHERE time > 0", "error: DROP SERIES doesn't support time in WHERE clause"),
    ]);
    assert_eq!(server.execute_as("DROP MEASUREMENT cpu", "nope", None), "error: database not found: nope");
    assert_eq!(server.execute_as("DELETE FROM cpu", "", None), "error: database not found: ");
    let deletes = server.deletes.borrow();
    let [range, measurement, unmatched] = deletes.as_slice() else { panic!("{deletes:?}") };
    let named = |pattern: &str| {
        TagFilter::any([TagFilter::Matches { name: "_name".into(), pattern: pattern.into() }])
    };
    let host = TagFilter::Equal { name: "host".into(), value: "server01".into() };
    assert_eq!(range.measurements, Some(vec!["cpu".into(), "gpu".into(), "notags".into()]));
    assert_eq!((&range.pattern, &range.series), (&Some(named("c|g")), &Some(host)));
    assert_eq!((&unmatched.pattern, &unmatched.measurements), (&Some(named("nothing")), &Some(Vec::new())));
    assert_eq!(range.time, TimeRange::new(TimeRange::ALL.start, 10));
    assert!(measurement.drops_measurements);
}

#[test]
fn queries_are_listed_and_killed() {
    Server::new().check(&[
        ("SHOW QUERIES", ": 1 SHOW QUERIES db0 9µs running, 2 SHOW QUERIES db0 1m1s running"),
        ("KILL QUERY 9999", "error: no such query id: 9999"),
    ]);
}

#[test]
fn show_full_queries_names_other_senders_only_to_an_admin() {
    let server = Server::new();
    server.check(&[
        ("CREATE USER root WITH PASSWORD 'x' WITH ALL PRIVILEGES", ""),
        ("CREATE USER u1 WITH PASSWORD 'x'", ""),
        ("GRANT READ ON db0 TO u1", ""),
    ]);
    let named = |user| {
        ["u1", "u2"].map(|name| server.execute_as("SHOW FULL QUERIES", "db0", Some(user)).contains(name))
    };
    assert_eq!([named("root"), named("u1")], [[true, true], [true, false]]);
}

#[test]
fn show_queries_names_nodes_and_warns_if_unreachable() {
    let server = Server { is_clustered: true, ..Server::new() };
    let mut sink = CollectingSink::default();
    let context = Context { user: None, now: 0, budget_bytes: 0, yield_budget: Default::default() };
    let statement = ResolvedStatement::new(Statement::ShowQueries { is_full: false }, "", "");
    block_on(execute(&statement, &context, &server.source, &server, &mut sink))
        .expect("failed to run SHOW QUERIES");
    assert_eq!(
        format_result(&sink),
        ": 1 1 h1:8088 SHOW QUERIES db0 9µs running, 2 2 h2:8088 SHOW QUERIES db0 1m1s running"
    );
    let columns = ["qid", "node_id", "tcp_host", "query", "database", "duration", "status"];
    assert!(sink.series[0].columns.iter().eq(columns.iter().map(|name| name.as_bytes())));
    let warning = "node h3:8088 is unreachable: its queries are not listed";
    assert_eq!(sink.messages, [("warning".to_owned(), warning.to_owned())]);
}

#[test]
fn a_user_sees_only_queries_on_readable_databases() {
    let server = Server::new();
    server.check(&[
        ("CREATE DATABASE db1", ""),
        ("CREATE USER u WITH PASSWORD 'p'", ""),
        ("GRANT READ ON db1 TO u", ""),
    ]);
    // The running queries are on db0.
    assert_eq!(server.execute_as("SHOW QUERIES", "db1", Some("u")), ": ");
    assert_eq!(server.execute_as("SHOW CONTINUOUS QUERIES", "db1", Some("u")), "db1: ");
    server.check(&[("GRANT READ ON db0 TO u", "")]);
    assert_eq!(server.execute_as("SHOW QUERIES", "db1", Some("u")).matches("running").count(), 2);
    assert_eq!(server.execute_as("SHOW CONTINUOUS QUERIES", "db1", Some("u")), "db0: ; db1: ");
}

#[test]
fn grants_queries_and_defaults_follow_a_rename() {
    let server = Server::new();
    let query = |on: &str, into: &str, from: &str| {
        let select = format!("SELECT max(v) INTO {into}.n FROM (SELECT v FROM {from}.a) GROUP BY time(1h)");
        format!("CREATE CONTINUOUS QUERY q ON {on} BEGIN {select} END")
    };
    server.check(&[
        ("CREATE DATABASE a", ""),
        ("CREATE USER u WITH PASSWORD 'p'", ""),
        ("GRANT READ ON a TO u", ""),
        (&query("db0", "db0.autogen", "a.autogen"), ""),
        (&query("a", "a.autogen", "db0.autogen"), ""),
        ("ALTER DATABASE a RENAME TO db0", "error: database already exists: db0"),
        ("ALTER DATABASE x RENAME TO y", "error: database not found: x"),
        ("ALTER DATABASE a RENAME TO \"a/b\"", "error: invalid name"),
        ("ALTER DATABASE a RENAME TO _internal", "error: a rename cannot involve the database _internal"),
        ("ALTER RETENTION POLICY x ON a RENAME TO y", "error: retention policy not found: x"),
        ("ALTER RETENTION POLICY autogen ON a RENAME TO autogen", "error: retention policy already exists"),
        ("ALTER DATABASE a RENAME TO b", ""),
        ("ALTER RETENTION POLICY autogen ON b RENAME TO r", ""),
        ("SHOW RETENTION POLICIES ON b", ": r 0s 168h0m0s 1 true"),
        ("SHOW GRANTS FOR u", ": b READ"),
    ]);
    let meta = server.meta();
    let texts = Vec::from_iter(meta.databases.iter().map(|it| it.continuous_queries[0].query.clone()));
    assert_eq!(texts, [query("db0", "db0.autogen", "b.r"), query("b", "b.r", "db0.autogen")]);
}

#[test]
fn write_limits_are_listed_only_while_they_are_set() {
    Server::new().check(&[
        ("CREATE DATABASE d WITH PAST LIMIT 1h NAME r", ""),
        ("CREATE DATABASE d WITH PAST LIMIT 1h NAME r", ""),
        (
            "CREATE DATABASE d WITH PAST LIMIT 2h NAME r",
            "error: retention policy conflicts with an existing policy",
        ),
        ("ALTER RETENTION POLICY r ON d FUTURE LIMIT 5m", ""),
        ("SHOW RETENTION POLICIES ON d", ": r 0s 168h0m0s 1 5m0s 1h0m0s true"),
        ("ALTER RETENTION POLICY r ON d PAST LIMIT INF FUTURE LIMIT 0s", ""),
        ("SHOW RETENTION POLICIES ON d", ": r 0s 168h0m0s 1 true"),
    ]);
}

#[test]
fn mistaken_field_drops_and_policy_deletes_delete_nothing() {
    let server = Server::new();
    server.check(&[
        ("DROP FIELD value, host FROM cpu", "error: host is a tag of cpu, not a field"),
        ("DROP FIELD time FROM cpu", "error: time is not a field; use DELETE to remove points"),
        ("DELETE FROM x.cpu", "error: retention policy not found: x"),
        ("DELETE FROM m, x.n", "error: mixed retention policies not supported, wanted \"\" got \"x\""),
    ]);
    assert!(server.deletes.borrow().is_empty());
}

#[test]
fn pattern_delete_during_an_upgrade_spares_unrelated_continuous_queries() {
    let mut server = Server::new();
    let create = "CREATE CONTINUOUS QUERY q ON db0 BEGIN SELECT sum(v) INTO n FROM m GROUP BY time(1h) END";
    server.check(&[(create, ""), ("DELETE FROM /nothing/", ""), ("DELETE FROM /^cp/", "")]);
    let sent = Vec::from_iter(server.deletes.take().into_iter().map(|it| (it.measurements, it.pattern)));
    assert_eq!(sent, [(Some(vec![b"cpu".to_vec()]), None)]);
    server.lagging = Some(NodeId(2));
    assert!(server.execute_as("DELETE FROM /^cp/", "db0", None).contains("node 2 is down or behind"));
    server.source.meta.borrow_mut().feature_level = tidemark_meta::Feature::DeletePatterns.level();
    server.check(&[("DELETE FROM /^cp/", "")]);
    assert_eq!(server.deletes.take().len(), 1);
}

#[test]
fn concurrent_rename_does_not_redirect_a_statement() {
    let swap = ["ALTER DATABASE a RENAME TO old", "ALTER DATABASE b RENAME TO a"];
    let policy_swap = [
        "ALTER RETENTION POLICY autogen ON a RENAME TO old",
        "ALTER RETENTION POLICY r ON a RENAME TO autogen",
    ];
    let query =
        "CREATE CONTINUOUS QUERY q ON db0 BEGIN SELECT max(v) INTO a.autogen.n FROM m GROUP BY time(1h) END";
    let check = |statement: &str, concurrent: &[&'static str], changed_name: &str| {
        let [server, expected] = [(); 2].map(|()| {
            let server = Server::new();
            server.source.meta.borrow_mut().feature_level = tidemark_meta::FEATURE_LEVEL;
            server.check(&[
                ("CREATE DATABASE a", ""),
                ("CREATE DATABASE b", ""),
                ("CREATE RETENTION POLICY r ON a DURATION 1d REPLICATION 1", ""),
                ("CREATE USER u WITH PASSWORD 'example'", ""),
            ]);
            server
        });
        server.concurrent.replace(concurrent.to_vec());
        server.check(&[(statement, &format!("error: {}", MetaError::NameChanged(changed_name.to_owned())))]);
        concurrent.iter().for_each(|text| expected.check(&[(text, "")]));
        assert_eq!(server.meta(), expected.meta(), "{statement}");
    };
    for statement in [
        "DROP DATABASE a",
        "ALTER DATABASE a RENAME TO c",
        "CREATE RETENTION POLICY s ON a DURATION 1d REPLICATION 1",
        "DROP CONTINUOUS QUERY q ON a",
        "GRANT ALL ON a TO u",
        "REVOKE ALL ON a FROM u",
    ] {
        check(statement, &swap, "a");
        check(statement, &swap[..1], "a");
        if !statement.starts_with("DROP") {
            check(statement, &["DROP DATABASE a", "CREATE DATABASE a"], "a");
        }
    }
    for statement in [
        "DROP RETENTION POLICY autogen ON a",
        "ALTER RETENTION POLICY autogen ON a DURATION 30d",
        "ALTER RETENTION POLICY autogen ON a RENAME TO s",
        "CREATE SUBSCRIPTION s ON a.autogen DESTINATIONS ALL 'udp://h:1'",
        "CREATE SUBSCRIPTION s ON a.autogen DESTINATIONS ALL 'http://h' DURABLE",
        "ALTER SUBSCRIPTION s ON a.autogen DESTINATIONS ALL 'http://h'",
        "DROP SUBSCRIPTION s ON a.autogen",
        query,
    ] {
        check(statement, &swap, "a");
        check(statement, &policy_swap, "a.autogen");
    }
}

#[test]
fn concurrent_repetition_of_a_statement_succeeds() {
    let server = Server::new();
    server.source.meta.borrow_mut().feature_level = tidemark_meta::FEATURE_LEVEL;
    for statement in [
        "CREATE DATABASE a",
        "CREATE RETENTION POLICY r ON a DURATION 1d REPLICATION 1",
        "DROP RETENTION POLICY r ON a",
        "DROP DATABASE a",
    ] {
        server.concurrent.replace(vec![statement]);
        server.check(&[(statement, "")]);
    }
}
