//! Determines which continuous queries may read the results of others. The answers err toward a dependency,
//! because they use only the statements, and not the measurements that exist.

use tidemark_influxql::ast::{Measurement, MeasurementName, SelectStatement, Source};
use tidemark_influxql::regex::Pattern;

use super::location;

/// The measurements that a continuous query writes and reads.
pub(super) struct DataFlow {
    outputs: Vec<MeasurementSet>,
    inputs: Vec<MeasurementSet>,
}

impl DataFlow {
    /// The measurements of `select` must be qualified with their database and retention policy.
    pub(super) fn new(select: &SelectStatement) -> Self {
        Self {
            outputs: outputs(select).into_iter().map(MeasurementSet::new).collect(),
            inputs: inputs(select).into_iter().cloned().map(MeasurementSet::new).collect(),
        }
    }

    /// Returns whether `reader` may read what this query writes.
    pub(super) fn feeds(&self, reader: &Self) -> bool {
        any_overlap(&self.outputs, &reader.inputs)
    }

    /// Returns whether both queries may write to the same measurement.
    pub(super) fn shares_output(&self, other: &Self) -> bool {
        any_overlap(&self.outputs, &other.outputs)
    }
}

/// Returns the measurements that `select` may write, with `:MEASUREMENT` resolved.
pub(super) fn outputs(select: &SelectStatement) -> Vec<Measurement> {
    let Some(into) = select.target.as_ref().map(|target| &target.measurement) else { return Vec::new() };
    match into.name {
        MeasurementName::BackReference => {
            result_names(select).into_iter().map(|name| Measurement { name, ..into.clone() }).collect()
        }
        _ => vec![into.clone()],
    }
}

/// Returns the names that the result series can have: those of the sources, and that of their join.
fn result_names(select: &SelectStatement) -> Vec<MeasurementName> {
    let (mut names, mut listed) = (Vec::new(), Vec::new());
    for source in &select.sources {
        match source {
            Source::Subquery(inner) => names.extend(result_names(inner)),
            Source::Measurement(Measurement { name, .. }) => {
                if let MeasurementName::Name(name) = name {
                    listed.push(name.as_str());
                }
                names.push(name.clone());
            }
        }
    }
    if listed.len() > 1 && listed.len() == select.sources.len() {
        names.push(MeasurementName::Name(listed.join("_")));
    }
    names
}

fn inputs(select: &SelectStatement) -> Vec<&Measurement> {
    let sources = select.sources.iter().flat_map(|source| match source {
        Source::Measurement(measurement) => vec![measurement],
        Source::Subquery(inner) => inputs(inner),
    });
    sources.collect()
}

/// One measurement, or those that match a regular expression.
struct MeasurementSet {
    measurement: Measurement,
    /// The compiled name, if it is a valid regular expression.
    pattern: Option<Pattern>,
}

impl MeasurementSet {
    fn new(measurement: Measurement) -> Self {
        let pattern = match &measurement.name {
            MeasurementName::Regex(regex) => regex.compile().ok(),
            _ => None,
        };
        Self { measurement, pattern }
    }

    fn may_overlap(&self, other: &Self) -> bool {
        let matches =
            |set: &Self, name: &str| set.pattern.as_ref().is_none_or(|it| it.is_match(name.as_bytes()));
        location(&self.measurement) == location(&other.measurement)
            && match (&self.measurement.name, &other.measurement.name) {
                (MeasurementName::Name(first), MeasurementName::Name(second)) => first == second,
                (MeasurementName::Name(name), _) => matches(other, name),
                (_, MeasurementName::Name(name)) => matches(self, name),
                _ => true,
            }
    }
}

fn any_overlap(first: &[MeasurementSet], second: &[MeasurementSet]) -> bool {
    first.iter().any(|first| second.iter().any(|second| first.may_overlap(second)))
}

#[cfg(test)]
mod tests {
    use tidemark_influxql::ast::Statement;
    use tidemark_influxql::parse_statement;

    use super::*;

    fn flow(into: &str, from: &str) -> DataFlow {
        match parse_statement(&format!("SELECT max(v) INTO {into} FROM {from}")).unwrap() {
            Statement::Select(select) => DataFlow::new(&select),
            other => panic!("not a SELECT: {other}"),
        }
    }

    #[test]
    fn query_feeds_the_readers_of_the_names_that_it_writes() {
        let check = |into, from, read, expected| {
            assert_eq!(flow(into, from).feeds(&flow("z", read)), expected, "{into} from {from}, {read}");
        };
        check("d.a.x", "m", "d.a.x", true);
        check("d.a.x", "m", "d.a.y, (SELECT v FROM d.a.x)", true);
        check("d.a.x", "m", "d.b.x, e.a.x, d.a.y", false);
        check("d.a.x", "m", "d.a./^x/", true);
        check("d.a.x", "m", "d.a./^y/", false);
        check("d.a.:MEASUREMENT", "(SELECT v FROM d.b.m)", "d.a.m", true);
        check("d.a.:MEASUREMENT", "d.b.m", "d.a.n, d.b.m", false);
        check("d.a.:MEASUREMENT", "d.b./^m/", "d.a.mem", true);
        check("d.a.:MEASUREMENT", "d.b./^m/", "d.a.cpu", false);
        check("d.a.:MEASUREMENT", "d.b./^m/", "d.a./m$/", true);
        check("d.a.:MEASUREMENT", "power, flow", "d.a.power_flow", true);
    }
}
