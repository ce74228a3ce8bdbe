//! Evaluates tag conditions against series keys.
//!
//! A missing tag is treated as the empty string, so `host != 'a'` matches a series without `host`. The
//! measurement name is available as the pseudo-tag `_name`.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use tidemark_model::series_key;
use tidemark_model::varint::{put_prefixed, put_varint, take_prefixed, take_varint};
use tidemark_pattern::Limits;

use super::prefixes::{ANY_PREFIX, literal_prefix};
use crate::data::binary::BinaryCodec;
use crate::data::{SharedPattern, TagFilter};
use crate::error::{Error, Result};
use crate::task::YieldBudget;

pub(crate) const MEASUREMENT: &[u8] = TagFilter::MEASUREMENT;

/// Evaluates a comparison on `_name`, which matches either all series of the measurement or none. Returns
/// `None` for any other filter.
pub(crate) fn match_measurement_name(filter: &TagFilter, measurement: &[u8]) -> Result<Option<bool>> {
    let (TagFilter::Equal { name, .. }
    | TagFilter::NotEqual { name, .. }
    | TagFilter::Matches { name, .. }
    | TagFilter::NotMatches { name, .. }) = filter
    else {
        return Ok(None);
    };
    if name != MEASUREMENT {
        return Ok(None);
    }
    Ok(Some(TagMatcher::new(filter)?.matches(&|_| Some(Cow::Borrowed(measurement)))))
}

/// A compiled [`TagFilter`], for matching many keys.
#[derive(Debug, Clone)]
pub(crate) enum TagMatcher {
    Constant(bool),
    Equal {
        name: Vec<u8>,
        value: Vec<u8>,
        negated: bool,
    },
    /// Tests whether a tag's value is in a set or, if `negated`, not in it.
    OneOf {
        name: Vec<u8>,
        values: HashSet<Vec<u8>>,
        negated: bool,
    },
    Matches {
        name: Vec<u8>,
        pattern: Arc<CompiledPattern>,
        /// Every value that the pattern matches starts with this.
        prefix: Vec<u8>,
        negated: bool,
    },
    And(Vec<TagMatcher>),
    Or(Vec<TagMatcher>),
}

/// The estimated CPU cost of matching one key or value.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MatchCost {
    ns: u64,
    /// True if `ns` may be far too low because a regular expression is involved. Matching one can take
    /// milliseconds on some values.
    is_lower_bound: bool,
}

impl MatchCost {
    /// Deducts the cost of one match, plus `ns` for other work, from the yield budget. Yields to other tasks
    /// if the budget is used up.
    #[inline]
    pub(crate) async fn charge(self, yield_budget: &YieldBudget, ns: u64) {
        match self.is_lower_bound {
            true => yield_budget.consume_at_least(self.ns + ns).await,
            false => yield_budget.consume(self.ns + ns).await,
        }
    }
}

impl TagMatcher {
    /// Compiles a filter. Returns `Error::Invalid` if a pattern does not compile.
    pub(crate) fn new(filter: &TagFilter) -> Result<Self> {
        Ok(match filter {
            TagFilter::Constant(value) => Self::Constant(*value),
            TagFilter::Equal { name, value } => {
                Self::Equal { name: name.clone(), value: value.clone(), negated: false }
            }
            TagFilter::NotEqual { name, value } => {
                Self::Equal { name: name.clone(), value: value.clone(), negated: true }
            }
            TagFilter::Matches { name, pattern } => Self::regex(name, pattern, false)?,
            TagFilter::NotMatches { name, pattern } => Self::regex(name, pattern, true)?,
            TagFilter::And(parts) => Self::And(Self::compile_operands(parts, true)?),
            TagFilter::Or(parts) => Self::Or(Self::compile_operands(parts, false)?),
        })
    }

    /// Compiles an optional filter. `None` matches all series.
    pub(crate) fn optional(filter: Option<&TagFilter>) -> Result<Self> {
        filter.map_or(Ok(Self::Constant(true)), Self::new)
    }

