//! Serves scans and schema queries from other nodes.
//!
//! Requests are distributed to the cores and pruned like local queries. The coordinator receives a keepalive
//! every second. If it disconnects, the work is canceled.

use tidemark_engine::model::ShardRef;
use tidemark_engine::model::binary::{Coded, bytes_of, whole};
use tidemark_engine::{Error, Result as EngineResult};

use super::{ByCore, FanOut, HINTS_MAX, NEWS_MAX};
use crate::cluster::{Answer, Call, CallError};
use crate::cores::Lag;
use crate::read::messages::{
    CatalogAnswer, CatalogQuestion, PART_BYTES, Piece, ScanQuestion, send, while_working,
};

type Sent = Result<(), CallError>;

impl FanOut {
    /// Handles a scan or schema RPC. Fails only if the caller has disconnected.
    pub async fn serve(&self, call: Call, body: &[u8], answer: &mut dyn Answer) -> Sent {
        match call {
            Call::Scan => match read(body, answer) {
                Some(question) => self.serve_scan(question, answer).await,
                None => Ok(()),
            },
            Call::Catalog => match read(body, answer) {
                Some(question) => self.serve_catalog(question, answer).await,
                None => Ok(()),
            },
            _ => {
                answer.unsupported();
                Ok(())
            }
        }
    }

    async fn serve_scan(&self, question: ScanQuestion, answer: &mut dyn Answer) -> Sent {
        let ScanQuestion { is_long, lack_max, mut request } = question;
        if !self.may_answer(lack_max).await {
            return send(answer, &Piece::Behind).await;
        }
        if is_long {
            self.cores.runtime().count_as_long().await;
        }
        let mut by_core = match self.here(&request.shards) {
            Ok(by_core) => by_core,
            Err(error) => return send(answer, &Piece::Failed(error)).await,
        };
        self.leave_out(&mut by_core, &request.measurement, request.series.as_ref());
        if by_core.len() > 1 {
            return send(answer, &Piece::Apart(by_core.into_values().collect())).await;
        }
        let Some((core, shards)) = by_core.pop_first() else {
            return send(answer, &Piece::Chunks { chunks: Vec::new(), is_last: true, peak_bytes: 0 }).await;
        };
        request.shards = shards;
        let begun =
            while_working(self.cores.runtime(), self.cores.scan(vec![(core, request)], true), answer).await?;
        let mut stream = match begun {
            // A scan on one core has exactly one stream.
            Ok(mut streams) => streams.remove(0),
            Err(error) => return send(answer, &Piece::Failed(error)).await,
        };
        loop {
            let piece = match while_working(self.cores.runtime(), stream.next_piece(), answer).await? {
                Ok(piece) => piece,
                Err(error) => return send(answer, &Piece::Failed(error)).await,
            };
            let is_last = piece.is_last;
            let piece = Piece::Chunks { chunks: piece.chunks, is_last, peak_bytes: piece.peak_bytes };
            if is_last {
                // Frees the scan's memory before the coordinator receives the last chunk.
                drop(stream);
                return send(answer, &piece).await;
            }
            send(answer, &piece).await?;
        }
    }

    async fn serve_catalog(&self, question: CatalogQuestion, answer: &mut dyn Answer) -> Sent {
        let CatalogQuestion { known, lack_max, request } = question;
        if !self.may_answer(lack_max).await {
            return send(answer, &Piece::Behind).await;
        }
        let changes = self.cores.schema_changes();
        let replies = if known == Some(changes) {
            None
        } else {
            let replies = async { self.catalog_here(self.here(&request.shards)?, &request).await };
            match while_working(self.cores.runtime(), replies, answer).await? {
                Ok(replies) => Some(replies),
                Err(error) => return send(answer, &Piece::Failed(error)).await,
            }
        };
        let bytes = bytes_of(&CatalogAnswer { changes, replies });
        let mut parts = bytes.chunks(PART_BYTES).peekable();
        while let Some(part) = parts.next() {
            let piece = Piece::Part { bytes: part.to_vec(), is_last: parts.peek().is_none() };
            send(answer, &piece).await?;
        }
        Ok(())
    }

    async fn may_answer(&self, lack_max: u64) -> bool {
        if lack_max == Lag::RETURNING {
            // The coordinator has no better replica.
            self.until(HINTS_MAX, || !self.expects_hints()).await;
        }
        // With stale metadata, this node could be unaware of a delete.
        let is_current = lack_max > 0 || self.until(NEWS_MAX, || self.has_the_news()).await;
        is_current && self.own_lack() <= lack_max && self.deletes_are_done().await
    }

    /// Groups shards by local core and skips dropped shards. Fails if a shard has moved to another node, so
    /// that the coordinator tries another replica.
    fn here(&self, shards: &[ShardRef]) -> EngineResult<ByCore> {
        let placements = self.placements();
        let mut by_core = ByCore::new();
        for shard in shards {
            if let Some(core) = placements.get(&shard.shard) {
                by_core.entry(*core).or_default().push(*shard);
            } else if self
                .cores
                .view()
                .current()
                .live_group(shard.group)
                .is_some_and(|group| group.shard(shard.shard).is_some())
            {
                return Err(Error::Closed);
            }
        }
        Ok(by_core)
    }
}

/// Decodes a request body. Responds with "unsupported" if another release encoded it in an unknown format.
fn read<T: Coded>(body: &[u8], answer: &mut dyn Answer) -> Option<T> {
    whole(body).inspect_err(|_| answer.unsupported()).ok()
}
