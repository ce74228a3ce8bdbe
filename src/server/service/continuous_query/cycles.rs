//! Orders continuous queries by what they read, and finds those that read their own results, directly or
//! through other queries.
//!
//! A late point (one written to an already computed window) makes a query recompute that window. The new
//! result is in turn a late point for the queries that read it, so in a cycle the recomputation would never
//! end. A regular expression or `:MEASUREMENT` is assumed to match every measurement of its retention policy.

use std::collections::{BTreeMap, BTreeSet};

use super::schedule::{Definition, QualifiedMeasurement};

/// Returns, for each query, whether it is part of a cycle.
pub(super) fn in_cycle(queries: &[&Definition]) -> Vec<bool> {
    let producers = producers(queries);
    let reaches_itself = |query: usize| {
        let (mut stack, mut visited) = (producers[query].clone(), BTreeSet::new());
        while let Some(next) = stack.pop() {
            if next == query {
                return true;
            }
            if visited.insert(next) {
                stack.extend(&producers[next]);
            }
        }
        false
    };
    (0..queries.len()).map(reaches_itself).collect()
}

/// Returns the order in which to run the queries, and for each query the earlier ones whose results it may
/// read. The queries of a cycle keep their order.
pub(super) fn run_order(queries: &[&Definition]) -> (Vec<usize>, Vec<Vec<usize>>) {
    let (mut writers, in_cycle) = (producers(queries), in_cycle(queries));
    for (reader, writers) in writers.iter_mut().enumerate() {
        writers.retain(|writer| *writer < reader || !in_cycle[reader] || !in_cycle[*writer]);
    }
    let (mut order, mut is_placed) = (Vec::new(), vec![false; queries.len()]);
    let mut stack = Vec::from_iter((0..queries.len()).rev());
    while let Some(&reader) = stack.last() {
        match writers[reader].iter().find(|writer| !is_placed[**writer]) {
            Some(writer) => stack.push(*writer),
            None => order.extend(stack.pop().filter(|_| !std::mem::replace(&mut is_placed[reader], true))),
        }
    }
    (order, writers)
}

/// Returns, for each query, the indexes of the queries whose results it may read.
fn producers(queries: &[&Definition]) -> Vec<Vec<usize>> {
    let mut by_target: BTreeMap<QualifiedMeasurement, Vec<usize>> = BTreeMap::new();
    for (index, query) in queries.iter().enumerate() {
        if let Some(target) = query.target() {
            by_target.entry(target).or_default().push(index);
        }
    }
    let producers_of = |source: QualifiedMeasurement| -> Vec<usize> {
        let any = QualifiedMeasurement { measurement: None, ..source.clone() };
        if source.measurement.is_some() {
            return [source, any].iter().filter_map(|key| by_target.get(key)).flatten().copied().collect();
        }
        let in_policy = by_target.range(any..).take_while(|(target, _)| {
            target.database == source.database && target.retention_policy == source.retention_policy
        });
        in_policy.flat_map(|(_, indexes)| indexes).copied().collect()
    };
    queries.iter().map(|query| query.sources().into_iter().flat_map(&producers_of).collect()).collect()
}

#[cfg(test)]
mod tests {
    use tidemark_meta::ContinuousQueryInfo;

    use super::*;

    /// Each case holds a query's source, its target and whether it is part of a cycle.
    fn check(cases: &[(&str, &str, bool)]) {
        let parse = |(source, target, _): &(&str, &str, bool)| {
            let query = format!(
                "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT mean(v) INTO db.{target} FROM db.{source} \
                 GROUP BY time(1m) END"
            );
            Definition::parse(&ContinuousQueryInfo { name: "cq".into(), query, created_at: None }, 0)
                .expect("failed to parse the continuous query")
        };
        let queries: Vec<_> = cases.iter().map(parse).collect();
        let expected: Vec<_> = cases.iter().map(|case| case.2).collect();
        assert_eq!(in_cycle(&queries.iter().collect::<Vec<_>>()), expected, "{cases:?}");
    }

    #[test]
    fn query_reading_its_own_target_is_a_cycle() {
        check(&[("rp.m, db.rp.k", "rp.n", false)]);
        check(&[("rp.m", "rp.m", true)]);
        check(&[("rp./.*/", "rp.:MEASUREMENT", true)]);
        check(&[("rp./.*/", "long.:MEASUREMENT", false)]);
    }

    #[test]
    fn cycles_through_other_queries_are_found() {
        check(&[("rp.a", "rp.b", false), ("rp.b", "rp.c", false)]);
        check(&[("rp.a", "rp.b", true), ("rp.b", "rp.c", true), ("rp.c", "rp.a", true)]);
        check(&[("rp./.*/", "long.:MEASUREMENT", true), ("long.a", "rp.a", true)]);
        // Queries that only feed a cycle or read from it are not part of it.
        check(&[
            ("rp.x", "rp.a", false),
            ("rp.a", "rp.b", true),
            ("rp.b", "rp.a", true),
            ("rp.b", "rp.y", false),
        ]);
    }
}