    /// Compiles the operands of an `OR` or, if `negated`, an `AND`. Equality tests on the same tag
    /// (inequality tests if `negated`) are combined into one set lookup.
    fn compile_operands(parts: &[TagFilter], negated: bool) -> Result<Vec<Self>> {
        let mut value_sets: BTreeMap<&[u8], HashSet<Vec<u8>>> = BTreeMap::new();
        let mut matchers = Vec::new();
        for part in parts {
            match (part, negated) {
                (TagFilter::Equal { name, value }, false) | (TagFilter::NotEqual { name, value }, true) => {
                    value_sets.entry(name).or_default().insert(value.clone());
                }
                (part, _) => matchers.push(Self::new(part)?),
            }
        }
        let value_sets = value_sets.into_iter();
        matchers.extend(value_sets.map(|(name, values)| Self::OneOf {
            name: name.to_vec(),
            values,
            negated,
        }));
        Ok(matchers)
    }

    /// Estimates the cost of matching one key.
    pub(crate) fn cost(&self) -> MatchCost {
        match self {
            Self::Constant(_) => MatchCost { ns: 1, is_lower_bound: false },
            Self::Equal { .. } | Self::OneOf { .. } => MatchCost { ns: 50, is_lower_bound: false },
            Self::Matches { .. } => MatchCost { ns: 200, is_lower_bound: true },
            Self::And(parts) | Self::Or(parts) => {
                parts.iter().map(Self::cost).fold(MatchCost::default(), |sum, part| MatchCost {
                    ns: sum.ns + part.ns,
                    is_lower_bound: sum.is_lower_bound || part.is_lower_bound,
                })
            }
        }
    }

    fn regex(name: &[u8], pattern: &SharedPattern, negated: bool) -> Result<Self> {
        Ok(Self::Matches {
            name: name.to_vec(),
            pattern: pattern.compiled()?,
            prefix: literal_prefix(pattern),
            negated,
        })
    }

    /// Returns whether the series with this canonical key matches.
    pub(crate) fn matches_key(&self, key: &[u8]) -> bool {
        self.matches(&|name| match name {
            MEASUREMENT => Some(series_key::measurement(key)),
            name => series_key::tag_value(key, name),
        })
    }

