//! The interface through which one plan reads the rows of another.

use std::pin::Pin;
use std::rc::Rc;

use crate::error::Result;
use crate::rows::{RowBatch, SeriesId};

pub(crate) trait RowStream {
    /// Returns the next batch. Boxing keeps the large future out of the caller's.
    fn next_boxed(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<RowBatch>>> + '_>>;

    /// Returns the next batch, which may be a run. Do not mix with [`Self::next_boxed`].
    fn next_run_boxed(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<RowBatch>>> + '_>> {
        self.next_boxed()
    }

    /// Returns the next series that are already computed and whose tags begin with `tags`, as one batch.
    fn take_ready(&mut self, _tags: &[Vec<u8>]) -> Option<RowBatch> {
        None
    }
}

/// Reads a plan's rows one series at a time.
pub(super) struct Cursor<'a> {
    stream: Box<dyn RowStream + 'a>,
    head: Option<RowBatch>,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(stream: Box<dyn RowStream + 'a>) -> Self {
        Self { stream, head: None }
    }

    /// Returns the series of the next batch.
    pub(super) async fn peek(&mut self) -> Result<Option<Rc<SeriesId>>> {
        if self.head.is_none() {
            self.head = self.stream.next_boxed().await?;
        }
        Ok(self.head.as_ref().map(|batch| batch.series.clone()))
    }

    /// Returns the next batch if its series satisfies `is_wanted`.
    pub(super) async fn next_if(
        &mut self,
        is_wanted: impl FnOnce(&SeriesId) -> bool,
    ) -> Result<Option<RowBatch>> {
        self.peek().await?;
        Ok(self.head.take_if(|batch| is_wanted(&batch.series)))
    }
}
