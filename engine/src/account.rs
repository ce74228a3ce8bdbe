//! The memory account of a query, which its coordinator, its scans on all cores and its response share.
//!
//! Whatever holds memory for a query owns a [`Charge`]. Growth never waits. It fails with `Error::Budget` if
//! the query exceeds its own limit, and with [`Error::QUERY_POOL_FULL`] if other queries have the memory.

use std::fmt::Debug;
use std::sync::Arc;

use crate::error::Result;

/// A charge grows in these steps, and keeps up to `SLACK_BYTES` that it no longer needs, so that most changes
/// do not touch memory that cores share.
const STEP_BYTES: u64 = 4 << 10;
const SLACK_BYTES: u64 = 64 << 10;

/// One query's part of the node's query pool.
pub trait QueryAccount: Debug + Send + Sync {
    /// Changes nothing if it fails.
    fn grow(&self, bytes: u64) -> Result<()>;
    fn shrink(&self, bytes: u64);
    fn used(&self) -> u64;
    fn limit(&self) -> u64;
    /// Returns the memory that one scan may spend to save time.
    fn scan_target(&self) -> u64;
    /// Must succeed before the query has its first effect, after which it cannot start over. Sets aside room
    /// for the query to grow, and `buffer_bytes` more. Later calls do nothing.
    fn commit(&self, buffer_bytes: u64) -> Result<()>;
    fn is_committed(&self) -> bool;
    /// Returns whether the account may exceed a full pool, because a write or a delete depends on it.
    fn is_essential(&self) -> bool;
}

pub type Account = Arc<dyn QueryAccount>;

/// Bytes that count against an account until this is dropped. The default has no account, and no limit.
#[derive(Debug, Default)]
pub struct Charge {
    account: Option<Account>,
    bytes: u64,
}

impl Charge {
    pub fn new(account: Account) -> Self {
        Self { account: Some(account), bytes: 0 }
    }

    /// Returns an empty charge to the same account.
    pub fn sibling(&self) -> Self {
        Self { account: self.account.clone(), bytes: 0 }
    }

    pub fn account(&self) -> Option<&Account> {
        self.account.as_ref()
    }

    /// Sets the charge to `bytes` or slightly more. Lowering it cannot fail.
    #[inline]
    pub fn cover(&mut self, bytes: u64) -> Result<()> {
        if bytes <= self.bytes && self.bytes - bytes <= SLACK_BYTES { Ok(()) } else { self.resize(bytes) }
    }

    fn resize(&mut self, bytes: u64) -> Result<()> {
        let bytes = bytes.checked_next_multiple_of(STEP_BYTES).unwrap_or(bytes);
        match &self.account {
            Some(account) if bytes > self.bytes => account.grow(bytes - self.bytes)?,
            Some(account) => account.shrink(self.bytes - bytes),
            None => {}
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Returns how much to charge for one chunk of `bytes` on its way to the client. No statement can make
    /// its chunks smaller, so they must not fail it: they count only until it has three quarters of its
    /// limit, which keeps other large queries from starting.
    pub fn chunk_share(&self, bytes: u64) -> u64 {
        let Some(account) = self.account.as_ref().filter(|_| bytes > SLACK_BYTES) else { return bytes };
        let room = (account.limit() / 4 * 3 + self.bytes).saturating_sub(account.used());
        bytes.min(room.max(SLACK_BYTES))
    }

    /// Charges for a large chunk of `bytes` and for one copy, while they are being worked on. This limits how
    /// many queries do so at once. The charge is capped, so that every core of a node can hold one.
    #[inline]
    pub fn for_working_copies(&self, bytes: u64) -> Result<Option<Self>> {
        let Some(account) = self.account.as_ref().filter(|_| bytes > SLACK_BYTES) else { return Ok(None) };
        let mut charge = self.sibling();
        charge.resize(charge.chunk_share((2 * bytes).min(account.scan_target() / 2)))?;
        Ok(Some(charge))
    }

    /// Moves all but `kept_bytes` to a new charge.
    pub fn split_off(&mut self, kept_bytes: u64) -> Self {
        let bytes = self.bytes.saturating_sub(kept_bytes);
        self.bytes -= bytes;
        Self { account: self.account.clone(), bytes }
    }

    /// See [`QueryAccount::commit`].
    pub fn commit(&self, buffer_bytes: u64) -> Result<()> {
        self.account.as_ref().map_or(Ok(()), |account| account.commit(buffer_bytes))
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some(account) = self.account.as_ref().filter(|_| self.bytes > 0) {
            account.shrink(self.bytes);
        }
    }
}

/// A buffer that stays charged until its last reader drops it.
pub struct ChargedBytes(pub Vec<u8>, pub Charge);

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
