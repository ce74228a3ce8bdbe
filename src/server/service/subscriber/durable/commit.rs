//! Moves slots from an outbox to its queue, in order. Slots that arrive during an append share the next one.
//!
//! A slot is never discarded, because its rows may be stored. If an append fails, the waiting writers get the
//! error, new writes are refused, and the same append is retried until it succeeds.

use std::collections::VecDeque;
use std::time::Duration;

use tidemark_engine::Error;
use tidemark_engine::disk::Disk;

use super::queue::Queue;
use crate::cores::outbox::{Chunk, Outbox, Slot};

/// The delay before a queue's files are tried again. It matches the `Retry-After` of a refused write.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The slots of an outbox that are not yet on disk.
pub(super) struct Committer<'a> {
    outbox: &'a Outbox,
    /// The slots that precede those in the outbox.
    taken: VecDeque<Slot>,
    /// Called with the result of each attempt.
    on_attempt: &'a dyn Fn(Option<&Error>),
}

impl<'a> Committer<'a> {
    pub(super) fn new(outbox: &'a Outbox, on_attempt: &'a dyn Fn(Option<&Error>)) -> Self {
        Self { outbox, taken: VecDeque::new(), on_attempt }
    }

    /// Never returns. If the future is dropped, the queue may only be closed.
    pub(super) async fn run<D: Disk>(&mut self, queue: &Queue<D>) {
        loop {
            if self.taken.is_empty() {
                self.taken.push_back(self.outbox.next().await);
            }
            let record_bytes = queue.resources().record_bytes();
            let (slots, chunks) = self.next_group(record_bytes).await;
            let mut rest = &chunks[..];
            while let Some(record) = take_record(&mut rest, record_bytes) {
                while let Err(error) = queue.append(record).await {
                    self.fail(&error);
                    queue.resources().runtime.sleep(RETRY_DELAY).await;
                }
                self.succeed();
            }
            for slot in self.taken.drain(..slots) {
                if slot.lines().unsendable_points > 0 {
                    queue.reject_unsendable(slot.lines().unsendable_points.into());
                }
                slot.reply(Ok(()));
            }
        }
    }

    /// Refuses new writes, and gives the error to those that wait. Their slots stay.
    pub(super) fn fail(&mut self, error: &Error) {
        self.outbox.set_failing(true);
        (self.on_attempt)(Some(error));
        self.taken.extend(std::iter::from_fn(|| self.outbox.try_next()));
        self.taken.iter().for_each(|slot| slot.reply(Err(error.clone())));
    }

    /// Admits new writes again.
    pub(super) fn succeed(&self) {
        self.outbox.set_failing(false);
        (self.on_attempt)(None);
    }

    /// Waits for the verdict of the first slot, and adds the following ones that have theirs. Returns their
    /// number and their chunks.
    async fn next_group(&mut self, bytes_max: u64) -> (usize, Vec<Chunk>) {
        let (mut slots, mut chunks, mut bytes) = (0, Vec::new(), 0);
        while bytes < bytes_max {
            if slots == self.taken.len() {
                self.taken.extend(self.outbox.try_next());
            }
            let Some(slot) = self.taken.get(slots).filter(|slot| slots == 0 || slot.is_decided()) else {
                break;
            };
            let stored = slot.stored_chunks().await;
            bytes += stored.iter().map(Chunk::memory_bytes).sum::<u64>();
            chunks.extend(stored);
            slots += 1;
        }
        (slots, chunks)
    }
}

/// Takes chunks until they have `bytes_max`. The rest joins them if it would not fill a record of its own.
fn take_record<'c>(chunks: &mut &'c [Chunk], bytes_max: u64) -> Option<&'c [Chunk]> {
    let count_within = |bytes_max| {
        let sizes = chunks.iter().map(Chunk::memory_bytes);
        sizes
            .scan(0, |before, bytes| (std::mem::replace(before, *before + bytes) < bytes_max).then_some(()))
            .count()
    };
    let count =
        if count_within(2 * bytes_max) == chunks.len() { chunks.len() } else { count_within(bytes_max) };
    chunks.split_off(..count).filter(|record| !record.is_empty())
}
