//! `compare`: compares, value by value, the responses that `query --save` stored for two servers.
//!
//! Floats may differ by a few units in the last place, because servers sum in different orders. InfluxDB 1.6
//! leaves `"partial": true` on a complete series of more than 10,000 rows (1.8 and Tidemark do not), so such
//! responses are counted separately. Random rows, and optionally ties, are normalized first; see
//! [`normalize`]. Every other difference is reported.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::Value;

use crate::functions::{self, Varies};

#[derive(Args)]
pub struct Options {
    /// Directory with the first server's responses.
    left: PathBuf,
    /// Directory with the second server's responses.
    right: PathBuf,
    /// Maximum difference between two floats, in units in the last place.
    #[arg(long, default_value_t = 16)]
    ulp: u64,
    /// Ignores the order of points with equal timestamps, which can differ from InfluxDB's.
    #[arg(long)]
    ignore_ties: bool,
    /// Ignores responses that only the second directory has.
    #[arg(long)]
    subset: bool,
}

pub fn run(options: &Options) -> Result<(), String> {
    let names = names_in(&options.left)?;
    if names.is_empty() {
        return Err(format!("{}: no saved responses", options.left.display()));
    }
    if !options.subset
        && let Some(name) = names_in(&options.right)?.iter().find(|name| names.binary_search(name).is_err())
    {
        return Err(format!("{}: missing from the other directory", options.right.join(name).display()));
    }
    let (mut different_count, mut stale_flags) = (0, 0);
    let templates = functions::templates();
    for name in &names {
        let (mut left, mut right) = (read(&options.left.join(name))?, read(&options.right.join(name))?);
        stale_flags += u32::from(remove_stale_partial_flags(&mut left, &mut right));
        let template = templates.iter().find(|template| *name == *format!("{}-0.json", template.name));
        for response in [&mut left, &mut right] {
            normalize(response, template.map_or(Varies::Never, |it| it.varies), options.ignore_ties);
        }
        if let Some(description) = difference(&left, &right, options.ulp, "") {
            different_count += 1;
            println!("{}: {description}", name.to_string_lossy());
        }
    }
    println!("{} responses, {different_count} different", names.len());
    if stale_flags > 0 {
        println!("{stale_flags} with a stale \"partial\": true on a series of more than {CHUNK_ROWS} rows");
    }
    if different_count == 0 { Ok(()) } else { Err("responses differ".to_owned()) }
}

/// Returns the sorted file names in a directory.
fn names_in(dir: &Path) -> Result<Vec<OsString>, String> {
    let with_path = |error: std::io::Error| format!("failed to list {}: {error}", dir.display());
    let entries = std::fs::read_dir(dir).map_err(with_path)?;
    let mut names: Vec<_> =
        entries.map(|entry| Ok(entry?.file_name())).collect::<Result<_, _>>().map_err(with_path)?;
    names.sort();
    Ok(names)
}

fn read(path: &Path) -> Result<Value, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("failed to read {}: {error}", path.display()))?;
    serde_json::from_slice(&bytes)
        .map_err(|error| format!("failed to parse {} as JSON: {error}", path.display()))
}

fn series(response: &mut Value) -> impl Iterator<Item = &mut serde_json::Map<String, Value>> {
    fn items<'a>(value: &'a mut Value, name: &str) -> impl Iterator<Item = &'a mut Value> {
        value.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten()
    }
    items(response, "results").flat_map(|result| items(result, "series")).filter_map(Value::as_object_mut)
}

/// Removes the parts of a response in which correct servers may differ. If the choice of rows varies, only
/// their number remains. Otherwise, `ignore_ties` sorts each run of rows with equal timestamps.
fn normalize(response: &mut Value, varies: Varies, ignore_ties: bool) {
    if varies == Varies::SeriesOrder
        && let Some(Value::Array(series)) = response.pointer_mut("/results/0/series")
    {
        series.sort_by_cached_key(|series| series["tags"].to_string());
    }
    for rows in series(response).filter_map(|series| series.get_mut("values")?.as_array_mut()) {
        match (varies, ignore_ties) {
            (Varies::Always, _) | (Varies::Ties, true) => rows.fill(Value::Null),
            (_, true) => {
                for ties in rows.chunk_by_mut(|a, b| a[0] == b[0]) {
                    ties.sort_by_cached_key(Value::to_string);
                }
            }
            (_, false) => {}
        }
    }
}

