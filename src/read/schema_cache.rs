//! A per-core cache of schema query replies, keyed by the node that produced them.
//!
//! An entry is valid until any core of that node changes a series, field or tag key. A query on cached
//! measurements can therefore scan without a schema lookup, and a query on few series contacts only the cores
//! that have them. Entries from a remote node are always revalidated, because only that node knows of its
//! changes. If nothing has changed, its response is only a few bytes.

use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_engine::model::binary::bytes_of;
use tidemark_engine::model::{NodeId, ShardId};
use tidemark_engine::scan::request::{CatalogKind, CatalogReply, CatalogRequest};

use super::core_pruning::TagCores;

/// The approximate cache capacity per core. The cache is cleared when it would exceed this size.
const BYTES_MAX: usize = 4 << 20;

/// The approximate size limits for one cached reply and one cached [`TagCoreIndex`].
const ANSWER_BYTES_MAX: usize = 256 << 10;
const TAG_CORES_BYTES_MAX: usize = 1 << 20;

/// The size limit for a key that includes a series filter. It is small because there can be many such keys.
const CONDITION_BYTES_MAX: usize = 1 << 10;

/// The estimated memory overhead per cached name.
const NAME_BYTES: usize = 32;

/// Identifies a lookup of one measurement in a set of shards.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Question {
    /// The node that serves the lookup.
    pub node: NodeId,
    pub measurement: Vec<u8>,
    pub shards: Vec<ShardId>,
    pub what: What,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum What {
    Schema,
    /// Series keys, with a limit per core.
    Series(u64),
    /// Series keys that match a filter, with the limit and the encoded filter.
    SeriesWith(u64, Vec<u8>),
    TagCores,
}

#[derive(Debug, Clone)]
pub enum Answer {
    Catalog(CatalogReply),
    TagCores(Rc<TagCores>),
}

/// The schema cache of one core.
#[derive(Default)]
pub struct Kept {
    answers: HashMap<Question, KeptAnswer>,
    bytes: usize,
}

struct KeptAnswer {
    /// The node's [`Cores::schema_changes`](crate::cores::Cores::schema_changes) counter, read before the
    /// lookup.
    changes: u64,
    bytes: usize,
    answer: Answer,
}

impl Question {
    /// Returns the cache key for a request, or `None` if its reply is not cacheable.
    pub fn of(request: &CatalogRequest, node: NodeId, shards: impl Iterator<Item = ShardId>) -> Option<Self> {
        let Some([measurement]) = request.measurements.as_deref() else { return None };
        let what = match request.what {
            _ if request.series.is_some() => return None,
            CatalogKind::Schema => What::Schema,
            CatalogKind::Series => What::Series(request.limit),
            _ => return None,
        };
        Some(Self { node, measurement: measurement.clone(), shards: shards.collect(), what })
    }

    /// Returns the cache key for a request to another node. Filtered series lookups are cacheable too,
    /// because repeating them remotely costs more than a cache lookup.
    pub fn of_other(
        request: &CatalogRequest,
        node: NodeId,
        shards: impl Iterator<Item = ShardId>,
    ) -> Option<Self> {
        let (Some(condition), CatalogKind::Series) = (&request.series, &request.what) else {
            return Self::of(request, node, shards);
        };
        let what = What::SeriesWith(request.limit, bytes_of(condition));
        let whole = Self::of(&CatalogRequest { series: None, ..request.clone() }, node, shards)?;
        Some(Self { what, ..whole }).filter(|question| question.bytes() <= CONDITION_BYTES_MAX)
    }

    fn bytes(&self) -> usize {
        let condition = if let What::SeriesWith(_, condition) = &self.what { condition.len() } else { 0 };
        self.measurement.len() + 8 * self.shards.len() + condition + 4 * NAME_BYTES
    }
}

impl Answer {
    /// Returns the approximate size in bytes, or `None` if the value is too large or not cacheable.
    fn bytes(&self) -> Option<usize> {
        let (bytes, max) = match self {
            Self::Catalog(CatalogReply::Schema(schemas)) => {
                let names = schemas.iter().flat_map(|schema| {
                    let fields = schema.fields.iter().map(|field| &field.0);
                    fields.chain(&schema.tag_keys).chain([&schema.measurement])
                });
                (names.map(|name| NAME_BYTES + name.len()).sum(), ANSWER_BYTES_MAX)
            }
            Self::Catalog(CatalogReply::Series(keys)) => {
                (keys.iter().map(|key| NAME_BYTES + key.len()).sum(), ANSWER_BYTES_MAX)
            }
            Self::Catalog(_) => return None,
            Self::TagCores(known) => (known.bytes(), TAG_CORES_BYTES_MAX),
        };
        (bytes <= max).then_some(bytes)
    }
}

