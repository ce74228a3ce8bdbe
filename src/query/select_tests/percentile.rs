//! Tests that a window with too few points for a percentile is like an empty one.

use super::*;

#[test]
fn later_windows_and_series_are_returned() {
    // Each word is a series and each letter a window: V has a percentile, E has too few points for one, and N
    // has no points. The expected output lists each series' window numbers, with `-` after a null window.
    for (series, clauses, expected) in [
        ("VEV", "fill(none)", "s0:0,2"),
        ("VEEV", "fill(none)", "s0:0,3"),
        ("EV", "fill(none)", "s0:1"),
        ("V E V", "fill(none)", "s0:0 s2:0"),
        ("V E E V", "fill(none)", "s0:0 s3:0"),
        ("VE EV", "", "s0:0,1- s1:0-,1"),
        ("VEE EEV", "", "s0:0,1-,2- s1:0-,1-,2"),
        ("VEE EVE", "", "s0:0,1-,2- s1:0-,1,2-"),
        ("VNE EEV", "", "s0:0,1-,2- s1:0-,1-,2"),
        ("VEE EEV", "ORDER BY time DESC", "s1:2,1-,0- s0:2-,1-,0"),
    ] {
        let mut lines = String::new();
        for (series_index, windows) in series.split(' ').enumerate() {
            for (window, kind) in windows.bytes().enumerate() {
                let points = [(b'V', 10), (b'E', 1)]
                    .iter()
                    .find(|(letter, _)| *letter == kind)
                    .map_or(0, |entry| entry.1);
                (0..points).for_each(|point| {
                    lines += &format!("m,t=s{series_index} v={point} {}\n", window * 100 + point);
                });
            }
        }
        let end = series.split(' ').next().map_or(0, str::len) * 100;
        let text = query_json(
            &source(&lines, ""),
            &format!(
                "SELECT percentile(v, 10) FROM m WHERE time >= 0s AND time < {end}s \
                 GROUP BY time(100s), t {clauses}"
            ),
        );
        let json: serde_json::Value = serde_json::from_str(&text).expect("failed to parse the JSON response");
        let windows = |entry: &serde_json::Value| {
            let labels = entry["values"].as_array().expect("`values` is not an array").iter().map(|row| {
                let window = row[0].as_i64().expect("time is not an integer") / 100;
                format!("{window}{}", if row[1].is_null() { "-" } else { "" })
            });
            format!(
                "{}:{}",
                entry["tags"]["t"].as_str().expect("series has no tag `t`"),
                labels.collect::<Vec<_>>().join(",")
            )
        };
        let entry = json["results"][0]["series"].as_array().into_iter().flatten().map(windows);
        assert_eq!(entry.collect::<Vec<_>>().join(" "), expected, "{series} {clauses}");
    }
}

#[test]
fn nested_call_skips_a_window_without_a_percentile() {
    // The first window has too few points for the percentile.
    let lines: String = (0..30).map(|at| format!("p v={at},w={at} {}\n", 10 + at * 3)).collect();
    let source = source(&lines, "");
    let clauses = "FROM p WHERE time >= 0s AND time < 100s GROUP BY time(20s)";
    assert_eq!(
        values(&source, &format!("SELECT difference(percentile(v, 8)), difference(max(w)) {clauses}")),
        "[[20,null,6],[40,null,7],[60,7,7],[80,null,6"
    );
}

#[test]
fn windows_without_a_percentile_do_not_repeat() {
    // Eight windows; those before the last have too few points for the percentile.
    let lines: String = (0..7)
        .map(|window| format!("m v={window},w=1 {}\n", window * 10))
        .chain((0..10).map(|point| format!("m v={point},w=1 {}\n", 70 + point)))
        .collect();
    let source = source(&lines, "");
    let clauses = "FROM m WHERE time >= 0s AND time < 80s GROUP BY time(10s)";
    assert_eq!(
        values(&source, &format!("SELECT last(w), percentile(v, 10) {clauses}")),
        "[[0,1,null],[10,1,null],[20,1,null],[30,1,null],[40,1,null],[50,1,null],[60,1,null],[70,1,0"
    );
}
