//! Converts the WHERE clause of a SHOW or DELETE statement, without its time range, to a tag filter.

use std::cell::OnceCell;
use std::hash::{Hash, Hasher};

use tidemark_engine::data::{SharedPattern, TagFilter};
use tidemark_influxql::ast::{Binary, BinaryOp, DataType, Expr, Regex};

use super::compile::walk::{find_map, references};
use super::error::{QueryError, Result, bail};

/// Converts a condition to a tag filter. `is_field` identifies field names.
///
/// A comparison with a field matches every series. So does a comparison with anything other than a string, a
/// regex or another tag. `IN`, which InfluxDB lacks, accepts only a tag and strings.
pub fn tag_filter(condition: &Expr, is_field: &dyn Fn(&str) -> bool) -> Result<TagFilter> {
    match condition {
        Expr::Paren(inner) => tag_filter(inner, is_field),
        Expr::Boolean(boolean) => Ok(TagFilter::Constant(*boolean)),
        Expr::Binary(binary) => match binary.op {
            BinaryOp::And | BinaryOp::Or => {
                let both = [tag_filter(&binary.left, is_field)?, tag_filter(&binary.right, is_field)?];
                Ok(if binary.op == BinaryOp::And { TagFilter::all(both) } else { TagFilter::any(both) })
            }
            _ => comparison(binary, is_field),
        },
        other => Err(QueryError::statement(format!("invalid condition expression: {other}"))),
    }
}

fn comparison(binary: &Binary, is_field: &dyn Fn(&str) -> bool) -> Result<TagFilter> {
    reject_calls(&binary.left)?;
    reject_calls(&binary.right)?;
    let (var, value) = match (binary.left.unparenthesized(), binary.right.unparenthesized()) {
        (Expr::VarRef(var), value) | (value, Expr::VarRef(var)) => (var, value),
        _ => bail!("invalid tag comparison operator"),
    };
    let negated = match binary.op {
        BinaryOp::Equal | BinaryOp::Matches => false,
        BinaryOp::NotEqual | BinaryOp::NotMatches => true,
        _ => bail!("invalid tag comparison operator"),
    };
    if binary.is_list_item() {
        if !matches!(value, Expr::String(_) | Expr::Regex(_)) {
            bail!("IN compares a tag with strings in this statement; write {value} in single quotes");
        }
        if is_field(&var.name) && var.data_type != Some(DataType::Tag) {
            bail!("IN compares a tag with strings in this statement, but {var} is a field");
        }
    } else if is_field(&var.name) {
        return Ok(TagFilter::Constant(true));
    }
    let name = var.name.as_bytes().to_vec();
    Ok(match value {
        Expr::String(value) => value_filter(value.as_str(), name, negated),
        Expr::Regex(regex) => regex_filter(regex, name, negated),
        // InfluxDB's index does not compare the values. `a = b` selects the series that have both tags, and
        // `a != b` those that have only the first.
        Expr::VarRef(other) if !is_field(&other.name) => {
            let other = other.name.as_bytes().to_vec();
            TagFilter::And(vec![value_filter("", name, true), value_filter("", other, !negated)])
        }
        _ => TagFilter::Constant(true),
    })
}

/// Returns a filter for series whose tag equals `value`, or differs from it if `negated` is set.
pub(crate) fn value_filter(value: impl Into<Vec<u8>>, name: Vec<u8>, negated: bool) -> TagFilter {
    let value = value.into();
    if negated { TagFilter::NotEqual { name, value } } else { TagFilter::Equal { name, value } }
}

/// Returns a filter for series whose tag matches `regex`, or does not match it if `negated` is set.
pub fn regex_filter(regex: &Regex, name: Vec<u8>, negated: bool) -> TagFilter {
    BoundRegex::new(regex).filter(name, negated)
}

/// A regex of a statement. The scans of all measurements share its text and its compiled form.
#[derive(Debug)]
pub(crate) struct BoundRegex {
    pub regex: Regex,
    pattern: OnceCell<SharedPattern>,
}

impl BoundRegex {
    pub(crate) fn new(regex: &Regex) -> Self {
        Self { regex: regex.clone(), pattern: OnceCell::new() }
    }

    pub(crate) fn pattern(&self) -> SharedPattern {
        self.pattern.get_or_init(|| SharedPattern::from(self.regex.translated())).clone()
    }

