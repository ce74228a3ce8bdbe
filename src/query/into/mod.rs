//! `SELECT … INTO`: converts result rows to points and passes them to the caller's [`PointWriter`].
//!
//! A point that cannot be stored does not stop the others. The statement then fails at its end.

mod batches;
mod copies;
mod kept;
mod target_types;

use std::ops::Range;

use tidemark_engine::data::Column;
use tidemark_influxql::ast::{Measurement, MeasurementName, SelectStatement};
use tidemark_memory::Reservation;
use tidemark_model::Value;

use super::bind::catalog::Catalog;
use super::error::{QueryError, Result, bail};
use super::exec::{PlanStream, RowStream};
use super::result::{Cell, ResultSink, Series};
use super::rows;
use super::select::{Annotations, StatementContext, prepare};
use super::source::DataSource;
use super::source::resolve_policy;
use batches::Batches;
pub use batches::{PointRows, PointWriter};
use copies::CopyCheck;
use kept::KeptFilter;
pub use kept::KeptWindows;
use target_types::TargetTypes;

/// A row that is being written also exists as a slice of its batch, as a point and in a shard's batch.
const WRITE_COPIES: u64 = 4;

/// Estimated cost of adding a series to a batch, in nanoseconds.
const SERIES_NS: u64 = 500;

/// Splits `0..rows` into runs with equal tag values. Without tags there is a single run.
fn equal_tag_runs(tags: &[Column], rows: usize) -> Vec<Range<usize>> {
    let mut starts = vec![0];
    if !tags.is_empty() {
        starts.extend((1..rows).filter(|&row| tags.iter().any(|tag| tag.get(row) != tag.get(row - 1))));
    }
    let ends = starts.iter().skip(1).copied().chain([rows]).collect::<Vec<_>>();
    starts.into_iter().zip(ends).map(|(start, end)| start..end).collect()
}

/// Executes a `SELECT … INTO` and sends the number of points written to `sink`.
pub async fn select_into<D: DataSource, W: PointWriter>(
    source: &D,
    statement: &SelectStatement,
    context: &StatementContext,
    kept: Option<&KeptWindows>,
    writer: &mut W,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let Some(target) = statement.target.as_ref().map(|target| &target.measurement) else {
        bail!("invalid measurement");
    };
    let mut batches = Batches::new(writer, resolve_policy(source, target)?, &context.query);
    let added = add_measurements(source, statement, target, context, kept, &mut batches).await;
    // The rows before an error are written too.
    let written = batches.write().await;
    let annotations = match (written.and(added), context.query.report_dropped()) {
        (Err(QueryError::MixedTypes(reason)), Err(dropped)) => {
            return Err(QueryError::MixedTypes(format!("{reason}; also {dropped}")));
        }
        (Err(error), _) | (_, Err(error)) => return Err(error),
        (Ok(annotations), Ok(())) => annotations,
    };
    let row = vec![Cell::Time(0), Cell::Integer(batches.points as i64)];
    sink.series(Series::from_rows(b"result", &["time", "written"], vec![row])).await?;
    annotations.send_messages(sink).await
}

/// Runs the statement once, or for each measurement. One that cannot be copied does not stop the others.
async fn add_measurements<D: DataSource, W: PointWriter>(
    source: &D,
    statement: &SelectStatement,
    target: &Measurement,
    context: &StatementContext,
    kept: Option<&KeptWindows>,
    batches: &mut Batches<'_, W>,
) -> Result<Annotations> {
    let mut memory = Reservation::new(&context.query);
    let parts = Box::pin(copies::split_sources(source, statement, context, &mut memory)).await?;
    if parts.is_empty() {
        return add_rows(source, statement, target, context, kept, batches).await;
    }
    let (mut part, mut annotations) = (statement.clone(), Annotations::default());
    let (mut first_skipped, mut skipped) = (None, 0);
    for sources in parts {
        part.sources = sources;
        match add_rows(source, &part, target, context, kept, batches).await {
            Err(QueryError::MixedTypes(reason)) => {
                first_skipped.get_or_insert_with(|| format!("{}: {reason}", part.sources[0]));
                skipped += 1;
            }
            result => annotations = result?,
        }
    }
    let Some(first) = first_skipped else { return Ok(annotations) };
    Err(QueryError::MixedTypes(match skipped {
        1 => format!("skipped the measurement {first}"),
        _ => format!("skipped {skipped} measurements, such as {first}"),
    }))
}

