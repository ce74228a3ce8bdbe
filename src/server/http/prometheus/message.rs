//! The subset of the Prometheus remote write and read protobuf messages that is used. Unknown fields are
//! skipped.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tidemark_model::varint::take_prefixed;

use crate::error::ApiError;

pub(super) fn decode_error(error: prost::DecodeError) -> ApiError {
    ApiError::bad_request(error.to_string())
}

pub(super) fn malformed(reason: &str) -> ApiError {
    ApiError::bad_request(format!("failed to decode Protobuf message: {reason}"))
}

/// Takes the next field of a message without copying it. Returns its number and content if it is one of
/// `wanted`, which must be strings or messages.
#[inline(always)]
pub(super) fn take_field<'a>(
    message: &mut &'a [u8],
    wanted: &[u32],
) -> Result<Option<(u32, &'a [u8])>, ApiError> {
    // Nearly every field has a key of one byte, and a length.
    if let Some((key @ 0x08..0x80, mut rest)) = message.split_first()
        && key & 7 == WireType::LengthDelimited as u8
        && let Some(content) = take_prefixed(&mut rest)
    {
        let number = u32::from(key >> 3);
        *message = rest;
        return Ok(wanted.contains(&number).then_some((number, content)));
    }
    take_any_field(message, wanted)
}

fn take_any_field<'a>(message: &mut &'a [u8], wanted: &[u32]) -> Result<Option<(u32, &'a [u8])>, ApiError> {
    let (number, wire_type) = decode_key(message).map_err(decode_error)?;
    if !wanted.contains(&number) {
        skip_field(wire_type, number, message, DecodeContext::default()).map_err(decode_error)?;
        return Ok(None);
    }
    if wire_type != WireType::LengthDelimited {
        return Err(malformed("invalid wire type"));
    }
    let length = usize::try_from(decode_varint(message).map_err(decode_error)?).unwrap_or(usize::MAX);
    Ok(Some((number, message.split_off(..length).ok_or_else(|| malformed("buffer underflow"))?)))
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Sample {
    #[prost(double, tag = "1")]
    pub value: f64,
    /// In milliseconds.
    #[prost(int64, tag = "2")]
    pub timestamp: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Query {
    /// In milliseconds, inclusive.
    #[prost(int64, tag = "1")]
    pub start_timestamp_ms: i64,
    /// In milliseconds, inclusive.
    #[prost(int64, tag = "2")]
    pub end_timestamp_ms: i64,
    #[prost(message, repeated, tag = "3")]
    pub matchers: Vec<LabelMatcher>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct LabelMatcher {
    #[prost(enumeration = "MatcherKind", tag = "1")]
    pub kind: i32,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub value: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
pub(crate) enum MatcherKind {
    Equal = 0,
    NotEqual = 1,
    Matches = 2,
    NotMatches = 3,
}