/// The number of rows in a server's internal result chunk. InfluxDB 1.6 concatenates the chunks but keeps the
/// first one's `partial` flag.
const CHUNK_ROWS: usize = 10_000;

/// Removes the `partial` flag from each series that is longer than one chunk and has the flag in only one
/// response. Returns whether any flag was removed.
fn remove_stale_partial_flags(left: &mut Value, right: &mut Value) -> bool {
    let mut removed_any = false;
    for (left, right) in series(left).zip(series(right)) {
        let (marked, other) = if left.contains_key("partial") { (left, right) } else { (right, left) };
        let rows = marked.get("values").and_then(Value::as_array).map_or(0, Vec::len);
        if rows > CHUNK_ROWS
            && marked.get("partial") == Some(&Value::Bool(true))
            && !other.contains_key("partial")
        {
            marked.remove("partial");
            removed_any = true;
        }
    }
    removed_any
}

/// Describes the first difference between two JSON values, if there is one. `at` is their path in the
/// response, such as `.results[0]`. Floats that are at most `ulp` units in the last place apart are equal.
fn difference(left: &Value, right: &Value, ulp: u64, at: &str) -> Option<String> {
    match (left, right) {
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => left
            .iter()
            .zip(right)
            .enumerate()
            .find_map(|(index, (left, right))| difference(left, right, ulp, &format!("{at}[{index}]"))),
        (Value::Object(left), Value::Object(right)) => {
            let mut missing = right.keys().filter(|key| !left.contains_key(*key));
            let differing = left.iter().find_map(|(key, value)| match right.get(key) {
                Some(other) => difference(value, other, ulp, &format!("{at}.{key}")),
                None => Some(format!("{at}.{key} is missing on the right")),
            });
            differing.or_else(|| missing.next().map(|key| format!("{at}.{key} is missing on the left")))
        }
        (Value::Number(left), Value::Number(right)) if left == right => None,
        (Value::Number(left), Value::Number(right)) => {
            let near = match (left.as_f64(), right.as_f64()) {
                (Some(a), Some(b)) => !(left.is_i64() && right.is_i64()) && ulp_distance(a, b) <= ulp,
                _ => false,
            };
            (!near).then(|| format!("{at}: {left} and {right}"))
        }
        _ if left == right => None,
        (Value::Array(left), Value::Array(right)) => {
            Some(format!("{at}: {} and {} items", left.len(), right.len()))
        }
        _ => Some(format!("{at}: {} and {}", abbreviate(left), abbreviate(right))),
    }
}

fn abbreviate(value: &Value) -> String {
    value.to_string().chars().take(80).collect()
}

