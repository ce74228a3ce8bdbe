//! Complementary selections of steps and durations add up to the whole.
//!
//! A *partition* is a list of conditions, separated by `;`, of which exactly one holds at any time.

use super::case::{Case, Outcome};
use super::data::{HOUR, MINUTE};
use super::rows::{Sums, Table};

/// A comparison with a field that has no value yet is false, so null is a part of its own.
const BY_FIELD: &str = "s = 'heat'; s != 'heat'; s IS NULL\
    |s = 'heat'; s = 'cool'; s = 'off'; s IS NULL\
    |s IN ('heat', 'cool'); s NOT IN ('heat', 'cool'); s IS NULL\
    |s =~ /o/; s = 'heat' OR s IS NULL\
    |s IS NULL; s IS NOT NULL\
    |b = true; b = false; b IS NULL\
    |v > 2; v <= 2; v IS NULL\
    |c > 5; c <= 5; c IS NULL\
    |i / 2 > 1.2; i <= 2; i IS NULL\
    |v > i; v <= i; v IS NULL OR i IS NULL\
    |coalesce(u, 0) < 4; coalesce(u, 0) >= 4\
    |CASE WHEN b = true THEN 1 ELSE 0 END = 1; CASE WHEN b = true THEN 1 ELSE 0 END = 0";

const BY_TAG: &str = "h = 'a'; h != 'a'|r = 'x'; r = 'y'; r = ''|h =~ /[ab]/; h !~ /[ab]/\
    |h IN ('a', 'd'); h NOT IN ('a', 'd')|r IS NULL; r IS NOT NULL";

fn by_time(case: &Case) -> String {
    let (random, step) = (&case.random, case.data.step);
    // A schedule is evaluated once per unit, so short units need short ranges.
    let parts = [("second", 60), ("minute", 60), ("hour", 24), ("hour", 24), ("dow", 7), ("day", 31)];
    let parts = match step {
        ..MINUTE => &parts[..3],
        MINUTE..=HOUR => &parts[1..],
        _ => &parts[2..],
    };
    let (part, count) = *random.choose(parts);
    let (x, hour) = (format!("date_part('{part}', time)"), "date_part('hour', time)");
    let low = 1 + random.below(count - 1);
    let high = low + random.below(count - low) + 1;
    match random.below(6) {
        0 => format!("{x} < {low}; {x} >= {low}"),
        1 => format!("{x} >= {low} AND {x} < {high}; {x} < {low} OR {x} >= {high}"),
        2 => format!("{x} % 3 = 0; {x} % 3 = 1; {x} % 3 = 2"),
        3 => format!("{x} IN (0, 2, {low}); {x} NOT IN (0, 2, {low})"),
        4 => format!("{x} < {low} AND {hour} < 3; {x} < {low} AND {hour} >= 3; {x} >= {low}"),
        _ => {
            let x = format!("date_part('{}', time)", random.pick("isodow|doy|week|month|quarter|year"));
            format!("{x} % 2 = 0; {x} % 2 = 1")
        }
    }
}

/// Returns the conditions of a partition, which is sometimes the product of two.
fn conditions(case: &Case, partition: impl Fn() -> String) -> Vec<String> {
    let split = || Vec::from_iter(partition().split(';').map(|it| it.trim().to_owned()));
    let first = split();
    if case.random.percent(85) {
        return first;
    }
    let second = split();
    first.iter().flat_map(|a| second.iter().map(move |b| format!("({a}) AND ({b})"))).collect()
}

pub(super) fn add_up(case: &Case) -> Outcome {
    let (random, data) = (&case.random, &case.data);
    let (function, arguments) = match random.below(10) {
        0 | 1 => ("integral", random.pick("v|v, 1h|i, 1m").to_owned()),
        2 | 3 => ("time_weighted_sum", random.pick("v, 1h|i, 1m").to_owned()),
        4 => ("time_weighted_sum", format!("v, 1h, {}", data.age(random))),
        _ => ("increase", random.pick("c|k|u|c, 0|c, 0.25|c, 0.5|k, 1|v, 2").to_owned()),
    };
    let is_integral = function == "integral";
    let is_argument = function == "increase" && random.percent(70);
    let conditions = conditions(case, || match random.below(5) {
        0..=2 if is_argument => random.pick(BY_FIELD).to_owned(),
        // An integral connects the points of all of a group's series, so it has no parts by tag.
        3 if !is_integral => random.pick(BY_TAG).to_owned(),
        // Without a longer part, minutes and seconds remove the points of an integral.
        _ if is_integral => by_time(case).replace("date_part(", "0 * date_part('year', time) + date_part("),
        _ => by_time(case),
    });

    let has_windows = random.percent(50);
    let window = if has_windows { data.window(random).clause() } else { String::new() };
    let mut groups = vec![window.as_str(), random.pick("|h|r|*")];
    groups.retain(|group| !group.is_empty());
    let groups = if groups.is_empty() { String::new() } else { format!("GROUP BY {}", groups.join(", ")) };
    let fill = if has_windows { random.pick("|fill(none)|fill(0)") } else { "" };
    let zone = if random.percent(85) { data.zone.as_str() } else { "" };
    let rest = format!("{groups} {fill} {} {zone}", random.pick("||ORDER BY time DESC"));
    let filter = random.pick("||||AND h != 'b'|AND k > 3|AND i != 2");
    let from = format!("FROM m WHERE {} {filter}", data.range(random));

    // Without a schedule, `integral` gives the area over empty windows to the next window with a point.
    let sums = |table: Table| if has_windows && !is_integral { table.by_window() } else { table.totals() };
    let whole = sums(case.run_generated(&format!("SELECT {function}({arguments}) AS x {from} {rest}"))?);
    let mut parts = Sums::default();
    for condition in &conditions {
        parts.merge(sums(case.run(&if is_argument {
            format!("SELECT {function}({arguments}, {condition}) AS x {from} {rest}")
        } else {
            format!("SELECT {function}({arguments}) AS x {from} AND ({condition}) {rest}")
        })?));
    }
    parts.check_equals(&whole, "the sum of the parts")?;
    if !is_argument {
        return Ok(());
    }

    // Calls with different conditions must not affect each other in one statement.
    let calls = conditions.iter().map(|it| format!("coalesce({function}({arguments}, {it}), 0)"));
    let together = case.run(&format!("SELECT {} AS x {from} {rest}", Vec::from_iter(calls).join(" + ")))?;
    sums(together).check_equals(&whole, "the sum of the calls")
}
