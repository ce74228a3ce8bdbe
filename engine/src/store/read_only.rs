//! Decides whether the store accepts writes. A failed write or sync makes it read-only until a restart.

use super::Store;
use crate::disk::{Claim, Disk};
use crate::error::{Error, Result};
use crate::wal::Wal;

impl<D: Disk> Store<D> {
    /// Returns the error that made the store read-only, if any. Reads still work, and a restart replays the
    /// WAL.
    pub fn read_only_error(&self) -> Option<Error> {
        self.0.read_only_error.get().cloned().or_else(|| self.0.wal.get().and_then(Wal::write_error))
    }

    /// Makes the store read-only after a disk write has failed on this or another core.
    pub fn set_read_only(&self, reason: &Error) {
        let read_only = match reason {
            Error::ReadOnly { .. } => reason.clone(),
            error => Error::ReadOnly { reason: error.to_string() },
        };
        if self.0.read_only_error.set(read_only).is_ok() {
            self.0.became_read_only.raise();
            self.0.commit.capacity_freed.raise();
        }
    }

    /// Waits until the store becomes read-only and returns the reason.
    pub async fn wait_until_read_only(&self) -> Error {
        self.0.became_read_only.until(|| self.0.read_only_error.get().is_some()).await;
        self.0.read_only_error.get().cloned().unwrap_or(Error::Closed)
    }

    /// Passes `result` through, and makes the store read-only if it is a failed write or sync.
    pub(super) fn stop_on_write_error<T>(&self, result: Result<T>) -> Result<T> {
        result.inspect_err(|error| {
            if error.is_failed_write() {
                self.set_read_only(error);
            }
        })
    }

    /// Returns the error that a write would get now if the store is read-only or closing, or the disk is low
    /// on space or inodes. A full pool is no error, because writes wait for it; see [`Store::back_pressure`].
    pub async fn check_writable(&self) -> Result<()> {
        let inner = &*self.0;
        if let Some(error) = self.read_only_error() {
            return Err(error);
        }
        if inner.is_closing.get() {
            return Err(Error::Closed);
        }
        // Without inodes, appends still succeed for a while, but new shards and snapshots fail.
        inner.disk.with_claim(Some(Claim::Snapshot)).free_bytes().await?;
        match inner.wal.get() {
            Some(_) if inner.space.is_full.get() => self.check_disk_space().await,
            Some(wal) => wal.check_free_space().await,
            None => Err(Error::Closed),
        }
    }
}
