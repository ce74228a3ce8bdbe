//! For every length, offset and zone, each instant is in exactly one window, which contains its own start.

use super::case::{Case, Outcome, ensure};
use super::rows::{Sums, Table, check_same_rows};

/// Functions whose results for the parts of a time range add up.
const CALLS: &str = "count(v)|count(v)|count(v)|sum(v)|sum(i)|increase(c)|increase(k)|increase(c, 0.25)\
                     |increase(c, s = 'heat')|integral(v, 1h)|integral(i, 1m)|time_weighted_sum(v, 1h)\
                     |time_weighted_sum(i, 1m, {age})";

pub(super) fn tile_time(case: &Case) -> Outcome {
    let (random, data) = (&case.random, &case.data);
    let call = random.pick(CALLS).replace("{age}", &data.age(random));
    let (range, window, zone) = (data.range(random), data.window(random).clause(), &data.zone);
    // The first three leave the statement in InfluxQL, unless the call or the window is an extension.
    let filter = random.pick("||AND h != 'b'|AND r IS NOT NULL|AND date_part('hour', time) % 3 != 0");
    let tags = random.pick("|h|r|*");
    let (by_tags, by_windows) = match tags {
        "" => (String::new(), format!("GROUP BY {window}")),
        _ => (format!("GROUP BY {tags}"), format!("GROUP BY {window}, {tags}")),
    };
    let from = format!("FROM m WHERE {range} {filter}");
    let windows = |fill: &str, order: &str| {
        format!("SELECT {call} AS x {from} {by_windows} fill({fill}) ORDER BY time {order} {zone}")
    };

    let ascending = case.run_generated(&windows("none", "ASC"))?;
    let descending = case.run(&windows("none", "DESC"))?;
    let mut labels = Vec::new();
    for (order, sparse) in [("ASC", &ascending), ("DESC", &descending)] {
        let is_ordered = |a: i64, b: i64| if order == "ASC" { a < b } else { a > b };
        sparse.check_order(is_ordered)?;
        let whole = case.run(&format!("SELECT {call} AS x {from} {by_tags} ORDER BY time {order} {zone}"))?;
        sparse.totals().check_equals(&whole.totals(), "the sum of the windows")?;

        let filled = case.run(&windows("null", order))?;
        filled.check_order(is_ordered)?;
        check_filled(sparse, &filled)?;
        if call == "count(v)" && order == "ASC" {
            check_counts(&filled, &case.run(&format!("SELECT v {from} {by_tags} {zone}"))?)?;
        }
        let mut times = filled.times();
        times.values_mut().for_each(|times| times.sort_unstable());
        labels.push(times);
    }
    // The order of points with equal timestamps, and so their integral, depends on the direction.
    let depends_on_direction = call.starts_with("integral") && data.has_ties && tags != "*";
    if !depends_on_direction {
        check_same_rows(&ascending.rows, &descending.rows)?;
        ensure(labels[0] == labels[1], || format!("the labels differ by direction: {labels:?}"))?;
    }

    let inner = format!("SELECT {call} AS x {from} {by_windows} fill(none) {zone}");
    let order = if depends_on_direction { "ASC" } else { random.pick("ASC|DESC") };
    let regrouped = case.run(&format!(
        "SELECT sum(x) AS x FROM ({inner}) WHERE {range} {by_windows} fill(none) ORDER BY time {order} {zone}"
    ))?;
    check_same_rows(&ascending.rows, &regrouped.rows)
}

/// Checks that `fill(null)` keeps each window and its value, and adds only empty ones.
fn check_filled(sparse: &Table, filled: &Table) -> Outcome {
    let labels = filled.times();
    for row in &sparse.rows {
        let is_kept = labels.get(&row.series(&sparse.tags)).is_some_and(|times| times.contains(&row.time));
        ensure(is_kept, || format!("fill(null) lacks {row}"))?;
    }
    filled.by_window().check_equals(&sparse.by_window(), "fill(null)")
}

/// Checks that each window, in ascending order, counts the points from its label up to the next label.
fn check_counts(counts: &Table, points: &Table) -> Outcome {
    let labels = counts.times();
    let mut expected = Sums::default();
    for point in &points.rows {
        let series = point.series(&points.tags);
        let label = labels.get(&series).and_then(|times| times.iter().rfind(|label| **label <= point.time));
        ensure(label.is_some(), || format!("no window starts at or before {point}"))?;
        expected.add(label.map(|label| (format!("{series} time={label}"), 1.0)));
    }
    counts.by_window().check_equals(&expected, "the points between the labels")
}