/// Returns the distance between two floats in units in the last place.
fn ulp_distance(a: f64, b: f64) -> u64 {
    let ordered = |value: f64| {
        let bits = value.to_bits() as i64;
        if bits < 0 { i64::MIN.wrapping_sub(bits) } else { bits }
    };
    ordered(a).abs_diff(ordered(b))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_last_bits_of_floats_may_differ() {
        let near = f64::from_bits(1.5f64.to_bits() + 3);
        assert_eq!(difference(&json!([1, 1.5, "a"]), &json!([1, near, "a"]), 16, ""), None);
        assert!(difference(&json!([1.5]), &json!([near]), 2, "").is_some());
        assert!(
            difference(&json!({"v": [1]}), &json!({"v": [2]}), 16, "")
                .is_some_and(|at| at.starts_with(".v[0]"))
        );
        assert!(difference(&json!([1]), &json!([1, 2]), 16, "").is_some());
        assert!(difference(&json!(null), &json!(0), 16, "").is_some());
        assert_eq!(ulp_distance(0.0, -0.0), 0);
        assert_eq!(ulp_distance(f64::from_bits(2), -f64::from_bits(3)), 5);
        assert_eq!(ulp_distance(-1.0, f64::from_bits((-1.0f64).to_bits() + 4)), 4);
    }

    #[test]
    fn ulp_tolerance_applies_only_to_floats() {
        let apart = |steps: u64| f64::from_bits(1.5f64.to_bits() + steps);
        assert_eq!(difference(&json!(1.5), &json!(apart(16)), 16, ""), None);
        let text = difference(&json!({"v": [0, 1.5]}), &json!({"v": [0, apart(17)]}), 16, "")
            .expect("the floats should differ");
        assert!(text.starts_with(".v[1]: 1.5 and 1.5"), "{text}");
        let large = 9_007_199_254_740_993i64;
        assert!(difference(&json!(large), &json!(large + 1), 16, "").is_some());
        assert_eq!(
            difference(&json!(2), &json!(2.0), 16, ""),
            None,
            "a whole float may be written as an integer"
        );
    }

    /// Calls [`run`] on two directories that contain the given (name, content) files.
    fn compare_dirs(left: &[(&str, &str)], right: &[(&str, &str)]) -> Result<(), String> {
        static RUNS: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        let run_number = RUNS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let dir = std::env::temp_dir().join(format!("compare-{}-{run_number}", std::process::id()));
        for (side, files) in [("left", left), ("right", right)] {
            std::fs::create_dir_all(dir.join(side)).expect("failed to create the directory");
            for (name, text) in files {
                std::fs::write(dir.join(side).join(name), text).expect("failed to write the response file");
            }
        }
        let options = Options {
            left: dir.join("left"),
            right: dir.join("right"),
            ulp: 16,
            ignore_ties: false,
            subset: false,
        };
        let result = run(&options);
        std::fs::remove_dir_all(dir).expect("failed to remove the directory");
        result
    }

    #[test]
    fn both_directories_must_have_the_same_responses() {
        let (one, other) = (("a", "{\"v\":[1]}"), ("b", "{}"));
        assert_eq!(compare_dirs(&[one, other], &[other, one]), Ok(()));
        let many = ["c", "a", "e", "b", "d"].map(|name| (name, "{}"));
        assert_eq!(compare_dirs(&many, &many), Ok(()));
        assert_eq!(compare_dirs(&[one], &[("a", "{\"v\":[2]}")]), Err("responses differ".to_owned()));
        assert!(compare_dirs(&[one, other], &[one, ("b", "[]")]).is_err());
        assert!(compare_dirs(&[one, other], &[one]).is_err_and(|error| error.contains("right/b")));
        assert!(
            compare_dirs(&[one], &[one, other])
                .is_err_and(|error| error.ends_with("right/b: missing from the other directory"))
        );
        assert!(compare_dirs(&[], &[]).is_err_and(|error| error.ends_with("left: no saved responses")));
        assert!(compare_dirs(&[("a", "no JSON")], &[one]).is_err());
    }

    #[test]
    fn only_ties_and_random_rows_are_normalized() {
        let agrees = |rows: Value, varies, ignore_ties| {
            let [left, right] = [json!([[1, 5], [1, 6], [2, 7]]), rows].map(|rows| {
                let mut response = json!({"results": [{"series": [{"values": rows}]}]});
                normalize(&mut response, varies, ignore_ties);
                response
            });
            left == right
        };
        assert!(agrees(json!([[1, 6], [1, 5], [2, 7]]), Varies::Never, true));
        assert!(!agrees(json!([[1, 6], [1, 5], [2, 7]]), Varies::Ties, false));
        assert!(!agrees(json!([[2, 7], [1, 5], [1, 6]]), Varies::Never, true));
        assert!(agrees(json!([[1, 0], [1, 0], [2, 0]]), Varies::Ties, true));
        assert!(agrees(json!([[3, 0], [4, 0], [5, 0]]), Varies::Always, false));
        assert!(!agrees(json!([[1, 5]]), Varies::Always, false));
    }

    #[test]
    fn missing_key_is_reported_for_either_side() {
        let (less, more) = (json!({"a": 1}), json!({"a": 1, "b": 2}));
        assert_eq!(difference(&less, &more, 16, "").as_deref(), Some(".b is missing on the left"));
        assert_eq!(difference(&more, &less, 16, "").as_deref(), Some(".b is missing on the right"));
    }

    #[test]
    fn partial_flag_is_ignored_only_on_long_series() {
        let response = |rows: usize, is_partial: bool| {
            let mut series = json!({"name": "cpu", "values": vec![json!([1, 2]); rows]});
            if is_partial {
                series["partial"] = json!(true);
            }
            json!({"results": [{"statement_id": 0, "series": [series]}]})
        };
        let compared = |mut left: Value, mut right: Value| {
            (remove_stale_partial_flags(&mut left, &mut right), difference(&left, &right, 16, "").is_some())
        };
        assert_eq!(compared(response(10_001, false), response(10_001, true)), (true, false));
        assert_eq!(compared(response(10_001, true), response(10_001, false)), (true, false));
        assert_eq!(compared(response(10_000, false), response(10_000, true)), (false, true));
        assert_eq!(compared(response(10_001, true), response(10_001, true)), (false, false));
        assert!(compared(response(10_001, true), response(10_002, false)).1);
    }
}