impl Kept {
    /// Returns the cached value if it was stored at `schema_version`.
    pub fn get(&self, question: &Question, changes: u64) -> Option<&Answer> {
        let kept = self.answers.get(question).filter(|kept| kept.changes == changes)?;
        Some(&kept.answer)
    }

    /// Returns the cached value and its schema version, even if it may be stale.
    pub fn last(&self, question: &Question) -> Option<(u64, Answer)> {
        self.answers.get(question).map(|kept| (kept.changes, kept.answer.clone()))
    }

    /// Caches a value, replacing any previous one. Does nothing if the value is too large.
    pub fn keep(&mut self, question: Question, changes: u64, answer: Answer) {
        let Some(bytes) = answer.bytes().map(|bytes| bytes + question.bytes()) else { return };
        if self.bytes + bytes > BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += bytes;
        if let Some(before) = self.answers.insert(question, KeptAnswer { changes, bytes, answer }) {
            self.bytes -= before.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::model::{TagFilter, TimeRange};

    use super::*;

    fn question(measurement: &str) -> Question {
        let (node, measurement) = (NodeId(1), measurement.into());
        Question { node, measurement, shards: vec![ShardId(1)], what: What::Series(0) }
    }

    fn keep(kept: &mut Kept, measurement: &str, key_bytes: usize) {
        let reply = CatalogReply::Series(vec![vec![b'k'; key_bytes]]);
        kept.keep(question(measurement), 1, Answer::Catalog(reply));
    }

    #[test]
    fn answers_are_kept_up_to_a_number_of_bytes_and_the_latest_of_a_question_alone() {
        let mut kept = Kept::default();
        keep(&mut kept, "m", 1_000);
        let bytes = kept.bytes;
        keep(&mut kept, "m", 1_000);
        assert_eq!((kept.answers.len(), kept.bytes), (1, bytes), "one entry per key");
        keep(&mut kept, "large", ANSWER_BYTES_MAX);
        assert_eq!(kept.answers.len(), 1, "an oversized reply is not cached");
        let many = BYTES_MAX / 100_000 + 2;
        for number in 0..many {
            keep(&mut kept, &format!("m{number}"), 100_000);
            assert!(kept.bytes <= BYTES_MAX);
        }
        assert!(kept.answers.len() < many && kept.answers.contains_key(&question(&format!("m{}", many - 1))));
    }

    #[test]
    fn an_answer_holds_until_something_has_changed() {
        let mut kept = Kept::default();
        keep(&mut kept, "m", 1);
        assert!(kept.get(&question("m"), 1).is_some());
        assert!(kept.get(&question("m"), 2).is_none() && kept.get(&question("other"), 1).is_none());
        let (changes, _) = kept.last(&question("m")).expect("the entry is still cached");
        assert_eq!(changes, 1);
        let of_another = Question { node: NodeId(2), ..question("m") };
        assert!(kept.last(&of_another).is_none(), "entries are per node");
    }

    #[test]
    fn answers_with_a_condition_on_tags_are_kept_of_other_nodes_alone() {
        let request = |series| CatalogRequest {
            shards: Vec::new(),
            measurements: Some(vec![b"m".to_vec()]),
            time: TimeRange::ALL,
            series,
            what: CatalogKind::Series,
            limit: 7,
            budget_bytes: 0,
        };
        let shards = || [ShardId(1)].into_iter();
        let is_a = TagFilter::Equal { name: b"t".to_vec(), value: b"a".to_vec() };
        let of_all = Question::of(&request(None), NodeId(1), shards());
        assert!(of_all.is_some_and(|found| found.what == What::Series(7)));
        let (of_a, long) = (request(Some(is_a)), "x".repeat(CONDITION_BYTES_MAX).into_bytes());
        assert!(Question::of(&of_a, NodeId(1), shards()).is_none());
        let of_other = Question::of_other(&of_a, NodeId(1), shards());
        assert!(of_other.is_some_and(|found| matches!(found.what, What::SeriesWith(7, _))));
        let is_long = TagFilter::Equal { name: b"t".to_vec(), value: long };
        assert!(Question::of_other(&request(Some(is_long)), NodeId(1), shards()).is_none());
    }
}
