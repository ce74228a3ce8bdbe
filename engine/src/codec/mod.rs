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
//! Encoders choose the smallest encoding for each block. The first byte identifies the encoding, and the
//! caller supplies the value count. All integers are little-endian.
//!
//! Decoders accept untrusted input. They return either an error or exactly the requested number of values,
//! never panic, and never allocate more than the count or the input size justifies.

pub mod alp;
pub mod bitpack;
pub mod boolean;
pub mod cold;
mod column;
pub mod delta;
pub mod dictionary;
mod error;
pub mod float;
pub mod integer;
pub mod lanes;
pub mod patched;
mod small_buf;
pub mod string;
pub mod timestamp;
mod values;
pub mod varint;

use small_buf::SmallBuf;

pub use column::{Temperature, append_column, decode_column, encode_column};
pub use error::DecodeError;
pub use float::FloatHint;
pub use values::Values;