    /// See [`regex_filter`].
    pub(crate) fn filter(&self, name: Vec<u8>, negated: bool) -> TagFilter {
        let Some(literals) = self.regex.literals() else {
            let pattern = self.pattern();
            return match negated {
                false => TagFilter::Matches { name, pattern },
                true => TagFilter::NotMatches { name, pattern },
            };
        };
        let mut parts =
            Vec::from_iter(literals.into_iter().map(|text| value_filter(text, name.clone(), negated)));
        match parts.len() {
            1 => parts.remove(0),
            _ if negated => TagFilter::And(parts),
            _ => TagFilter::Or(parts),
        }
    }
}

impl PartialEq for BoundRegex {
    fn eq(&self, other: &Self) -> bool {
        self.regex == other.regex
    }
}

impl Eq for BoundRegex {}

impl Hash for BoundRegex {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.regex.hash(state);
    }
}

fn reject_calls(expr: &Expr) -> Result<()> {
    match find_map(expr, |it| matches!(it, Expr::Call(_) | Expr::Months(_)).then_some(it)) {
        Some(months @ Expr::Months(_)) => bail!("invalid duration: {months} can only be added to a time"),
        Some(call) => Err(QueryError::statement(format!("invalid function call in condition: {call}"))),
        None => Ok(()),
    }
}

/// Rejects comparisons between two tags or fields, such as `host = region`. For some statements InfluxDB
/// compares the two values, which a tag filter cannot express.
pub(crate) fn reject_compared_names(condition: &Expr) -> Result<()> {
    let is_name = |side: &Expr| matches!(side.unparenthesized(), Expr::VarRef(_));
    let compares_names =
        |it: &&Expr| matches!(it, Expr::Binary(it) if is_name(&it.left) && is_name(&it.right));
    match find_map(condition, |it| Some(it).filter(compares_names)) {
        Some(expr) => Err(QueryError::statement(format!("tags cannot be compared with each other: {expr}"))),
        None => Ok(()),
    }
}

/// Returns the sorted, distinct names that a condition refers to.
pub fn names(condition: &Expr) -> Vec<&str> {
    let mut names = Vec::from_iter(references(condition).into_iter().map(|var| var.name.as_str()));
    names.sort_unstable();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use tidemark_influxql::parse_expr;

    use super::*;

    fn filter(text: &str) -> Result<TagFilter, String> {
        let expr = parse_expr(text).expect("failed to parse the condition");
        tag_filter(&expr, &|name| name == "kind").map_err(|error| error.to_string())
    }

    #[test]
    fn comparisons_of_tags_become_filters() {
        let equal = |name: &str, value: &str| TagFilter::Equal { name: name.into(), value: value.into() };
        assert_eq!(filter("a = 'x'"), Ok(equal("a", "x")));
        assert_eq!(filter("'x' = a"), Ok(equal("a", "x")));
        assert_eq!(
            filter("a = 'x' AND (b = '' OR true)"),
            Ok(TagFilter::And(vec![
                equal("a", "x"),
                TagFilter::Or(vec![equal("b", ""), TagFilter::Constant(true)])
            ]))
        );
        assert_eq!(
            filter("a !~ /x\\d/"),
            Ok(TagFilter::NotMatches { name: "a".into(), pattern: "x[0-9]".into() })
        );
        let unequal = |value: &str| TagFilter::NotEqual { name: "a".into(), value: value.into() };
        assert_eq!(filter("a !~ /^(x|y)$/"), Ok(TagFilter::And(vec![unequal("x"), unequal("y")])));
        assert_eq!(filter("a =~ /^x$/"), Ok(equal("a", "x")));
        assert_eq!(filter("kind = 'x'"), Ok(TagFilter::Constant(true)));
        assert_eq!(filter("a = 5"), Ok(TagFilter::Constant(true)));
    }

    #[test]
    fn invalid_tag_conditions_are_rejected() {
        for (text, expected) in [
            ("a > 'x'", "invalid tag comparison operator"),
            ("kind > 5", "invalid tag comparison operator"),
            ("f(a) = 'x'", "invalid function call in condition: f(a)"),
            ("a", "invalid condition expression: a"),
        ] {
            assert_eq!(filter(text), Err(expected.to_string()), "{text}");
        }
    }
}
