//! Generates SELECT statements from the rules in [`super::grammar`].

use std::cell::Cell;

use super::case::Case;
use super::data::Window;
use super::grammar::rule;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Dialect {
    InfluxQl,
    Extended,
}

pub(super) struct Generated {
    pub text: String,
    /// Whether the rows are computed from several points.
    pub has_results: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Shape {
    Points,
    TransformedPoints,
    Aggregates,
    TransformedWindows,
    SeveralRows,
    Wildcard,
    Carried,
    DateParts,
    Join,
}

/// Each shape with its weight and the dialect that it needs.
const SHAPES: [(Shape, usize, Dialect); 9] = [
    (Shape::Points, 3, Dialect::InfluxQl),
    (Shape::TransformedPoints, 1, Dialect::InfluxQl),
    (Shape::Aggregates, 6, Dialect::InfluxQl),
    (Shape::TransformedWindows, 2, Dialect::InfluxQl),
    (Shape::SeveralRows, 1, Dialect::InfluxQl),
    (Shape::Wildcard, 1, Dialect::InfluxQl),
    (Shape::Carried, 1, Dialect::Extended),
    (Shape::DateParts, 1, Dialect::Extended),
    (Shape::Join, 2, Dialect::Extended),
];

pub(super) fn generate(case: &Case, dialect: Dialect) -> Generated {
    let shapes = SHAPES.into_iter().filter(|it| dialect == Dialect::Extended || it.2 == dialect);
    let shapes = Vec::from_iter(shapes.flat_map(|(shape, weight, _)| std::iter::repeat_n(shape, weight)));
    let shape = *case.random.choose(&shapes);
    let window = loop {
        let window = case.data.window(&case.random);
        if dialect == Dialect::Extended || !window.is_calendar() {
            break window;
        }
    };
    Generator { case, dialect, shape, window, has_extension: Cell::new(false) }.statement()
}

struct Generator<'a> {
    case: &'a Case,
    dialect: Dialect,
    shape: Shape,
    window: Window,
    has_extension: Cell<bool>,
}

