//! Evaluates the WHERE clause of SHOW MEASUREMENTS.
//!
//! The condition applies to measurements rather than series. `a = 'x'` matches if any series has that value.
//! `a != 'x'` matches if the measurement has the tag and no series has that value. Tag values are read from a
//! [`Listing`], so they need not fit in memory.

use std::collections::BTreeSet;

use tidemark_engine::scan::page::{ItemKind, tuple};
use tidemark_influxql::ast::{BinaryOp, Expr};

use super::context::{ROW_NS, ShowContext};
use super::listing::Listing;
use super::schema::{self, Condition, MeasurementFilter};
use crate::error::{Result, bail};
use crate::source::{DataSource, PolicyName};
use crate::tag_filter::tag_filter;

/// The tag key that stands for the measurement's name.
const NAME_KEY: &[u8] = b"_name";

/// Returns the `selected` measurements that satisfy a condition in any of the retention policies.
pub(super) async fn measurements_where(
    condition: &Expr,
    selected: &MeasurementFilter,
    source: &impl DataSource,
    policies: &[PolicyName],
    context: &ShowContext<'_>,
) -> Result<BTreeSet<Vec<u8>>> {
    let mut comparisons = Vec::new();
    let tree = Tree::compile(condition, &mut comparisons)?;
    let keys = BTreeSet::from_iter(comparisons.iter().map(|it| it.key).filter(|key| *key != NAME_KEY));
    let (mut names, mut scope) = (BTreeSet::new(), Vec::new());
    for policy in policies {
        for name in schema::measurements(source, policy, selected, context).await? {
            names.insert(name);
            context.yield_budget.consume(ROW_NS).await;
        }
        if !keys.is_empty() {
            scope.push((policy.clone(), selected.clone()));
        }
    }
    let kind =
        ItemKind::TagValues { keys: keys.iter().map(|key| key.to_vec()).collect(), merges_keys: false };
    // If any matching value decides, the cores need to return only one for each measurement. `IN` is left
    // out, because a listing rejects it for a field.
    let is_selective = keys.len() == 1
        && tree.is_disjunction()
        && comparisons.iter().all(|it| !it.is_negated && it.key != NAME_KEY)
        && tag_filter(condition, &|_| true).is_ok();
    let filter = Condition { expr: is_selective.then(|| condition.clone()), time: None };
    let mut values = Listing::open(source, context, &scope, &filter, kind, u64::from(is_selective)).await?;
    let mut matching = BTreeSet::new();
    for name in names {
        comparisons.iter_mut().for_each(|comparison| comparison.has_match = None);
        compare(&mut comparisons, NAME_KEY, &name, context).await;
        for key in &keys {
            let prefix = tuple::encode(&[&name, key], b"");
            values.skip_to(&prefix).await?;
            while let Some(value) = values.next_with_prefix(&prefix).await? {
                if compare(&mut comparisons, key, value, context).await {
                    break;
                }
            }
        }
        if tree.is_satisfied(&comparisons) {
            matching.insert(name);
        }
    }
    values.close().await;
    Ok(matching)
}

/// Tests one value of a tag. Returns whether all comparisons of that tag are decided.
async fn compare(
    comparisons: &mut [Comparison<'_>],
    key: &[u8],
    value: &[u8],
    context: &ShowContext<'_>,
) -> bool {
    let mut is_decided = true;
    for comparison in comparisons {
        if comparison.key == key && comparison.has_match != Some(true) {
            let is_match = (comparison.matches)(value);
            comparison.has_match = Some(is_match);
            is_decided &= is_match;
        }
        context.yield_budget.consume(ROW_NS).await;
    }
    is_decided
}

type Matcher<'a> = Box<dyn Fn(&[u8]) -> bool + 'a>;

struct Comparison<'a> {
    key: &'a [u8],
    matches: Matcher<'a>,
    is_negated: bool,
    /// Whether a value of the current measurement matches, or `None` if it has no value.
    has_match: Option<bool>,
}

enum Tree {
    And(Box<[Tree; 2]>),
    Or(Box<[Tree; 2]>),
    /// An index into the comparisons.
    Comparison(usize),
}

impl Tree {
    fn compile<'a>(condition: &'a Expr, comparisons: &mut Vec<Comparison<'a>>) -> Result<Self> {
        let binary = match condition {
            Expr::Paren(inner) => return Self::compile(inner, comparisons),
            Expr::Binary(binary) => binary,
            // InfluxDB's error message is the Go syntax of the expression.
            Expr::Boolean(value) => bail!("&influxql.BooleanLiteral{{Val:{value}}}"),
            other => bail!("invalid condition expression: {other}"),
        };
        let is_negated = match binary.op {
            BinaryOp::And | BinaryOp::Or => {
                let right = Self::compile(&binary.right, comparisons)?;
                let sides = Box::new([Self::compile(&binary.left, comparisons)?, right]);
                return Ok(if binary.op == BinaryOp::And { Self::And(sides) } else { Self::Or(sides) });
            }
            BinaryOp::Equal | BinaryOp::Matches => false,
            BinaryOp::NotEqual | BinaryOp::NotMatches => true,
            _ => bail!("invalid tag comparison operator"),
        };
        let symbol = binary.op.symbol();
        let Expr::VarRef(tag) = &binary.left else {
            bail!("left side of '{symbol}' must be a tag key");
        };
        let matches: Matcher<'a> = match &binary.right {
            Expr::String(expected) => Box::new(move |value| value == expected.as_bytes()),
            Expr::Regex(pattern) => {
                let regex = pattern.compile()?;
                Box::new(move |value| regex.is_match(value))
            }
            _ => bail!("right side of '{symbol}' must be a tag value string"),
        };
        comparisons.push(Comparison { key: tag.name.as_bytes(), matches, is_negated, has_match: None });
        Ok(Self::Comparison(comparisons.len() - 1))
    }

    fn is_disjunction(&self) -> bool {
        match self {
            Self::And(_) => false,
            Self::Or(sides) => sides.iter().all(Self::is_disjunction),
            Self::Comparison(_) => true,
        }
    }

    fn is_satisfied(&self, comparisons: &[Comparison<'_>]) -> bool {
        match self {
            Self::And(sides) => sides[0].is_satisfied(comparisons) && sides[1].is_satisfied(comparisons),
            Self::Or(sides) => sides[0].is_satisfied(comparisons) || sides[1].is_satisfied(comparisons),
            Self::Comparison(at) => comparisons[*at].has_match == Some(!comparisons[*at].is_negated),
        }
    }
}