    /// Returns whether a series matches. `tag` returns the unescaped value of one of its tags.
    pub(crate) fn matches<'a>(&self, tag: &impl Fn(&[u8]) -> Option<Cow<'a, [u8]>>) -> bool {
        match self {
            Self::Constant(constant) => *constant,
            Self::Equal { name, value, negated } => {
                (tag(name).unwrap_or_default().as_ref() == value.as_slice()) != *negated
            }
            Self::OneOf { name, values, negated } => {
                values.contains(tag(name).unwrap_or_default().as_ref()) != *negated
            }
            Self::Matches { name, pattern, negated, .. } => {
                pattern.is_match(&tag(name).unwrap_or_default()) != *negated
            }
            Self::And(parts) => parts.iter().all(|part| part.matches(tag)),
            Self::Or(parts) => parts.iter().any(|part| part.matches(tag)),
        }
    }

    /// Returns whether a value of the tag `name` matches, or `None` if the condition involves other tags.
    pub(crate) fn matches_value(&self, name: &[u8], value: &[u8]) -> Option<bool> {
        if !self.depends_only_on(name) {
            return None;
        }
        Some(self.matches(&|_| Some(Cow::Borrowed(value))))
    }

    /// Returns false if the measurement's name alone rules out all of its series.
    pub(crate) fn may_match_in(&self, measurement: &[u8]) -> bool {
        match self {
            Self::And(parts) => parts.iter().all(|part| part.may_match_in(measurement)),
            _ => self.matches_value(MEASUREMENT, measurement) != Some(false),
        }
    }

    /// Returns prefixes such that the value of `tag` starts with exactly one of them in every matching
    /// series. They are sorted.
    pub(crate) fn prefixes(&self, tag: &[u8]) -> Vec<Vec<u8>> {
        let mut prefixes = match self {
            Self::Equal { name, value, negated: false } if name == tag => vec![value.clone()],
            Self::OneOf { name, values, negated: false } if name == tag => values.iter().cloned().collect(),
            Self::Matches { name, prefix, negated: false, .. } if name == tag => vec![prefix.clone()],
            Self::Or(parts) => parts.iter().flat_map(|part| part.prefixes(tag)).collect(),
            Self::And(parts) => {
                let choices = parts.iter().map(|part| part.prefixes(tag));
                let longest = choices.max_by_key(|prefixes| prefixes.iter().map(Vec::len).min());
                longest.unwrap_or_else(|| ANY_PREFIX.to_vec())
            }
            _ => ANY_PREFIX.to_vec(),
        };
        prefixes.sort_unstable();
        prefixes.dedup_by(|next, previous| next.starts_with(previous));
        prefixes
    }

    /// Returns the sorted values of a condition that is a list of equalities, or else `None`.
    pub(crate) fn listed_values(&self) -> Option<Vec<Vec<u8>>> {
        let mut values = match self {
            Self::Equal { value, negated: false, .. } => vec![value.clone()],
            Self::OneOf { values, negated: false, .. } => values.iter().cloned().collect(),
            Self::Or(parts) => parts.iter().map(Self::listed_values).collect::<Option<Vec<_>>>()?.concat(),
            _ => return None,
        };
        values.sort_unstable();
        values.dedup();
        Some(values)
    }

    pub(crate) fn depends_only_on(&self, tag: &[u8]) -> bool {
        match self {
            Self::Constant(_) => true,
            Self::Equal { name, .. } | Self::OneOf { name, .. } | Self::Matches { name, .. } => name == tag,
            Self::And(parts) | Self::Or(parts) => parts.iter().all(|part| part.depends_only_on(tag)),
        }
    }
}

pub(crate) type CompiledPattern = tidemark_pattern::Pattern;

pub(crate) fn compile_pattern(pattern: &str) -> Result<CompiledPattern> {
    CompiledPattern::new(pattern, Limits::MAX)
        .map_err(|error| Error::Invalid(format!("invalid regular expression {pattern}: {error}")))
}

/// Maximum nesting depth of a decoded filter.
const FILTER_DEPTH_MAX: usize = 256;

/// Encodes a filter as a u8 kind followed by a varint-length-prefixed name and value. `And` and `Or` store
/// the number of operands and then the operands.
pub(crate) fn put_filter(out: &mut Vec<u8>, filter: &TagFilter) {
    let put_pair = |out: &mut Vec<u8>, kind: u8, name: &[u8], value: &[u8]| {
        out.push(kind);
        put_prefixed(out, name);
        put_prefixed(out, value);
    };
    match filter {
        TagFilter::Constant(constant) => out.extend_from_slice(&[0, u8::from(*constant)]),
        TagFilter::Equal { name, value } => put_pair(out, 1, name, value),
        TagFilter::NotEqual { name, value } => put_pair(out, 2, name, value),
        TagFilter::Matches { name, pattern } => put_pair(out, 3, name, pattern.as_bytes()),
        TagFilter::NotMatches { name, pattern } => put_pair(out, 4, name, pattern.as_bytes()),
        TagFilter::And(parts) | TagFilter::Or(parts) => {
            out.push(if matches!(filter, TagFilter::And(_)) { 5 } else { 6 });
            put_varint(out, parts.len() as u64);
            for part in parts {
                put_filter(out, part);
            }
        }
    }
}

/// Decodes a filter from the front of `bytes`. Returns `None` if the bytes are malformed.
pub(crate) fn take_filter(bytes: &mut &[u8]) -> Option<TagFilter> {
    take_filter_with_depth(bytes, FILTER_DEPTH_MAX)
}

