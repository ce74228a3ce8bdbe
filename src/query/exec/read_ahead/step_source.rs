//! A step's access to the stored data, which passes its reads to the [`ReadAhead`](super::ReadAhead).

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use tidemark_engine::data::binary::encode;
use tidemark_engine::scan::request::{ScanRequest, SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_model::TimeRange;

use crate::error::Result;
use crate::source::batch::{BufferedScan, Read, ReadResult};
use crate::source::{ChunkStream, DataSource, PolicyName};

/// The approximate memory of a tag set in a collection, and of each of its values apart from their bytes.
const TAG_SET_BYTES: usize = 256;
const TAG_VALUE_BYTES: usize = 32;

/// The methods of a [`DataSource`] that a step needs. It must await one read at a time.
pub(crate) struct StepSource<'a, D> {
    storage: &'a D,
    /// `None` if every read is sent on its own.
    exchange: Option<Rc<Exchange>>,
}

impl<'a, D: DataSource> StepSource<'a, D> {
    pub(crate) fn direct(storage: &'a D) -> Self {
        Self { storage, exchange: None }
    }

    pub(super) fn batched(storage: &'a D, exchange: Rc<Exchange>) -> Self {
        Self { storage, exchange: Some(exchange) }
    }

    /// Counts memory that the step keeps after it has dropped the result from which it was built.
    pub(crate) fn keep(&self, bytes: u64) {
        if let Some(exchange) = &self.exchange {
            exchange.kept_bytes.update(|kept| kept + bytes);
            exchange.scan_bytes.set(0);
        }
    }

    /// Calls [`Self::keep`] for a tag set.
    pub(crate) fn keep_tag_set(&self, values: &[Vec<u8>]) {
        let value_bytes: usize = values.iter().map(|value| TAG_VALUE_BYTES + value.len()).sum();
        self.keep((TAG_SET_BYTES + value_bytes) as u64);
    }

    /// Boxes a large future that few steps need, and counts its memory.
    pub(crate) fn boxed<F>(&self, future: F) -> Pin<Box<F>> {
        self.keep(size_of::<F>() as u64);
        Box::pin(future)
    }

    pub(crate) fn group_ranges(&self, policy: &PolicyName, time: TimeRange) -> Vec<TimeRange> {
        self.storage.group_ranges(policy, time)
    }

    pub(crate) fn value_series_kind(&self) -> SchemaQueryKind {
        self.storage.value_series_kind()
    }

    pub(crate) async fn query_schema(
        &self,
        policy: &PolicyName,
        request: &SchemaQuery,
    ) -> Result<Vec<SchemaQueryReply>> {
        let Response::Results(results) = self.ask(policy, || Read::Lookup(request.clone())).await else {
            // The box keeps the steps small.
            return Box::pin(self.storage.query_schema(policy, request)).await;
        };
        let reply = |(result, _)| if let ReadResult::Lookup(reply) = result { Some(reply) } else { None };
        Ok(results.into_iter().filter_map(reply).collect())
    }

    pub(crate) async fn scan(&self, policy: &PolicyName, request: &ScanRequest) -> Result<Vec<D::Stream>> {
        let Response::Results(results) = self.ask(policy, || Read::Scan(request.clone())).await else {
            return Box::pin(self.storage.scan(policy, request)).await;
        };
        let stream = |(result, charge): (ReadResult, Reservation<QueryAccount>)| match result {
            ReadResult::Scan { chunks, peak_bytes } if !chunks.is_empty() => {
                if let Some(exchange) = &self.exchange {
                    exchange.scan_bytes.update(|bytes| bytes + charge.bytes());
                }
                Some(D::Stream::buffered(BufferedScan { chunks: chunks.into_iter(), peak_bytes, charge }))
            }
            _ => None,
        };
        Ok(results.into_iter().filter_map(stream).collect())
    }

    async fn ask(&self, policy: &PolicyName, read: impl FnOnce() -> Read) -> Response {
        let Some(exchange) = &self.exchange else { return Response::SendAlone };
        let read = Arc::new(read());
        let encoded_bytes = encode(&read).len() as u64;
        exchange.request.replace(Some(Rc::new(Request { policy: policy.clone(), read, encoded_bytes })));
        // No waker is needed, because the `ReadAhead` polls the step after it has responded.
        poll_fn(|_| exchange.response.take().map_or(Poll::Pending, Poll::Ready)).await
    }
}

/// The read that a step waits for.
pub(super) struct Request {
    pub policy: PolicyName,
    pub read: Arc<Read>,
    pub encoded_bytes: u64,
}

impl Request {
    /// Returns whether both reads may run on the shards of either. A lookup covers whole shards, whereas a
    /// scan ignores those outside its time range.
    pub(super) fn can_go_with(&self, other: &Self) -> bool {
        self.policy == other.policy
            && match (&*self.read, &*other.read) {
                (Read::Scan(_), Read::Scan(_)) => true,
                (Read::Lookup(own), Read::Lookup(other)) => own.time == other.time,
                _ => false,
            }
    }
}

pub(super) enum Response {
    /// The result of each core, with its charge.
    Results(Vec<(ReadResult, Reservation<QueryAccount>)>),
    SendAlone,
}

/// Where a step leaves its read, and finds the response.
#[derive(Default)]
pub(super) struct Exchange {
    request: RefCell<Option<Rc<Request>>>,
    response: RefCell<Option<Response>>,
    kept_bytes: Cell<u64>,
    /// The charges of the scan results that the step holds.
    pub scan_bytes: Cell<u64>,
}

impl Exchange {
    pub(super) fn request(&self) -> Option<Rc<Request>> {
        self.request.borrow().clone()
    }

    pub(super) fn has_request(&self) -> bool {
        self.request.borrow().is_some()
    }

    pub(super) fn respond(&self, response: Response) {
        self.request.take();
        self.response.replace(Some(response));
    }

    /// Returns the memory that the step has allocated, which includes its own copy of the read.
    pub(super) fn bytes(&self) -> u64 {
        let encoded_bytes = self.request().map_or(0, |request| request.encoded_bytes);
        size_of::<Self>() as u64 + 2 * Read::BYTES_PER_ENCODED_BYTE * encoded_bytes + self.kept_bytes.get()
    }
}
