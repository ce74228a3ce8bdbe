//! Tests of statements on a node that has missed a metadata change.

use std::time::Duration;

use futures_lite::future::zip;

use crate::field_types::cells;
use crate::outages::{node, start_stable_cluster};
use crate::repair::simulate_cluster;

const CREATE_USER: &str = "CREATE USER guest WITH PASSWORD 'example'";

#[test]
fn former_admin_changes_nothing_through_a_lagging_node() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let (first, lagging) = (node(&world, 0), node(&world, 2));
        for name in ["root", "former"] {
            cells(&first, &format!("CREATE USER {name} WITH PASSWORD 'example' WITH ALL PRIVILEGES")).await;
        }
        world.partition(&world.links_of(2), cells(&first, "REVOKE ALL PRIVILEGES FROM former")).await;
        let error = lagging.query_as(Some("former"), 0, "DROP DATABASE db").await.err().unwrap_or_default();
        assert!(error.contains("requires admin"), "{error}");
    });
}

#[test]
fn change_through_a_lagging_node_builds_on_what_it_missed() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let (first, lagging) = (node(&world, 0), node(&world, 2));
        cells(&first, &format!("{CREATE_USER}; GRANT ALL ON db TO guest")).await;
        for (missed, statement, listing, expected) in [
            ("REVOKE ALL ON db FROM guest", "REVOKE WRITE ON db FROM guest", "SHOW GRANTS FOR guest", "NO "),
            ("DROP USER guest", CREATE_USER, "SHOW USERS", "guest"),
            (
                "CREATE RETENTION POLICY raw ON db DURATION 0s REPLICATION 3 DEFAULT",
                "CREATE CONTINUOUS QUERY q ON db BEGIN SELECT max(v) INTO n FROM m GROUP BY time(1h) END",
                "SHOW CONTINUOUS QUERIES",
                "db.raw.m",
            ),
        ] {
            world.partition(&world.links_of(2), cells(&first, missed)).await;
            zip(world.isolate(2, Duration::from_secs(2)), cells(&lagging, statement)).await;
            let listed = cells(&first, listing).await;
            assert!(listed.contains(expected), "{statement}: {listed}");
        }
    });
}

#[test]
fn concurrent_revocations_both_take_effect() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let (second, third) = (node(&world, 1), node(&world, 2));
        cells(&second, &format!("{CREATE_USER}; GRANT ALL ON db TO guest")).await;
        zip(cells(&second, "REVOKE READ ON db FROM guest"), cells(&third, "REVOKE WRITE ON db FROM guest"))
            .await;
        assert_eq!(cells(&second, "SHOW GRANTS FOR guest").await, "db NO PRIVILEGES");
    });
}

/// Abandons `first` while all disks are stalled, and runs `second`, which changes nothing yet, on the last of
/// `nodes`. Then checks that the result of `listing` contains `expected`.
fn check_order(nodes: usize, [first, second, listing, expected]: [&'static str; 4]) {
    simulate_cluster(async move |world| {
        let runtime = world.simulation.runtime();
        for index in 0..nodes {
            world.start(index, 2).await.expect("failed to start the node");
        }
        let (one, other) = (node(&world, 0), node(&world, nodes - 1));
        cells(&one, &format!("CREATE DATABASE db; {CREATE_USER}")).await;
        runtime.sleep(Duration::from_secs(10)).await;
        (0..nodes).for_each(|index| world.disk(index).pause());
        assert!(runtime.timeout(Duration::from_millis(200), one.query(0, first)).await.is_none(), "{first}");
        let resume = async {
            runtime.sleep(Duration::from_millis(if nodes == 1 { 3_000 } else { 300 })).await;
            (0..nodes).for_each(|index| world.disk(index).resume());
        };
        zip(cells(&other, second), resume).await;
        runtime.sleep(Duration::from_secs(5)).await;
        let listed = cells(&one, listing).await;
        assert!(listed.contains(expected), "{second} on {nodes} nodes: {listed}");
    });
}

#[test]
fn statement_is_not_overtaken_by_the_one_that_it_undoes() {
    for case in [
        [
            "ALTER RETENTION POLICY autogen ON db DURATION 30d",
            "ALTER RETENTION POLICY autogen ON db DURATION INF",
            "SHOW RETENTION POLICIES ON db",
            "autogen 0s",
        ],
        ["ALTER DATABASE db RENAME TO other", "CREATE DATABASE db", "SHOW DATABASES", "db"],
        ["GRANT ALL ON db TO guest", "REVOKE ALL ON db FROM guest", "SHOW GRANTS FOR guest", "NO PRIVILEGES"],
    ] {
        check_order(1, case);
        check_order(3, case);
    }
}