async fn add_rows<D: DataSource, W: PointWriter>(
    source: &D,
    statement: &SelectStatement,
    target: &Measurement,
    context: &StatementContext,
    kept: Option<&KeptWindows>,
    batches: &mut Batches<'_, W>,
) -> Result<Annotations> {
    let (plan, mut annotations) = prepare(source, statement, context).await?;
    let mut stream = PlanStream::new(&plan, source, context.query.clone(), context.now as u64);
    let mut fields: Vec<Vec<u8>> = plan.names.iter().map(|name| name.clone().into_bytes()).collect();
    let (catalog, policy) = (Catalog { source, context: &context.query }, resolve_policy(source, target)?);
    let mut types = annotations.may_have_new_types.then(|| TargetTypes::new(catalog, policy, &plan.names));
    let mut filter = kept.map(|kept| KeptFilter::new(kept, &plan, target, &context.query));
    let mut charge = context.query.charge();
    let mut copy = CopyCheck::new(statement, &plan, context);
    while let Some(mut batch) = stream.next_boxed().await? {
        copy.iter_mut().try_for_each(|it| it.filter_rows(&mut batch, &context.query))?;
        if batch.times.is_empty() {
            continue;
        }
        let tag_columns = batch.columns.split_off(plan.names.len());
        let measurement = match &target.name {
            MeasurementName::Name(name) => name.clone().into_bytes(),
            _ => batch.series.name.clone(),
        };
        let bytes = 8 * batch.times.len() as u64 + batch.columns.iter().map(rows::column_bytes).sum::<u64>();
        charge.cover(charge.chunk_share(WRITE_COPIES * bytes))?;
        if let Some(filter) = &mut filter {
            Box::pin(filter.apply(&mut batch, &measurement, source, context)).await?;
        }
        if let Some(types) = &mut types {
            fields.truncate(plan.names.len());
            Box::pin(types.adapt(&mut batch, &measurement, &mut fields)).await?;
        }
        let tags: Vec<(Vec<u8>, Vec<u8>)> = plan
            .dimensions
            .iter()
            .zip(&batch.series.tags)
            .map(|(name, value)| (name.clone().into_bytes(), value.clone()))
            .collect();
        for rows in equal_tag_runs(&tag_columns, batch.times.len()) {
            let mut tags = tags.clone();
            for (name, column) in plan.point_tags.iter().zip(&tag_columns) {
                let value = match column.get(rows.start) {
                    Some(Value::String(value)) => value,
                    Some(Value::Integer(date_part)) => date_part.to_string().into_bytes(),
                    _ => continue,
                };
                tags.push((name.clone().into_bytes(), value));
            }
            tags.sort();
            let columns: Vec<Column> =
                batch.columns.iter().map(|column| rows::slice(column, rows.clone())).collect();
            let (measurement, times) = (&measurement, &batch.times[rows]);
            let points = PointRows { measurement, tags: &tags, times, fields: &fields, columns: &columns };
            match copy.as_ref().and_then(|_| CopyCheck::altered_tag(&points)) {
                Some(reason) => context.query.record_dropped(points.point_count(), || reason),
                None => batches.add(points).await?,
            }
            context.query.consume_cpu_budget(SERIES_NS).await?;
        }
    }
    let truncation = types.and_then(|it| it.truncated).map(|name| {
        format!(
            "{name} was truncated in the shard groups that already store it as an integer; to keep its \
             fraction there, write it under another name, or use DROP FIELD first"
        )
    });
    annotations.warning = annotations.warning.or(truncation);
    Ok(annotations)
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_influxql::Statement;
    use tidemark_model::TimeRange;

    use super::*;
    use crate::conformance_tests::{parse_and_resolve, write};
    use crate::result::CollectingSink;
    use crate::source::PolicyName;
    use crate::source::memory::MemorySource;
    use crate::{Limits, QueryContext};

    /// Records the written points as strings, and refuses those of the measurement `bad`. A write holds only
    /// two rows of a series of `sparse`.
    #[derive(Default)]
    struct RecordingWriter {
        batch: Vec<String>,
        stored: Vec<String>,
        writes: usize,
    }

    /// Makes a batch hold 16 points.
    const POINT_BYTES: u64 = 256 << 10;

    impl PointWriter for RecordingWriter {
        async fn write(&mut self, _: &PolicyName) -> Result<()> {
            self.writes += usize::from(!self.batch.is_empty());
            let dropped = self.batch.extract_if(.., |point| point.starts_with("bad")).count() as u64;
            self.stored.append(&mut self.batch);
            if dropped > 0 { Err(QueryError::PartialWrite { reason: "bad".into(), dropped }) } else { Ok(()) }
        }

        async fn add(&mut self, _: &PolicyName, rows: &PointRows<'_>, start: usize) -> (usize, u64) {
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let end =
                rows.times.len().min(if rows.measurement == b"sparse" { start + 2 } else { usize::MAX });
            for (row, time) in rows.times[..end].iter().enumerate().skip(start) {
                let tags: String = rows
                    .tags
                    .iter()
                    .map(|(name, value)| format!(",{}={}", text(name), text(value)))
                    .collect();
                let fields = rows.fields.iter().zip(rows.columns);
                let fields: Vec<String> = fields
                    .filter_map(|(name, column)| Some(format!("{}={:?}", text(name), column.get(row)?)))
                    .collect();
                if !fields.is_empty() {
                    self.batch.push(format!("{}{tags} {} {time}", text(rows.measurement), fields.join(",")));
                }
            }
            (end, POINT_BYTES * self.batch.len() as u64)
        }
    }

    impl RecordingWriter {
        fn points(&self) -> String {
            self.stored.join("|").replace("Float(", "").replace(".0)", "")
        }
    }

    fn written(source: &MemorySource, query: &str, kept: Option<&KeptWindows>) -> String {
        let (writer, result) = run(source, query, kept);
        result.map_or_else(|error| error.to_string(), |()| writer.points())
    }

    fn run(source: &MemorySource, query: &str, kept: Option<&KeptWindows>) -> (RecordingWriter, Result<()>) {
        let Statement::Select(select) = parse_and_resolve(&format!("SELECT {query}")) else {
            panic!("not a SELECT: {query}");
        };
        let context =
            StatementContext { query: QueryContext::new(Limits::default()), now: 100, wants_advice: false };
        let (mut writer, mut sink) = (RecordingWriter::default(), CollectingSink::default());
        let result = block_on(select_into(source, &select, &context, kept, &mut writer, &mut sink));
        (writer, result)
    }

    #[test]
    fn batches_are_bounded_and_continue_after_refused_points() {
        let mut source = MemorySource::default();
        source.create_database("db");
        let lines = (0..20).flat_map(|at| [format!("bad,h={at} v=1 1\n"), format!("m{at} v=1 1\n")]);
        write(&mut source, "db", "", 1, &String::from_iter(lines));
        for fields in ["last(v)", "last(*) AS *"] {
            let (writer, result) =
                run(&source, &format!("{fields} INTO db..:MEASUREMENT FROM /.*/ GROUP BY *"), None);
            assert_eq!(result, Err(QueryError::PartialWrite { reason: "bad".into(), dropped: 20 }));
            assert_eq!((writer.stored.len(), writer.writes), (20, 3), "{fields}");
        }
    }

    #[test]
    fn series_is_divided_where_the_writer_ends_a_batch() {
        let mut source = MemorySource::default();
        source.create_database("db");
        write(&mut source, "db", "", 1, &String::from_iter((1..=5).map(|at| format!("m v={at} {at}\n"))));
        let (writer, result) = run(&source, "v INTO sparse FROM m", None);
        assert_eq!((result, writer.writes), (Ok(()), 3));
        assert_eq!(
            writer.points(),
            Vec::from_iter((1..=5).map(|at| format!("sparse v={at} {at}"))).join("|")
        );
    }

    #[test]
    fn copy_drops_only_what_it_cannot_store() {
        let mut source = MemorySource::default();
        source.create_database("db");
        write(&mut source, "db", "", 1, "m,dc=x v=1 1\nm,dc=y v=1 1\nm,dc=z v=1 1\nm,dc=y v=2 2");
        write(&mut source, "db", "", 1, "t v=1 1\nt v=\"on\" 604800000000000\nu v=3 1");
        for (query, expected, error) in [
            ("v INTO k FROM m GROUP BY host AS h", "k,h= v=1 1|k,h= v=2 2", "function dropped=2"),
            ("v INTO k FROM m GROUP BY host AS h LIMIT 9", "k,h= v=1 1|k,h= v=2 2", "function dropped=2"),
            (
                r"v INTO k FROM m GROUP BY CASE dc WHEN 'y' THEN 'c\\' ELSE dc END AS dc",
                "k,dc=x v=1 1|k,dc=z v=1 1",
                "dropped=2",
            ),
            ("count(*) AS * INTO db..:MEASUREMENT FROM t, u", "u v=Integer(1) 0", "cast dropped=1"),
            ("* INTO db..:MEASUREMENT FROM t, u GROUP BY host AS h", "u,h= v=3 1", "skipped the measurement"),
        ] {
            let (writer, result) = run(&source, query, None);
            assert_eq!(writer.points(), expected, "{query}");
            assert!(result.as_ref().is_err_and(|it| it.to_string().contains(error)), "{query}: {result:?}");
        }
    }

    /// Recorded from influxd 1.6.7.
    #[test]
    fn top_writes_tag_arguments_but_not_field_arguments() {
        let mut source = MemorySource::default();
        source.create_database("db");
        let lines = "m,host=a,dc=x value=1,w=5 10\nm,host=a,dc=y value=7,w=6 20\n\
                     m,host=b,dc=x value=3,w=7 30\nm,host=c,dc=y value=9,w=8 40";
        write(&mut source, "db", "", 1, lines);
        for (query, expected) in [
            ("top(value, host, 2) INTO k FROM m", "k,host=a top=7 20|k,host=c top=9 40"),
            (
                "top(value, host, dc, 3) INTO k FROM m",
                "k,dc=y,host=a top=7 20|k,dc=x,host=b top=3 30|k,dc=y,host=c top=9 40",
            ),
            ("top(value, w, 3) INTO k FROM m", "k top=9 40"),
            ("top(value, host, 1), w INTO k FROM m", "k,host=c top=9,w=8 40"),
            (
                "bottom(value, host, 1) INTO k FROM m GROUP BY dc",
                "k,dc=x,host=a bottom=1 10|k,dc=y,host=a bottom=7 20",
            ),
        ] {
            assert_eq!(written(&source, query, None), expected, "{query}");
        }
    }

    #[test]
    fn tags_are_renamed_and_field_names_are_kept() {
        let mut source = MemorySource::default();
        source.create_database("db");
        write(&mut source, "db", "", 1, "m,host=a,dc=x v=1 1\nm,host=b v=2 1\nm,host=b v=4 2\nn v=true 1");
        for (query, expected) in [
            ("* INTO k FROM m WHERE v < 4 GROUP BY *, host AS h", "k,dc=,h=b v=2 1|k,dc=x,h=a v=1 1"),
            (
                "v INTO k FROM m GROUP BY CASE host WHEN 'a' THEN 'z' ELSE host END AS host",
                "k,host=b v=2 1|k,host=b v=4 2|k,host=z v=1 1",
            ),
            ("sum(*) AS *, last(*) AS * INTO db..:MEASUREMENT FROM /.*/", "m v=7 0|n v=Boolean(true) 1"),
            (
                "* INTO db..:MEASUREMENT FROM m, n WHERE host != 'b' GROUP BY *, host AS h",
                "m,dc=x,h=a v=1 1|n,h= v=Boolean(true) 1",
            ),
        ] {
            assert_eq!(written(&source, query, None), expected, "{query}");
        }
    }

    #[test]
    fn downsampling_follows_a_field_that_changes_its_type() {
        let mut source = MemorySource::default();
        source.create_database("db");
        write(&mut source, "db", "", 1, "t v=1 1\nt v=true 604800000000000");
        let query = "mean(*) AS *, last(*) AS * INTO k FROM t WHERE time < 2w GROUP BY time(1w)";
        assert_eq!(written(&source, query, None), "k v=1 0|k v=Boolean(true) 604800000000000");
        write(&mut source, "db", "", 1, "i,host=a v=1i 1\ni,host=a v=2 604800000000000\nj,host=a v=3i 1");
        let query = "mean(*) AS * INTO k FROM i WHERE time < 2w GROUP BY time(1w) fill(previous)";
        assert_eq!(written(&source, query, None), "k v=1 0|k v=2 604800000000000");
        assert!(written(&source, "last(*) AS * INTO k FROM i", None).contains("float and integer"));
        let query = "sum(i.v) * sum(j.v) AS x INTO k FROM i, j GROUP BY host AS h";
        assert_eq!(written(&source, query, None), "k,h=a x=9 0");
    }

    #[test]
    fn corrected_quotient_stays_an_integer_where_its_field_is_one() {
        let mut source = MemorySource::default();
        source.create_database("db");
        source.shard_groups =
            vec![TimeRange::new(0, 604800000000000), TimeRange::new(604800000000000, i64::MAX)];
        write(&mut source, "db", "", 1, "m n=5i 1\nm n=7i 604800000000000\nk r=0i 0");
        let query = "max(r) AS r INTO k FROM (SELECT n / 2 AS r FROM m WHERE n IS NOT NULL) WHERE time < 2w \
                     GROUP BY time(1w)";
        assert_eq!(written(&source, query, None), "k r=Integer(2) 0|k r=3.5) 604800000000000");
        write(&mut source, "db", "", 1, "k f=0.5 0");
        let query = "max(n) AS f INTO k FROM (SELECT n, n FROM m WHERE n IS NOT NULL) WHERE time < 1w";
        assert_eq!(written(&source, query, None), "k f=5 1");
    }

    #[test]
    fn renaming_fails_rather_than_lose_a_value() {
        let mut source = MemorySource::default();
        source.create_database("db");
        write(&mut source, "db", "", 1, "m,host=a,dc=x v=1 1\nm,host=a,dc=y v=2 1\nn v=1i 1\np v=9 1");
        write(&mut source, "db", "", 1, "t v=1 1\nt v=\"on\" 604800000000000");
        for (query, expected) in [
            ("v INTO k FROM m GROUP BY host AS h", "would get the same tags"),
            ("v INTO k FROM m GROUP BY host AS h LIMIT 9", "would get the same tags"),
            ("* INTO k FROM m, p GROUP BY *, host AS h", "could overwrite each other"),
            ("* INTO db..:MEASUREMENT FROM (SELECT v FROM m, n GROUP BY dc AS d)", "float and integer"),
            (
                r"v INTO k FROM m GROUP BY CASE dc WHEN 'x' THEN 'c' ELSE 'c\\' END AS c",
                "ends in a backslash",
            ),
            (r"sum(v) INTO k FROM m GROUP BY CASE dc WHEN 'x' THEN 'a\nb' END AS c", "has a newline"),
            ("last(*) AS * INTO k FROM m, p", "could overwrite each other"),
            ("last(*) AS * INTO db..:MEASUREMENT FROM m, n GROUP BY * SLIMIT 9", "float and integer"),
            ("last(*) AS * INTO k FROM t WHERE time < 2w GROUP BY time(1w) fill(0)", "float and string"),
            ("mean(*) INTO k FROM m, p GROUP BY host AS h", "could overwrite each other"),
            ("* INTO k FROM (SELECT mean(*) AS * FROM m GROUP BY *)", "would get the same tags"),
            ("count(*) AS * INTO k FROM t", "would get two values"),
            ("last(*) INTO k FROM t GROUP BY host AS h", "float and string"),
            ("last(*) AS * INTO k FROM (SELECT * FROM t)", "float and string"),
            ("* INTO k FROM (SELECT last(*) AS * FROM t)", "float and string"),
        ] {
            let error = written(&source, query, None);
            assert!(error.contains(expected), "{query}: {error}");
        }
    }

    #[test]
    fn kept_windows_get_only_the_results_that_they_lack() {
        let mut source = MemorySource::default();
        source.create_database("db");
        write(&mut source, "db", "", 1, "m,host=a v=1 1\nm,host=b v=2 2\nm,host=a v=3 11\nm,host=a v=4 21");
        write(&mut source, "db", "", 1, "k,host=a sum=9 0\nk,host=a sum=9 20\nk,host=c top=9 5");
        for (fields, tags, expected, filled) in [
            ("sum(v)", ", *", "k,host=a sum=3 10|k,host=a sum=4 20|k,host=b sum=2 0", &[10][..]),
            ("sum(v)", "", "k sum=3 0|k sum=3 10|k sum=4 20", &[0, 10]),
            (
                "sum(v), max(v)",
                ", host SLIMIT 1",
                "k,host=a max=1 0|k,host=a sum=3,max=3 10|k,host=a sum=4,max=4 20",
                &[10],
            ),
            ("top(v, host, 1)", "", "k,host=a top=3 11|k,host=a top=4 21", &[10]),
        ] {
            let kept = KeptWindows::new(vec![TimeRange::new(0, 20)], None);
            let query =
                format!("{fields} INTO k FROM m WHERE time >= 0 AND time < 30 GROUP BY time(10ns){tags}");
            assert_eq!(written(&source, &query, Some(&kept)), expected, "{query}");
            assert_eq!(kept.filled(), filled, "{query}");
        }
    }
}
