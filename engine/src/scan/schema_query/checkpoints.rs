//! Lets a schema query resume from the result of an earlier one.
//!
//! Files are read in the order in which the store added them, so those that snapshots and compactions change
//! come last. A *checkpoint* is the result for a prefix of the files. It is stored under a digest of the
//! request and of each file in the prefix, with its tombstones. A query computes the digests from its own
//! read views, so it can only find a checkpoint of the very data that it would otherwise read.

use super::file_batch::QueryFile;
use super::listing::{Listing, NAME_NS};
use super::reader::SchemaReader;
use crate::compact::file::ShardFile;
use crate::data::binary::{BinaryCodec, encode};
use crate::disk::Disk;
use crate::error::Result;
use crate::scan::request::{SchemaQuery, SchemaQueryKind};
use crate::scan::source::{FEW_FILES, ShardFiles};
use crate::tsm::InputDigest;

/// A checkpoint is saved when this many files remain, so that replacing the newest ones costs little.
const REMAINING_AT_CHECKPOINT: [usize; 4] = [16, 4, 1, 0];

/// Testing this many keys costs about as much as one lookup in a file's postings.
const KEYS_PER_LOOKUP: usize = 32;
/// A generous size for a series key, from which to estimate how many fit in a checkpoint.
const KEY_BYTES: usize = 256;

/// Approximate cost in nanoseconds of extending a digest.
const DIGEST_NS: u64 = 30;

impl<'a> SchemaReader<'a> {
    /// Returns the files in the request's time range, in the order of reading.
    pub(super) async fn list_files<'s, D: Disk, S: ShardFiles<D>>(
        &self,
        shards: &'s [S],
    ) -> Result<Vec<QueryFile<'s, D, S>>> {
        let mut files = Vec::with_capacity(shards.len());
        for shard in shards {
            for at in shard.files_in(self.request.time) {
                let (stored, digest, has_tombstones) = Default::default();
                let mut file = QueryFile { shard, at, stored, digest, has_tombstones };
                if let Some(view) = shard.as_view() {
                    let stored = &*view.files[at];
                    (file.stored, file.digest) =
                        (Some(stored), InputDigest::of(&stored.unique_id().to_le_bytes()));
                    for tombstone in view.tombstones.iter().filter(|it| it.masks_file(stored.entry.id)) {
                        (file.digest, file.has_tombstones) =
                            (file.digest.followed_by(tombstone.digest), true);
                    }
                    self.yield_budget.consume(NAME_NS + DIGEST_NS * view.tombstones.len() as u64).await;
                }
                files.push(file);
            }
        }
        // The factor covers the sort keys, and later the digests of the prefixes.
        self.budget.reserve(2 * size_of_val(files.as_slice()) as u64)?;
        files.sort_by_cached_key(|file| file.stored.map(ShardFile::unique_id));
        Ok(files)
    }

    /// Returns the result for `files`, and reads only those after the last checkpoint.
    pub(super) async fn read_files<D: Disk, S: ShardFiles<D>>(
        &self,
        files: &[QueryFile<'_, D, S>],
    ) -> Result<Listing<'a>> {
        let (mut digests, mut digest) = (Vec::with_capacity(files.len()), request_digest(self.request));
        for file in files {
            digest = digest.followed_by(file.digest);
            digests.push(digest);
            self.yield_budget.consume(DIGEST_NS).await;
        }
        let (mut listing, mut done) = (Listing::new(self.request, self.budget)?, 0);
        let find = |at: usize| Some((at + 1, files[at].stored?.derived().get(digests[at])?));
        if let Some((count, checkpoint)) = (0..files.len()).rev().find_map(find) {
            listing.load(&checkpoint, self.yield_budget).await?;
            done = count;
        }
        let save = async |listing: &Listing<'_>, at: usize| {
            if let Some(cache) = files[at].stored.map(ShardFile::derived)
                && let Some(checkpoint) = listing.save(cache.bytes_max(), self.yield_budget).await
            {
                cache.put(digests[at], checkpoint);
            }
        };
        if done < files.len() && Box::pin(self.add_from_series_list(files, &mut listing)).await? {
            save(&listing, files.len() - 1).await;
            return Ok(listing);
        }
        // A file with tombstones can take a pass over its series, which no newer file may cause again.
        let last_masked = files.iter().rposition(|file| file.has_tombstones);
        let is_checkpoint = |at: &usize| {
            last_masked == Some(*at) || REMAINING_AT_CHECKPOINT.contains(&(files.len() - 1 - at))
        };
        while let Some(at) = (done..files.len()).find(is_checkpoint) {
            Box::pin(self.add_files(&files[done..=at], &mut listing)).await?;
            save(&listing, at).await;
            done = at + 1;
        }
        Ok(listing)
    }

    /// Applies a new filter to the list of all series in `files`, whose checkpoints serve any filter. Returns
    /// false, having added nothing, if the postings are the cheaper way.
    async fn add_from_series_list<D: Disk, S: ShardFiles<D>>(
        &self,
        files: &[QueryFile<'_, D, S>],
        listing: &mut Listing<'_>,
    ) -> Result<bool> {
        let visits_all_matches = matches!(
            (&self.request.kind, self.request.limit),
            (SchemaQueryKind::TagValues { .. }, _) | (SchemaQueryKind::Series, 0)
        );
        let Some(last) = files.last().and_then(|file| file.stored) else { return Ok(false) };
        let are_many_and_small = || files.len() > FEW_FILES && files.iter().all(QueryFile::is_small);
        if self.filter.is_none() || !visits_all_matches || !are_many_and_small() {
            return Ok(false);
        }
        let limit = 1
            + (KEYS_PER_LOOKUP * files.len()).next_power_of_two().min(last.derived().bytes_max() / KEY_BYTES);
        if !self.budget.can_spare((limit * KEY_BYTES) as u64) {
            return Ok(false);
        }
        let request = SchemaQuery {
            series: None,
            kind: SchemaQueryKind::Series,
            limit: limit as u64,
            ..self.request.clone()
        };
        let all = match SchemaReader::new(&request, self.budget, self.yield_budget)?.read_files(files).await {
            Err(error) if self.budget.should_fall_back(&error) => return Ok(false),
            all => all?,
        };
        if all.texts().len() == limit {
            return Ok(false);
        }
        let cost = self.matcher.cost();
        for key in all.texts() {
            if self.matcher.matches_key(key) {
                listing.add_series(key)?;
            }
            cost.charge(self.yield_budget, NAME_NS).await;
        }
        Ok(true)
    }
}

/// Covers everything but the parts of the request that only select the files or limit memory.
fn request_digest(request: &SchemaQuery) -> InputDigest {
    let SchemaQuery { measurements, series, kind, limit, shards: _, time: _, budget_bytes: _ } = request;
    let mut bytes = encode(kind);
    measurements.put(&mut bytes);
    series.put(&mut bytes);
    limit.put(&mut bytes);
    InputDigest::of(&bytes)
}
