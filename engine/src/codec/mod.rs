//! Column encodings for TSM blocks.
//!
//! | type | encodings |
//! |---|---|
//! | timestamps | regular (no bytes), runs, differences, linear, grid ([`timestamp`]) |
//! | integer, unsigned | constant, FOR, delta FOR, patched delta or FOR, factor, dictionary ([`integer`]) |
//! | float | constant, ALP, ALP of float32, ALP-RD, bits as integers, raw ([`float`]) |
//! | boolean, presence | bitmap, runs ([`boolean`]) |
//! | string | dictionary with packed ids, list with LZ4 or zstd, pairs of integers ([`string`]) |
//! | integer, unsigned, float, cold | pco ([`cold`]) |
//!
//! FOR is frame of reference, ALP is adaptive lossless floating-point compression, and pco is the Pcodec
//! crate, which is used for rarely read (*cold*) data. A presence bitmap marks the non-null rows of a column.
//!
//! Encoders choose the smallest encoding that the file's [`Format`] has. The choice depends only on the
//! block's own values, so one series cannot spoil another. The first byte identifies the encoding, and the
//! caller supplies the value count. All integers are little-endian.
//!
//! Decoders accept untrusted input. They return either an error or exactly the requested number of values,
//! never panic, and never allocate more than the count or the input size justifies.

pub(crate) mod alp;
pub mod bitpack;
pub mod boolean;
mod choice;
pub(crate) mod cold;
mod column;
pub(crate) mod delta;
pub(crate) mod dictionary;
mod error;
mod factor;
pub mod float;
mod format;
pub mod integer;
pub(crate) mod lanes;
mod pairs;
pub(crate) mod patched;
mod prefix;
mod repeats;
mod small_buf;
pub(crate) mod string;
pub mod timestamp;
mod values;
pub(crate) mod varint;
pub(crate) mod zstd;

use prefix::Prefix;
use small_buf::SmallBuf;

pub(crate) use column::{append_column, decode_range};
pub use column::{decode_column, encode_column};
pub use error::DecodeError;
pub use format::{Encodings, Format};
pub use values::Values;
