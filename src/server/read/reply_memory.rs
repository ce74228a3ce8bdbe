//! Charges a statement for the replies to its schema queries, and for what it builds from them.

use std::cell::{Cell, RefCell};

use tidemark_engine::Result;
use tidemark_engine::scan::page::PageReply;
use tidemark_engine::scan::request::SchemaQueryReply;
use tidemark_engine::task::YieldBudget;
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_query::source::merge_schema::merge_schema_replies;

/// The vector of a name, and the allocator's rounding.
const NAME_BYTES: usize = 32;

/// Merging, sorting and planning copy a reply about once.
const COPIES: u64 = 2;

#[derive(Default)]
pub(super) struct ReplyMemory {
    charge: RefCell<Reservation<QueryAccount>>,
    bytes: Cell<u64>,
    /// The value of `bytes` before the last replies.
    previous_bytes: Cell<u64>,
    /// Whether the statement collects all replies, as SHOW does. Others keep only the schema of their plan.
    pub keeps_all: bool,
}

/// A copy serves background work, which holds none of the replies.
impl Clone for ReplyMemory {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl ReplyMemory {
    pub(super) fn new(charge: Reservation<QueryAccount>) -> Self {
        Self { charge: charge.into(), ..Self::default() }
    }

    pub(super) fn add(&self, replies: &[SchemaQueryReply]) -> Result<()> {
        let (kept, added) = (self.bytes.get(), COPIES * replies.iter().map(reply_bytes).sum::<u64>());
        let mut charge = self.charge.borrow_mut();
        charge.cover(kept + added)?;
        self.previous_bytes.set(kept);
        self.bytes.set(match replies.first() {
            _ if self.keeps_all => kept + added,
            Some(SchemaQueryReply::Schema(_)) => kept.max(added),
            _ => kept,
        });
        Ok(charge.cover(self.bytes.get())?)
    }

    /// Merges the replies that were added last, and lowers the charge to the result. The cores mostly return
    /// the same schemas, of which a plan keeps one copy.
    pub(super) async fn merge_last(&self, replies: Vec<SchemaQueryReply>) -> Result<Vec<SchemaQueryReply>> {
        if self.keeps_all {
            return Ok(replies);
        }
        let merged = Vec::from_iter(merge_schema_replies(replies, &YieldBudget::new()).await);
        self.release_last();
        self.add(&merged)?;
        Ok(merged)
    }

    pub(super) fn release_last(&self) {
        self.bytes.set(self.previous_bytes.get());
        // Lowering a charge cannot fail.
        let _ = self.charge.borrow_mut().cover(self.bytes.get());
    }
}

pub(super) fn reply_bytes(reply: &SchemaQueryReply) -> u64 {
    let name = |name: &Vec<u8>| (NAME_BYTES + name.len()) as u64;
    match reply {
        SchemaQueryReply::Measurements(names)
        | SchemaQueryReply::Series(names)
        | SchemaQueryReply::Page(PageReply { items: names, .. }) => names.iter().map(name).sum(),
        SchemaQueryReply::Schema(schemas) => {
            // Measuring each name would cost every query a pass over the fields.
            let names: usize = schemas.iter().map(|it| 2 + it.fields.len() + it.tag_keys.len()).sum();
            (2 * NAME_BYTES * names) as u64
        }
        SchemaQueryReply::TagValues(values) => {
            values.iter().map(|(measurement, key, value)| name(measurement) + name(key) + name(value)).sum()
        }
        SchemaQueryReply::Cost(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_engine::scan::request::MeasurementSchema;

    use super::*;

    #[test]
    fn equal_schemas_of_several_cores_are_charged_once() -> Result<()> {
        let schema =
            |at: u16| MeasurementSchema { measurement: at.to_be_bytes().to_vec(), ..Default::default() };
        let reply = SchemaQueryReply::Schema((0..300).map(schema).collect());
        let (memory, replies) = (ReplyMemory::default(), vec![reply.clone(); 4]);
        memory.add(&replies)?;
        assert_eq!(block_on(memory.merge_last(replies))?.len(), 1);
        assert_eq!(memory.bytes.get(), COPIES * reply_bytes(&reply));
        Ok(())
    }
}
