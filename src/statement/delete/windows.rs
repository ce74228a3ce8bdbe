//! Finds the time range that shares continuous query windows with a delete.

use tidemark_engine::model::TimeRange;
use tidemark_influxql::ast::{SelectStatement, Source, Statement};
use tidemark_influxql::parse_statement;
use tidemark_meta::ClusterMeta;
use tidemark_query::plan::compile::compile;

use crate::statement::window_history::History;

/// Returns a range that contains every late point whose recomputation could read points of `database` in
/// `deleted`.
pub(super) fn range_near(meta: &ClusterMeta, database: &str, deleted: TimeRange, now: i64) -> TimeRange {
    let queries = meta.databases.iter().flat_map(|owner| &owner.continuous_queries);
    let reach = queries.filter_map(|info| reach(&info.query, database, now)).fold(0, i64::max);
    TimeRange::new(deleted.start.saturating_sub(reach), deleted.end.saturating_add(reach))
}

/// Returns an upper bound on the time between a late point and any point that its recomputation reads.
/// Returns `None` if the query does not read `database`, or ignores late points.
fn reach(query: &str, database: &str, now: i64) -> Option<i64> {
    let Statement::CreateContinuousQuery(create) = parse_statement(query).ok()? else { return None };
    if !reads_database(&create.select, database) {
        return None;
    }
    let interval = compile(&create.select, now).ok()?.interval?.every;
    let history = History::of(&create.select, interval)?;
    // One window is the point's own, and one allows for daylight saving time.
    Some(interval.saturating_mul(history.windows as i64 + 2))
}

/// Returns whether `select` or a subquery reads `database`. The sources of a stored query are qualified.
fn reads_database(select: &SelectStatement, database: &str) -> bool {
    select.sources.iter().any(|source| match source {
        Source::Measurement(measurement) => measurement.database.as_deref() == Some(database),
        Source::Subquery(inner) => reads_database(inner, database),
    })
}

#[cfg(test)]
mod tests {
    use tidemark_meta::Command;
    use tidemark_meta::apply::apply;

    use super::*;

    const MINUTE: i64 = 60_000_000_000;

    /// Checks by how many windows a query of the database `other` widens a delete in `db`.
    fn check(fields: &str, source: &str, windows: i64) {
        let select = format!("SELECT {fields} INTO other.rp.n FROM {source} GROUP BY time(1m)");
        let query = format!("CREATE CONTINUOUS QUERY cq ON other BEGIN {select} END");
        let mut meta = ClusterMeta::default();
        for command in [
            Command::CreateDatabase { name: "other".to_owned(), spec: None, autocreate: false },
            Command::CreateContinuousQuery { database: "other".to_owned(), name: "cq".to_owned(), query },
        ] {
            apply(&mut meta, &command).expect("failed to apply the command");
        }
        let expected = TimeRange::new(-windows * MINUTE, 1 + windows * MINUTE);
        assert_eq!(range_near(&meta, "db", TimeRange::new(0, 1), 0), expected, "{select}");
    }

    #[test]
    fn delete_is_widened_by_the_history_of_queries_that_read_its_database() {
        check("derivative(mean(v))", "other.rp.m", 0);
        check("mean(v)", "db.rp.m", 2);
        check("derivative(mean(v))", "other.rp.m, db.rp.m", 3);
        check("moving_average(mean(v), 10)", "db.rp.m", 11);
        check("sum(d)", "(SELECT difference(sum(v)) AS d FROM db.rp.m GROUP BY time(5m))", 7);
        check("cumulative_sum(sum(v))", "db.rp.m", 0);
    }
}
