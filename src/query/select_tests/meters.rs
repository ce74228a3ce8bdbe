//! Tests the functions for meters and states.

use super::*;

fn check(lines: &str, cases: &[(&str, &str)]) {
    let source = source(lines, "");
    for (query, expected) in cases {
        let found = values(&source, &format!("SELECT {query}"));
        assert!(
            found == *expected || (found.contains("error") && found.contains(expected)),
            "{query}: {found}"
        );
    }
}

#[test]
fn condition_selects_steps_by_the_state_that_held_during_them() {
    let lines = "p,h=a mode=\"heat\" 5\np,h=a kwh=10 10\np,h=a kwh=11 20\np,h=a kwh=13,mode=\"water\" 30\n\
                 p,h=a kwh=17 40\np,h=b kwh=0 10\np,h=b kwh=100 40\np,h=aa mode=\"heat\" 0";
    check(
        lines,
        &[
            ("increase(kwh, mode = 'heat'), increase(kwh, mode = 'water') FROM p", "[[0,3,4"),
            ("increase(kwh, mode IS NULL), increase(kwh, h = 'a') FROM p", "[[0,100,7"),
            ("increase(kwh, mode = 'heat') FROM p WHERE time >= 25s AND kwh > 0", "[[25,2"),
            ("increase(kwh, mode = 'heat') FROM p WHERE time >= 25s ORDER BY time DESC", "[[25,2"),
            (
                "increase(kwh, mode = 'heat') FROM p WHERE time >= 20s AND time < 60s GROUP BY time(20s)",
                "[[20,3],[40,0",
            ),
            ("increase(kwh, mode = 'heat') FROM p WHERE h = 'b'", EMPTY),
            ("increase(kwh, date_part('second', time) / 25 = 1) FROM p WHERE h = 'a'", "[[0,6"),
            ("increase(kwh, typo = 'heat') FROM p", EMPTY),
            ("rate(kwh, 10s, mode = 'heat') FROM p", "[[0,1.5"),
            ("increase(kwh, date_part('second', time) < 25) FROM p", "[[0,1"),
            ("increase(k, m = 'heat') FROM (SELECT kwh AS k, mode AS m FROM p)", "[[0,3"),
            ("increase(kwh, mode) FROM p", "invalid condition expression"),
            ("increase(kwh, mode = 1) FROM p", "can never match"),
            ("increase(kwh, max(kwh) > 1) FROM p", "takes a tolerance"),
        ],
    );
}

#[test]
fn dip_within_the_tolerance_is_no_reset() {
    check(
        "m kwh=12060.001,n=9i 0\nm kwh=12060,n=8i 10\nm kwh=12061.001,n=10i 20\nm kwh=2,n=1i 30",
        &[
            ("round(increase(kwh)), round(increase(kwh, 0.001)) FROM m", "[[0,12063,3"),
            ("increase(n, 1), rate(n, 30s, 1), increase(n, 1, kwh > 0) FROM m", "[[0,2,2,2"),
            ("increase(n, -1) FROM m", "a tolerance of 0 or more"),
            ("rate(n, 1) FROM m", "must be a duration"),
        ],
    );
}

#[test]
fn time_weighted_sum_holds_values_up_to_their_age() {
    check(
        "m,h=a w=10,up=true 0\nm,h=a w=20,up=false 10\nm,h=a w=0,up=true 100\nm,h=b w=1 50",
        &[
            ("time_weighted_sum(w, 1s) FROM m WHERE time >= 5s AND time < 110s", "[[5,1910"),
            ("time_weighted_sum(w, 10s, 20s) FROM m WHERE time < 110s", "[[0,52"),
            ("time_weighted_sum(CAST(up AS integer), 1s) FROM m WHERE time < 105s", "[[0,15"),
            ("time_weighted_sum(CASE WHEN up THEN 1 END, 1s) FROM m WHERE time < 105s", "[[0,15"),
            (
                "time_weighted_sum(CASE WHEN up THEN w END / 10, 1s) FROM m WHERE time < 105s AND h = 'a'",
                "[[0,10",
            ),
            ("time_weighted_sum(w, 5) FROM m", "must be positive durations"),
        ],
    );
}

#[test]
fn integral_counts_only_the_selected_time() {
    check(
        "m v=0 0\nm v=40 40",
        &[
            (
                "integral(v) FROM m WHERE date_part('second', time) % 20 = 0 AND date_part('dow', time) = 4",
                "[[0,800",
            ),
            ("integral(v) FROM m WHERE date_part('second', time) % 20 = 0", "[[0,800"),
            (
                "integral(v) FROM m WHERE date_part('hour', time) = 0 AND date_part('second', time) < 10",
                "[[0,50",
            ),
            (
                "integral(v) FROM m WHERE date_part('hour', time) + date_part('second', time) >= 10 \
                 ORDER BY time DESC",
                "[[0,750",
            ),
        ],
    );
}

#[test]
fn lag_returns_the_previous_value_of_the_series() {
    check(
        "m,h=a v=1,s=\"on\" 0\nm,h=a s=\"on\" 10\nm,h=b v=4,s=\"off\" 20\nm,h=b v=9,s=\"off\" 30",
        &[
            ("v, lag(v) FROM m", "[[0,1,null],[20,4,1],[30,9,4"),
            ("s, lag(v) FROM m ORDER BY time DESC LIMIT 2 OFFSET 1", "[[20,\"off\",1],[10,\"on\",1"),
            ("s FROM m HAVING s != lag(s)", "[[20,\"off\""),
            ("v, lag(h) AS p FROM m HAVING p = 'a'", "[[20,4,\"a\""),
            ("count(p) FROM (SELECT v, lag(h) AS p FROM m) GROUP BY date_part('hour', time)", "[[0,2,0"),
            ("v, (time - lag(time)) / 1s FROM m LIMIT 2", "[[0,1,null],[20,4,20"),
            ("coalesce(gone, s), lag(v) FROM m LIMIT 1", "[[0,\"on\",null"),
            ("coalesce(last(gone), last(s)), increase(v) FROM m", "[[0,\"off\",5"),
            ("lag(lag(v)) FROM m OFFSET 2", "[[30,1"),
            ("lag(sum(v)) FROM m WHERE time < 30s GROUP BY time(10s)", "[[0,null],[10,1],[20,1"),
            (&format!("{}sqrt(v){} FROM m LIMIT 1", "lag(".repeat(30), ")".repeat(30)), "[[0,null"),
            ("v FROM m WHERE lag(v) > 1", "works only in the select list"),
            ("mean(lag(v)) FROM m", "works only in the select list"),
            ("mean(v) FROM m HAVING lag(v) > 1", "mixing aggregate and non-aggregate"),
        ],
    );
}

#[test]
fn week_after_a_clock_change_contains_its_start() {
    let lines = (0..24 * 50).map(|hour| format!("m used=1,kwh={hour} {}\n", 1_709_510_400 + hour * 3_600));
    let rest = "WHERE time >= '2024-03-18' AND time < '2024-04-08' GROUP BY time(1w, 4d) tz('Europe/Berlin')";
    check(
        String::from_iter(lines).trim_end(),
        &[
            (
                &format!("cumulative_sum(increase(kwh)) FROM m {rest}"),
                "[[1710716400,168],[1711321200,335],[1711922400,503",
            ),
            (
                &format!("sum(x) FROM (SELECT sum(used) AS x FROM m {rest}) {rest}"),
                "[[1710716400,168],[1711321200,167],[1711922400,168",
            ),
        ],
    );
}
