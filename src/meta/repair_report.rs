//! The JSON response of `/cluster/repair`. Scripts depend on the field names.

use serde::{Deserialize, Serialize};

/// The result for one page of shards, or for consecutive pages. Shards that were dropped are not counted.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RepairReport {
    pub verified: u64,
    /// The verified shards that had a corrupt file, or replicas that differed.
    pub repaired: u64,
    /// The verified shards with time ranges whose values could not be compared, because they kept changing.
    /// All replicas have received the same writes for those.
    pub being_written: u64,
    pub unverified: Vec<UnverifiedShard>,
    /// Whether the shards were selected from metadata that may be outdated.
    pub may_omit_shards: bool,
    /// The number of shards on later pages.
    pub remaining: u64,
    /// The cursor of the next page, if there is one.
    pub next: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct UnverifiedShard {
    pub id: u64,
    pub database: String,
    pub retention_policy: String,
    /// In nanoseconds since the Unix epoch.
    pub start: i64,
    pub end: i64,
    pub reason: String,
}

impl RepairReport {
    /// Adds the next page.
    pub fn append(&mut self, page: Self) {
        self.verified += page.verified;
        self.repaired += page.repaired;
        self.being_written += page.being_written;
        self.unverified.extend(page.unverified);
        self.may_omit_shards |= page.may_omit_shards;
        (self.remaining, self.next) = (page.remaining, page.next);
    }

    /// Returns whether every selected shard was verified, given that all pages so far were appended.
    pub fn is_success(&self) -> bool {
        self.next.is_none() && self.unverified.is_empty() && !self.may_omit_shards
    }
}
