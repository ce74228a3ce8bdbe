//! Connects the executor to an encoder, and holds what both forms of a response share.

use prost::encoding::{bytes, encode_varint};
use tidemark_engine::scan::label_set::Labels;
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_query::error::QueryError;
use tidemark_query::result::{ResultSink, Sending, Series};
use tidemark_query::samples;

use crate::error::ApiError;

/// The key of field 1, which holds the results of a response, their series, and the labels of a series.
const FIRST_FIELD: u8 = 0x0a;

pub(super) fn field_header(length: usize) -> Vec<u8> {
    let mut header = vec![FIRST_FIELD];
    encode_varint(length as u64, &mut header);
    header
}

pub(super) fn put_labels(labels: &Labels, out: &mut Vec<u8>) {
    for (name, value) in labels {
        out.push(FIRST_FIELD);
        encode_varint((bytes::encoded_len(1, name) + bytes::encoded_len(2, value)) as u64, out);
        bytes::encode(1, name, out);
        bytes::encode(2, value, out);
    }
}

/// Why a read has ended early.
#[derive(Debug)]
pub(super) enum Failure {
    Query(QueryError),
    Refused(ApiError),
    /// A series may be too large for the client's frames, and nothing has been sent.
    LargeFrame,
}

impl Failure {
    pub(super) fn exceeds_memory(&self) -> bool {
        matches!(self, Self::Query(QueryError::MemoryLimitExceeded { .. }))
    }
}

impl From<QueryError> for Failure {
    fn from(error: QueryError) -> Self {
        Self::Query(error)
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Query(error @ QueryError::Overloaded) => Self::overload(error.to_string()),
            Failure::Query(error) => Self::bad_request(error.to_string()),
            Failure::Refused(error) => error,
            Failure::LargeFrame => Self::internal("a series is too large for one frame"),
        }
    }
}

/// Builds a response from the queries of a request. The first four methods are those of [`ResultSink`], and
/// concern only the current query.
pub(super) trait Encoder {
    fn attach(&mut self, charge: Reservation<QueryAccount>);

    fn rewind(&mut self) -> bool;

    fn set_ordered(&mut self, is_ordered: bool);

    fn series_samples_max(&self) -> Option<u64> {
        None
    }

    /// Adds at least one sample. They continue the last series if it has the same labels.
    async fn add(&mut self, labels: Labels, times: &[i64], values: &[f64]) -> Result<(), Failure>;

    /// Called after a query has succeeded, when its charge can no longer count on growing.
    async fn end_query(&mut self) -> Result<(), Failure>;
}

/// The sink of one query.
pub(super) struct ReadSink<'a, E> {
    encoder: &'a mut E,
    may_be_partial: bool,
    /// The reason for which the sink has aborted the query.
    failure: Option<Failure>,
}

impl<'a, E: Encoder> ReadSink<'a, E> {
    pub(super) fn new(encoder: &'a mut E, may_be_partial: bool) -> Self {
        Self { encoder, may_be_partial, failure: None }
    }

    pub(super) async fn finish(self, result: Result<(), QueryError>) -> Result<(), Failure> {
        match result {
            Ok(()) => self.encoder.end_query().await,
            Err(error) => Err(self.failure.unwrap_or(Failure::Query(error))),
        }
    }

    fn fail(&mut self, failure: Failure) -> QueryError {
        if let Failure::Query(error) = failure {
            return error;
        }
        self.failure = Some(failure);
        QueryError::Aborted
    }
}

impl<E: Encoder> ResultSink for ReadSink<'_, E> {
    fn attach(&mut self, charge: Reservation<QueryAccount>) {
        self.failure = None;
        self.encoder.attach(charge);
    }

    fn rewind(&mut self) -> bool {
        self.encoder.rewind()
    }

    fn set_ordered(&mut self, is_ordered: bool) {
        self.encoder.set_ordered(is_ordered);
    }

    fn series_samples_max(&self) -> Option<u64> {
        self.encoder.series_samples_max()
    }

    fn refuse_long_series(&mut self) -> QueryError {
        self.fail(Failure::LargeFrame)
    }

    fn series(&mut self, chunk: Series) -> Sending<'_> {
        Box::pin(async move {
            let (times, values) = samples::columns(&chunk.values)?;
            self.encoder.add(chunk.tags, times, values).await.map_err(|failure| self.fail(failure))
        })
    }

    fn message<'a>(&'a mut self, level: &'a str, text: &'a str) -> Sending<'a> {
        Box::pin(async move {
            match level == "warning" && !self.may_be_partial {
                true => Err(self.fail(Failure::Refused(ApiError::overload(text.to_owned())))),
                false => Ok(()),
            }
        })
    }
}