fn take_filter_with_depth(bytes: &mut &[u8], remaining_depth: usize) -> Option<TagFilter> {
    let remaining_depth = remaining_depth.checked_sub(1)?;
    let kind = *bytes.split_off_first()?;
    let take_string = |bytes: &mut &[u8]| take_prefixed(bytes).map(<[u8]>::to_vec);
    Some(match kind {
        0 => TagFilter::Constant(*bytes.split_off_first()? != 0),
        1 => TagFilter::Equal { name: take_string(bytes)?, value: take_string(bytes)? },
        2 => TagFilter::NotEqual { name: take_string(bytes)?, value: take_string(bytes)? },
        3 => TagFilter::Matches { name: take_string(bytes)?, pattern: SharedPattern::take(bytes).ok()? },
        4 => TagFilter::NotMatches { name: take_string(bytes)?, pattern: SharedPattern::take(bytes).ok()? },
        5 | 6 => {
            let count = take_varint(bytes)?;
            let mut parts = Vec::new();
            for _ in 0..count {
                parts.push(take_filter_with_depth(bytes, remaining_depth)?);
            }
            if kind == 5 { TagFilter::And(parts) } else { TagFilter::Or(parts) }
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use tidemark_model::SeriesKey;

    use super::*;

    #[test]
    fn missing_tag_matches_as_empty_string() {
        let key = SeriesKey::build(b"cpu", &[(b"host", b"a b"), (b"rack", b"7")]).0;
        let equal = |name: &str, value: &str| TagFilter::Equal { name: name.into(), value: value.into() };
        let unequal =
            |name: &str, value: &str| TagFilter::NotEqual { name: name.into(), value: value.into() };
        let like =
            |name: &str, pattern: &str| TagFilter::Matches { name: name.into(), pattern: pattern.into() };
        let unlike =
            |name: &str, pattern: &str| TagFilter::NotMatches { name: name.into(), pattern: pattern.into() };
        let cases = [
            (equal("host", "a b"), true),
            (equal("host", "a"), false),
            (equal("zone", ""), true),
            (unequal("zone", "x"), true),
            (unequal("zone", ""), false),
            (like("host", "^a"), true),
            (like("zone", "^$"), true),
            (unlike("zone", "x"), true),
            (unlike("rack", "[0-9]"), false),
            (TagFilter::And(vec![equal("rack", "7"), unequal("host", "b")]), true),
            (TagFilter::And(vec![]), true),
            (TagFilter::Or(vec![]), false),
            (TagFilter::Or(vec![equal("rack", "8"), like("host", "b$")]), true),
            (TagFilter::Or(vec![equal("rack", "8"), equal("rack", "7"), equal("host", "x")]), true),
            (TagFilter::Or(vec![equal("rack", "8"), equal("zone", "")]), true),
            (TagFilter::Or(vec![equal("rack", "8"), equal("rack", "9")]), false),
            (TagFilter::And(vec![unequal("rack", "8"), unequal("rack", "9"), unequal("zone", "x")]), true),
            (TagFilter::And(vec![unequal("rack", "8"), unequal("rack", "7")]), false),
            (TagFilter::And(vec![unequal("zone", "x"), unequal("zone", "")]), false),
            (TagFilter::Constant(false), false),
            (equal("_name", "cpu"), true),
            (unlike("_name", "^c"), false),
        ];
        for (filter, expected) in cases {
            assert_eq!(
                TagMatcher::new(&filter).expect("failed to compile the filter").matches_key(&key),
                expected,
                "{filter:?}"
            );
        }
        assert!(TagMatcher::new(&like("host", "(")).is_err());
    }

    #[test]
    fn single_tag_condition_is_evaluated_on_the_value() {
        let filter = TagFilter::Equal { name: b"host".to_vec(), value: b"a".to_vec() };
        let matcher = TagMatcher::new(&filter).expect("failed to compile the filter");
        assert_eq!(matcher.matches_value(b"host", b"a"), Some(true));
        assert_eq!(matcher.matches_value(b"rack", b"a"), None);
    }
}
