//! Tests names whose type has changed, in queries that read the last point before their time range.

use std::collections::BTreeSet;

use super::*;

#[test]
fn earlier_types_do_not_hide_the_values_in_the_time_range() {
    let source =
        source("m s=1i,h=\"a\",n=1.5,gone=7 10\nm,h=a s=\"on\",c=5 34560000\nm,h=a c=9,n=2i 34560060", "");
    let check = |columns: &str, rest: &str, expected: &str| {
        let query = format!("SELECT {columns} FROM m WHERE time >= 400d AND time < 400d + 2m {rest}");
        assert_eq!(values(&source, &query), expected, "{query}");
    };
    let carry = "GROUP BY time(1m) fill(carry)";
    check("last(s)", carry, r#"[[34560000,"on"],[34560060,"on""#);
    check("last(n), last(gone)", carry, "[[34560000,1.5,7],[34560060,2,7");
    check("max(c), increase(c)", "AND h::tag = 'a'", "[[34560000,9,4");
    check("last(h::field)", carry, r#"[[34560000,"a"],[34560060,"a""#);
}

#[test]
fn ambiguous_earlier_types_need_a_cast() {
    let source = source(
        "m s=1i,h=5,b=0,n=1.5,v=1 10\nm,h=a s=\"on\",b=true,n=2i,v=2 604810\no s=2.5,w=1 10\n\
         p s=3,x=3 10\np s=\"now\",x=true 2592000\n\
         q,h=a s=\"on\",v=7,x=2.5 2592070\nr t=\"old\",h=5,r.t=42 10\nr t=true 604810\n\
         w b=3 2592070\nu h=5,v=1 10\nu,h=a v=7 2592070",
        "o,s=x v=1 10\nq s=1 10",
    );
    let run = |select: &str, filter: &str| {
        let range = "time >= 30d + 1m AND time < 30d + 2m";
        values(&source, &format!("SELECT {select} WHERE {range} {filter} GROUP BY time(1m) fill(carry)"))
    };
    for (select, filter, expected) in [
        ("last(s) FROM m", "", "write s::integer or s::string"),
        ("last(s::field) FROM m", "", "write s::integer or s::string"),
        ("last(/^s/) FROM m", "", "has several types"),
        ("last(m.s), last(o.w) FROM m, o", "", r#"write \"m.s\"::integer or"#),
        ("last(CASE WHEN v > 0 THEN s END) FROM m", "", "s has several types"),
        ("max(b) FROM m", "", "write b::float or b::boolean"),
        ("last(v) FROM m", "AND h = 'a'", "write h::float or h::tag"),
        ("last(s::string), last(s::integer), max(b::boolean) FROM m", "", r#"[[2592060,"on",1,true"#),
        ("mean(s), max(s), last(n), last(h), last(/^v/) FROM m", "", "[[2592060,1,1,2,5,2"),
        ("mean(/^[sv]/) FROM m", "AND h::tag = 'a'", "[[2592060,null,2"),
        ("mean(m.s), last(o.s) FROM m, o", "", "[[2592060,1,2.5"),
        ("last(s) FROM o, q", "", "write s::float or s::string"),
        ("last(v) FROM r, q", "AND h = 'a'", "[[2592060,7"),
        ("last(v) FROM r, q", "AND h::tag = 'a'", "[[2592060,7"),
        ("last(o.s), last(q.s) FROM o, q", "", r#"[[2592060,2.5,"on""#),
        ("max(t) FROM r", "", "[[2592060,true"),
        ("last(r.t) FROM r", "", "[[2592060,42"),
        ("last(h::float), max(CASE WHEN h = 'a' THEN v END) FROM u", "", "write h::float or h::tag"),
        ("last(s) FROM m, o", "", "(float in o, integer in m, string in m)"),
        ("last(s) FROM m, other.o", "", "(integer in m, string in m)"),
        ("last(s) FROM m, other.q", "", "(float in q, integer in m, string in m)"),
        ("last(b) FROM m, w", "", "write b::float or b::boolean"),
        ("last(u.v), last(r.r.t) FROM u, r", "AND h::tag = 'a'", "[[2592060,7,null"),
        ("mean(h) FROM u", "", "write h::float"),
        ("last(*) FROM o, q", "AND k8s.pod = ''", "s has several types"),
        ("last(CASE WHEN true THEN s END) FROM o, q", "AND o.pod = ''", "s has several types"),
        ("mean(h::field) FROM u", "", "[[2592060,5"),
        ("last(q.s), last(w.b) FROM q, w, other.q", "", "(float in q, string in q)"),
        (
            "last(CASE WHEN true THEN u.v END), last(CASE WHEN true THEN r.h END) FROM u, r",
            "AND h::tag = 'a'",
            "[[2592060,7,null",
        ),
        ("last(x) FROM p, q", "", "(float in p, boolean in p)"),
        ("mean(x) FROM p, q", "", "write x::float"),
        ("last(v) FROM m", "AND s = 'on'", "[[2592060,2"),
        ("last(s::float) FROM p, q", "AND x = 3", "[[2592060,3"),
        ("last(u.h::float), last(q.v) FROM u, q", "", "[[2592060,5,7"),
        ("mean(*) FROM p, q", "", "has several types"),
        ("last(x::float) FROM p, q", "", "[[2592060,3"),
        ("last(s) FROM p", "", r#"[[2592060,"now""#),
    ] {
        let response = run(select, filter);
        assert!(response.contains(expected), "{select} {filter}: {response}");
    }
    // A tag in another retention policy hides nothing.
    let all_tags = "SELECT increase(v) FROM o WHERE time >= 30d AND s > 0 GROUP BY *";
    assert_eq!(values(&source, all_tags), EMPTY);
    let beside_counter = "SELECT increase(v), last(s) FROM o, q WHERE time >= 30d";
    assert_eq!(values(&source, beside_counter), r#"[[2592000,null,"on""#);
    // With a subquery, no earlier point is read, so earlier types do not count.
    let with_subquery = "SELECT last(s), increase(v) FROM o, (SELECT s, v FROM q) WHERE time >= 30d";
    assert_eq!(values(&source, with_subquery), r#"[[2592000,"on",null"#);
}

/// What the name `s` is in one shard.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Stored {
    Absent,
    Float,
    String,
    Tag,
}

/// The measurement and time of each point: earlier shards, and the second of the query's two windows.
const SLOTS: [(&str, i64); 5] = [("a", 10), ("a", 604_810), ("a", 2_592_070), ("b", 10), ("b", 2_592_070)];
const IN_RANGE: [usize; 2] = [2, 4];

fn all_histories() -> impl Iterator<Item = [Stored; 5]> {
    const KINDS: [Stored; 4] = [Stored::Absent, Stored::Float, Stored::String, Stored::Tag];
    (0..KINDS.len().pow(5)).map(|index| std::array::from_fn(|slot| KINDS[(index >> (2 * slot)) % 4]))
}

/// Returns a point for each slot, in which `s` and `v` have the number of the slot. `b` is named `second`.
fn points(history: [Stored; 5], second: &str) -> [String; 5] {
    std::array::from_fn(|slot| {
        let (name, time) = (if SLOTS[slot].0 == "a" { "a" } else { second }, SLOTS[slot].1);
        match history[slot] {
            Stored::Absent => format!("{name} v={slot} {time}\n"),
            Stored::Float => format!("{name} s={slot},v={slot} {time}\n"),
            Stored::String => format!("{name} s=\"{slot}\",v={slot} {time}\n"),
            Stored::Tag => format!("{name},s={slot} v={slot} {time}\n"),
        }
    })
}

/// Runs a query that ends in `WHERE` or `AND`. Returns the slots of its values, except those of `last_v`.
fn slots_read(source: &MemorySource, select: &str, fill: &str) -> Result<BTreeSet<usize>, String> {
    let query = format!("SELECT {select} time >= 30d AND time < 30d + 2m GROUP BY time(1m) fill({fill})");
    let response: serde_json::Value =
        serde_json::from_str(&query_json(source, &query)).expect("the response is not JSON");
    if let Some(error) = response["results"][0]["error"].as_str() {
        return Err(error.to_owned());
    }
    let mut slots = BTreeSet::new();
    for series in response["results"][0]["series"].as_array().into_iter().flatten() {
        let mut columns = series["columns"].as_array().into_iter().flatten();
        let Some(at) = columns.position(|name| name != "time" && name != "last_v") else { continue };
        let cells = series["values"].as_array().into_iter().flatten().map(|row| &row[at]);
        let texts = cells.filter(|cell| !cell.is_null()).map(ToString::to_string);
        slots.extend(texts.map(|text| text.trim_matches('"').parse::<usize>().expect("not a stored value")));
    }
    Ok(slots)
}

fn asks_for_cast(error: &str, history: [Stored; 5]) -> bool {
    let kinds = [Stored::Float, Stored::String, Stored::Tag].into_iter().filter(|it| history.contains(it));
    error.contains("has several types") && kinds.count() > 1
}

#[test]
fn no_history_of_types_carries_a_replaced_type_or_hides_a_current_value() {
    let mut answered = 0;
    for history in all_histories() {
        let two_measurements = source(&points(history, "b").concat(), "");
        let two_policies = source(&points(history, "a")[..3].concat(), &points(history, "a")[3..].concat());
        for (source, select) in [
            (&two_measurements, "last(s) FROM a, b WHERE"),
            (&two_measurements, "last(*) FROM a, b WHERE"),
            (&two_measurements, "mean(/^s/) FROM a, b WHERE"),
            (&two_measurements, "last(CASE WHEN true THEN s END) FROM a, b WHERE"),
            (&two_policies, "last(a.s) FROM a, other.a, c WHERE"),
        ] {
            let in_range = slots_read(source, select, "none");
            let carried = match slots_read(source, select, "carry") {
                Ok(carried) => carried,
                Err(error) => {
                    let is_expected = asks_for_cast(&error, history)
                        || in_range.is_err()
                        || error.contains("an expression in a function must use");
                    assert!(is_expected, "{select} {history:?}: {error}");
                    continue;
                }
            };
            for slot in &carried {
                let current = history[IN_RANGE[slot / 3]];
                assert!([Stored::Absent, history[*slot]].contains(&current), "{select} {history:?}: {slot}");
            }
            let mut expected = in_range.unwrap_or_default();
            if select.starts_with("last(s)") || select.starts_with("last(*)") {
                for slots in [0..3, 3..5] {
                    let latest = slots.rev().find(|slot| history[*slot] != Stored::Absent);
                    expected
                        .extend(latest.filter(|it| !IN_RANGE.contains(it) && history[*it] != Stored::Tag));
                }
            }
            assert!(expected.is_subset(&carried), "{select} {history:?}: {expected:?}, {carried:?}");
            answered += usize::from(!carried.is_empty());
        }
    }
    assert!(answered > 1_500, "only {answered} queries returned values");
}

#[test]
fn conditions_judge_earlier_points_by_their_own_types() {
    for history in all_histories() {
        let source = source(&points(history, "b").concat(), "");
        let is_field = |kind: &Stored| matches!(kind, Stored::Float | Stored::String);
        let is_mixed = |kinds: &[Stored]| kinds.contains(&Stored::Tag) && kinds.iter().any(is_field);
        // As in InfluxDB, a field in the time range makes the name a field in every measurement.
        let is_field_everywhere = IN_RANGE.iter().any(|slot| is_field(&history[*slot]));
        for condition in ["s != 'x'", "s = ''", "s =~ /[0-3]/", "s >= 0"] {
            let select = format!("last(v) FROM a, b WHERE {condition} AND");
            let carried = match slots_read(&source, &select, "carry") {
                Ok(carried) => carried,
                Err(error) => {
                    let is_ambiguous = match is_field_everywhere {
                        true => is_mixed(&history),
                        false => is_mixed(&history[..3]) || is_mixed(&history[3..]),
                    };
                    assert!(
                        is_ambiguous && asks_for_cast(&error, history),
                        "{condition} {history:?}: {error}"
                    );
                    continue;
                }
            };
            let mut expected = slots_read(&source, &select, "none").expect("the ordinary query failed");
            for (all, earlier) in [(0..3, 0..2), (3..5, 3..4)] {
                let is_tag = !is_field_everywhere && !history[all].iter().any(is_field);
                let is_selected = |slot: &usize| match history[*slot] {
                    Stored::Absent => is_tag && matches!(condition, "s != 'x'" | "s = ''"),
                    Stored::Float => condition == "s >= 0",
                    Stored::Tag if !is_tag => false,
                    Stored::String | Stored::Tag => !matches!(condition, "s >= 0" | "s = ''"),
                };
                expected.extend(earlier.rev().find(is_selected));
            }
            assert_eq!(carried, expected, "{condition} {history:?}");
        }
    }
}

#[test]
fn documented_conditions_test_both_a_tag_and_a_field() {
    let source = source("m,s=on v=1 10\nm,s=off v=2 20\nm s=\"on\",v=3 2592010\nm s=\"off\",v=4 2592070", "");
    for (condition, expected) in [
        ("(s::tag = 'on' OR s::field = 'on')", "[[2591940,1],[2592000,3],[2592060,3"),
        ("(s::tag NOT IN ('', 'on') OR s::field != 'on')", "[[2591940,2],[2592000,2],[2592060,4"),
    ] {
        let rest = "time >= 30d - 1m AND time < 30d + 2m GROUP BY time(1m) fill(carry)";
        assert_eq!(values(&source, &format!("SELECT last(v) FROM m WHERE {condition} AND {rest}")), expected);
    }
}
