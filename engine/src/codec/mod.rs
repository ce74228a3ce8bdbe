//! Column encodings for TSM blocks.
//!
//! | type | encodings |
//! |---|---|
//! | timestamps | regular (no bytes), runs, differences, linear ([`timestamp`]) |
//! | integer, unsigned | constant, FOR, delta FOR, patched delta, patched FOR ([`integer`]) |
//! | float | constant, ALP, ALP-RD, raw ([`float`]) |
//! | boolean, presence | bitmap, runs ([`boolean`]) |
//! | string | dictionary with packed ids, list with lz4 ([`string`]) |
//! | integer, unsigned, float, cold | pco ([`cold`]) |
//!
//! FOR is frame of reference, ALP is adaptive lossless floating-point compression, and pco is the Pcodec
//! crate, which is used for rarely read (*cold*) data. A presence bitmap marks the non-null rows of a column.
//!
//! Encoders choose the smallest encoding for each block. The first byte identifies the encoding, and the
//! caller supplies the value count. All integers are little-endian.
//!
//! Decoders accept untrusted input. They return either an error or exactly the requested number of values,
//! never panic, and never allocate more than the count or the input size justifies.

pub(crate) mod alp;
pub mod bitpack;
pub mod boolean;
pub(crate) mod cold;
mod column;
pub(crate) mod delta;
pub(crate) mod dictionary;
mod error;
pub mod float;
pub mod integer;
pub(crate) mod lanes;
pub(crate) mod patched;
mod prefix;
mod small_buf;
pub(crate) mod string;
pub mod timestamp;
mod values;
pub(crate) mod varint;

use prefix::Prefix;
use small_buf::SmallBuf;

pub use column::{CompressionTier, decode_column, encode_column};
pub(crate) use column::{append_column, decode_range};
pub use error::DecodeError;
pub use float::FloatHint;
pub use values::Values;