impl Generator<'_> {
    fn statement(&self) -> Generated {
        let (random, data) = (&self.case.random, &self.case.data);
        let (columns, aliases) = self.columns();
        let has_calls = match self.shape {
            Shape::Points | Shape::TransformedPoints => false,
            Shape::Wildcard => columns.contains('('),
            _ => true,
        };
        let has_windows = match self.shape {
            Shape::TransformedWindows | Shape::Carried => true,
            _ => has_calls && random.percent(65),
        };
        let source = self.source();
        let tags = self.expand("{tags}");
        let groups = self.groups(&tags, has_windows);
        let fill = match self.shape {
            Shape::Carried => "{carry}",
            Shape::DateParts => "",
            _ if has_windows || random.percent(8) => "{fill}",
            _ => "",
        };
        let tag = random.pick(if tags == "r" {
            "r"
        } else if tags == "h" {
            "h"
        } else {
            "h|r"
        });
        let tag = (!tags.is_empty()).then_some(tag);
        let having = self.having(&aliases, tag, has_calls);
        let order = self.order(&aliases, tag);
        let limits = if random.percent(20) { "{limits}" } else { "" };
        let series_limits = if tag.is_some() && random.percent(30) { "{series limits}" } else { "" };
        let zone = if random.percent(65) { data.zone.as_str() } else { "" };
        let from = self.expand(source);
        let rest = self.expand(&format!("{groups} {fill} {having} {order} {limits} {series_limits} {zone}"));
        // The condition comes last, because it adds an extension if there is none yet.
        let text = format!("SELECT {columns} FROM {from} {} {rest}", self.condition());
        let is_transformed = self.shape == Shape::TransformedPoints || text.contains("lag(");
        Generated { text, has_results: has_calls || is_transformed || source == "{subquery of windows}" }
    }

    /// Returns the select list, and the aliases of its numeric columns.
    fn columns(&self) -> (String, Vec<String>) {
        let random = &self.case.random;
        let (first, further, other) = match self.shape {
            Shape::Wildcard => return (self.expand("{wildcard}"), Vec::new()),
            Shape::SeveralRows => return (self.expand("{several rows}"), Vec::new()),
            Shape::Points => ("{point}", "{point}", Some("{other}")),
            Shape::TransformedPoints => ("{transformation}", "{transformation}", None),
            Shape::Aggregates => ("{aggregate}", "{aggregate}", Some("{other aggregate}")),
            Shape::TransformedWindows => ("{of windows}", random.pick("{of windows}|{aggregate}"), None),
            Shape::Carried => ("{carried}", "{carried}", None),
            Shape::DateParts => ("{statistic}", "{statistic}", None),
            Shape::Join => ("{joined}", "{joined}", None),
        };
        let (mut columns, mut aliases) = (Vec::new(), Vec::new());
        for at in 0..*random.choose(&[1, 1, 2, 2, 3]) {
            let other = other.filter(|_| at > 0 && random.percent(35));
            let mut column = self.expand(other.unwrap_or(if at == 0 { first } else { further }));
            if random.percent(70) {
                column += &format!(" AS x{at}");
                aliases.extend(other.is_none().then(|| format!("x{at}")));
            }
            columns.push(column);
        }
        (columns.join(", "), aliases)
    }

    fn source(&self) -> &'static str {
        match self.shape {
            Shape::Join => "m, n",
            // A subquery in an InfluxQL statement has InfluxDB's results, which an outer extension corrects.
            _ if self.dialect == Dialect::InfluxQl || self.shape == Shape::Carried => {
                self.case.random.pick("m|m|m|m|m, n")
            }
            _ => self.case.random.pick("m|m|m|m|m|m|m|m|m, n|/^[mn]$/|{subquery}|{subquery of windows}"),
        }
    }

    fn groups(&self, tags: &str, has_windows: bool) -> String {
        let mut groups = vec![tags];
        if has_windows {
            groups.push("{window}");
        }
        match self.shape {
            Shape::DateParts => {
                self.has_extension.set(true);
                groups.push(
                    self.case
                        .random
                        .pick("date_part({part}, time)|date_part('dow', time), date_part('hour', time)"),
                );
            }
            Shape::Carried | Shape::Join => {}
            _ if self.extends(12) => groups.push("{computed tag} AS bucket"),
            _ => {}
        }
        groups.retain(|group| !group.is_empty());
        if groups.is_empty() { String::new() } else { format!("GROUP BY {}", groups.join(", ")) }
    }

    fn having(&self, aliases: &[String], tag: Option<&str>, has_calls: bool) -> String {
        let mut terms = Vec::from_iter(aliases.iter().map(|alias| format!("{alias} {{test}}")));
        match self.shape {
            Shape::Join => terms.push("{joined} {test}".to_owned()),
            Shape::Aggregates | Shape::DateParts => terms.push("{statistic} {test}".to_owned()),
            Shape::TransformedWindows => terms.push("lag({statistic}) {test}".to_owned()),
            _ => {}
        }
        terms.extend(tag.map(|tag| format!("{tag} NOT IN ('b', 'x')")));
        if terms.is_empty() || !self.extends(if has_calls { 25 } else { 8 }) {
            return String::new();
        }
        let term = || self.case.random.choose(&terms);
        match self.case.random.pick("|||AND|OR") {
            "" => format!("HAVING {}", term()),
            operator => format!("HAVING {} {operator} {}", term(), term()),
        }
    }

    /// Returns the ORDER BY and SORDER BY clauses.
    fn order(&self, aliases: &[String], tag: Option<&str>) -> String {
        let random = &self.case.random;
        let keys = Vec::from_iter(aliases.iter().map(String::as_str).chain(tag));
        let rows = if !keys.is_empty() && self.extends(20) {
            format!("ORDER BY {} {{sense}} {}", random.choose(&keys), random.pick("||, time DESC"))
        } else {
            random.pick("||ORDER BY time DESC").to_owned()
        };
        let Some(tag) = tag.filter(|_| self.extends(15)) else { return rows };
        let key = match random.below(4) {
            0 => tag.to_owned(),
            1 | 2 if !aliases.is_empty() => {
                format!("{}({})", random.pick("max|min|sum|mean|count|last"), random.choose(aliases))
            }
            _ if self.shape == Shape::Join => "{of m}".to_owned(),
            _ => "{call}".to_owned(),
        };
        format!("{rows} SORDER BY {key} {{sense}}")
    }

    fn condition(&self) -> String {
        let random = &self.case.random;
        let mut terms = Vec::from(self.case.data.bounds(random));
        terms.retain(|_| random.percent(85));
        if random.percent(35) {
            terms.push(self.expand(if self.shape == Shape::Join {
                "{join condition}"
            } else {
                "{condition}"
            }));
        }
        if self.dialect == Dialect::Extended && !self.has_extension.get() {
            terms.push(random.pick("h IS NOT NULL|date_part('year', time) > 0").to_owned());
        }
        if terms.is_empty() { String::new() } else { format!("WHERE {}", terms.join(" AND ")) }
    }

    /// Decides whether to add an extension, which the caller then must do.
    fn extends(&self, percent: i64) -> bool {
        let extends = self.dialect == Dialect::Extended && self.case.random.percent(percent);
        self.has_extension.set(self.has_extension.get() || extends);
        extends
    }

    /// Replaces each `{name}` in `template`.
    fn expand(&self, template: &str) -> String {
        let Some((before, rest)) = template.split_once('{') else { return template.to_owned() };
        let (name, after) = rest.split_once('}').expect("unclosed brace");
        let random = &self.case.random;
        let value = match name {
            "age" => self.case.data.age(random),
            "length" => self.window.length(1 + random.below(3)),
            "period" => self.window.period(2 + random.below(3)),
            "window" => {
                self.has_extension.set(self.has_extension.get() || self.window.is_calendar());
                self.window.clause()
            }
            "input" if self.shape == Shape::TransformedPoints => self.expand("{field}"),
            "input" => self.expand("{call}"),
            _ => loop {
                let choice = random.pick(rule(name));
                match choice.strip_prefix('+') {
                    None => break self.expand(choice),
                    Some(extension) if self.extends(100) => break self.expand(extension),
                    Some(_) => {}
                }
            },
        };
        format!("{before}{value}{}", self.expand(after))
    }
}
