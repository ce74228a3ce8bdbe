//! Atomically replaces all records of a journal with a snapshot segment.

use std::rc::Rc;

use super::{ActiveSegment, Journal};
use crate::disk::{Disk, DiskFile, OpenMode, ignore_failed_removal};
use crate::error::{Error, Result};
use crate::journal::record::{EncodedRecord, Record, RecordPosition};
use crate::journal::segment::{Segment, SegmentId};

impl<D: Disk> Journal<D> {
    /// Atomically replaces all records with `bodies`. A crash leaves either the old records or the new ones.
    pub async fn rewrite(&self, bodies: &[&[u8]]) -> Result<()> {
        let mut encoded = Vec::with_capacity(bodies.len());
        for body in bodies {
            encoded.push(EncodedRecord::new(Record::with_body(body))?);
        }
        if encoded.is_empty() {
            encoded.push(EncodedRecord::marker());
        }
        let _maintenance_guard = self.maintenance_lock.lock().await;
        {
            let _guard = self.write_lock.lock().await;
            self.check_writable()?;
            self.write_snapshot(encoded).await?;
        }
        // The next rewrite or release retries a failed removal.
        ignore_failed_removal(self.remove_superseded().await)
    }

    // The following methods require `write_lock`.

    async fn write_snapshot(&self, encoded: Vec<EncodedRecord>) -> Result<()> {
        let first = self.next_sequence();
        let count = encoded.len() as u64;
        let id = SegmentId { epoch: self.allocate_epoch(), first_sequence: first };
        let used_bytes: u64 = encoded.iter().map(|encoded| encoded.padded_len() as u64).sum();
        self.check_free_space(used_bytes).await?;
        let segment = Segment {
            id,
            is_snapshot: true,
            used_bytes,
            file_bytes: used_bytes,
            is_corrupt: false,
            is_recyclable: false,
        };
        let temporary = self.path("snapshot.tmp");
        if let Err(error) = self.write_snapshot_file(&temporary, id, encoded).await {
            let _ = self.disk.remove_file(&temporary).await;
            // Nothing depends on the file yet, so the journal remains writable.
            return Err(error);
        }
        let path = self.path(&segment.name());
        let opened = async {
            self.disk.rename(&temporary, &path).await?;
            self.disk.sync_dir(&self.dir).await?;
            self.disk.open(&path, OpenMode::WriteDurable).await
        };
        let read_only_guard = ReadOnlyGuard { journal: self };
        let file = opened.await.map_err(|error| self.handle_io_error(error))?;
        std::mem::forget(read_only_guard);
        let active = ActiveSegment {
            segment,
            file: Rc::new(file),
            offset: used_bytes,
            is_growing: true,
            is_space_checked: true,
            is_abandoned: false,
        };
        {
            let mut state = self.state.borrow_mut();
            state.next_sequence = first + count;
            let sealed: Vec<Segment> = state.sealed.drain(..).collect();
            state.superseded.extend(sealed);
            state.live_bytes = used_bytes;
        }
        self.activate(active).await?;
        let mut state = self.state.borrow_mut();
        // The snapshot also supersedes the segment that `activate` just sealed.
        let sealed: Vec<Segment> = state.sealed.drain(..).collect();
        state.superseded.extend(sealed);
        Ok(())
    }

    async fn write_snapshot_file(
        &self,
        path: &str,
        id: SegmentId,
        encoded: Vec<EncodedRecord>,
    ) -> Result<()> {
        let durable = id.first_sequence + encoded.len() as u64 - 1;
        // A leftover file with this name could be longer than the new snapshot.
        self.disk.remove_file(path).await?;
        let file = self.disk.open(path, OpenMode::Write).await?;
        let mut offset = 0;
        for (position, encoded) in encoded.into_iter().enumerate() {
            // The file gets its final name only after all its records are durable.
            let record_position = RecordPosition {
                sequence: id.first_sequence + position as u64,
                epoch: id.epoch,
                durable_sequence: durable,
            };
            let length = encoded.padded_len() as u64;
            file.write_at(offset, encoded.seal(record_position)).await?;
            offset += length;
        }
        file.sync().await?;
        file.close().await
    }
}

/// Makes the journal read-only when dropped. Call `mem::forget` on success.
///
/// An interrupted snapshot may already have its final name. Replay would then ignore any records appended to
/// the previous segment.
struct ReadOnlyGuard<'a, D: Disk> {
    journal: &'a Journal<D>,
}

impl<D: Disk> Drop for ReadOnlyGuard<'_, D> {
    fn drop(&mut self) {
        let reason = format!("journal {}: a snapshot was interrupted", self.journal.dir);
        self.journal.state.borrow_mut().write_error.get_or_insert(Error::ReadOnly { reason });
    }
}
