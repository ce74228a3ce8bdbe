//! Verifies a file incrementally, so that bit rot is detected while another copy of the data still exists.
//!
//! The first step checks the header, the schema and the tag pages. Each later step checks one index page and
//! its blocks. The caller controls the rate.

use super::reader::TsmReader;
use crate::disk::Disk;
use crate::error::Result;
use crate::task::YieldBudget;

/// A scrub in progress. It keeps the file open.
pub struct Scrub<D: Disk> {
    file: TsmReader<D>,
    /// The next index page to verify, or `None` before the first step.
    page: Option<usize>,
}

impl<D: Disk> Scrub<D> {
    pub fn new(file: TsmReader<D>) -> Self {
        Self { file, page: None }
    }

    /// Verifies the next part of the file and returns the number of bytes read, or `None` at the end. The
    /// scrub can continue after an error.
    pub async fn step(&mut self, yield_budget: &YieldBudget) -> Option<Result<u64>> {
        let page = self.page;
        if page.is_some_and(|page| page >= self.file.page_count()) {
            return None;
        }
        self.page = Some(page.map_or(0, |page| page + 1));
        Some(match page {
            None => self.file.verify_sections().await,
            Some(page) => self.file.verify_page(page, yield_budget).await,
        })
    }
}
