//! A compact binary encoding for stored cluster metadata and messages between nodes.
//!
//! - Integers are LEB128 varints. Signed integers are zigzag-encoded first.
//! - Strings and byte arrays have a length prefix, and lists have a count prefix.
//! - An option is the byte 0, or the byte 1 followed by the value.
//! - An enum is a numeric tag.
//!
//! Decoding never panics and never allocates more than a small multiple of the input size.

use std::sync::Arc;

use tidemark_model::TimeRange;
use tidemark_model::varint::{put_varint, take_varint, unzigzag, zigzag};

use super::id::{DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId};

/// A decoding error. The string describes the problem and can be printed on its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

/// A type with a binary encoding. `put` appends the encoding, and `take` decodes a value and advances the
/// input.
pub trait BinaryCodec: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed>;
}

/// Decodes one value. Fails if any bytes remain.
pub fn decode_exact<T: BinaryCodec>(mut bytes: &[u8]) -> Result<T, Malformed> {
    let value = T::take(&mut bytes)?;
    if bytes.is_empty() { Ok(value) } else { Err(Malformed("unexpected trailing bytes")) }
}

/// Decodes one value and ignores any bytes after it. Use it for the body of an RPC, to which a later release
/// may have appended fields.
pub fn decode_prefix<T: BinaryCodec>(mut bytes: &[u8]) -> Result<T, Malformed> {
    T::take(&mut bytes)
}

/// Encodes one value into a new buffer.
pub fn encode<T: BinaryCodec>(value: &T) -> Vec<u8> {
    let mut out = Vec::new();
    value.put(&mut out);
    out
}

impl BinaryCodec for u64 {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, *self);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        take_varint(bytes).ok_or(Malformed("invalid varint"))
    }
}

impl BinaryCodec for u32 {
    fn put(&self, out: &mut Vec<u8>) {
        u64::from(*self).put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        u32::try_from(u64::take(bytes)?).map_err(|_| Malformed("number is too large"))
    }
}

impl BinaryCodec for i64 {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, zigzag(*self));
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        u64::take(bytes).map(unzigzag)
    }
}

impl BinaryCodec for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        match take_byte(bytes)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed("invalid boolean")),
        }
    }
}

impl BinaryCodec for Vec<u8> {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        out.extend_from_slice(self);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let length = usize::try_from(u64::take(bytes)?).map_err(|_| Malformed("length is too large"))?;
        Ok(take_bytes(bytes, length)?.to_vec())
    }
}

impl BinaryCodec for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        out.extend_from_slice(self.as_bytes());
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        String::from_utf8(Vec::take(bytes)?).map_err(|_| Malformed("string is not valid UTF-8"))
    }
}

impl<T: BinaryCodec> BinaryCodec for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(if bool::take(bytes)? { Some(T::take(bytes)?) } else { None })
    }
}

/// Each item takes at least one byte, so a corrupt count cannot cause a large allocation.
impl<T: BinaryCodec> BinaryCodec for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let count = u64::take(bytes)?;
        if count > bytes.len() as u64 {
            return Err(Malformed("item count exceeds the data length"));
        }
        (0..count).map(|_| T::take(bytes)).collect()
    }
}

impl<A: BinaryCodec, B: BinaryCodec> BinaryCodec for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok((BinaryCodec::take(bytes)?, BinaryCodec::take(bytes)?))
    }
}

impl<A: BinaryCodec, B: BinaryCodec, C: BinaryCodec> BinaryCodec for (A, B, C) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
        self.2.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok((BinaryCodec::take(bytes)?, BinaryCodec::take(bytes)?, BinaryCodec::take(bytes)?))
    }
}

impl<T: BinaryCodec> BinaryCodec for Arc<T> {
    fn put(&self, out: &mut Vec<u8>) {
        T::put(self, out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        T::take(bytes).map(Arc::new)
    }
}

pub fn take_byte(bytes: &mut &[u8]) -> Result<u8, Malformed> {
    bytes.split_off_first().copied().ok_or(Malformed("unexpected end of data"))
}

pub(crate) fn take_bytes<'a>(bytes: &mut &'a [u8], length: usize) -> Result<&'a [u8], Malformed> {
    bytes.split_off(..length).ok_or(Malformed("unexpected end of data"))
}

macro_rules! binary_id {
    ($($id:ident),*) => {
        $(impl BinaryCodec for $id {
            fn put(&self, out: &mut Vec<u8>) {
                self.0.put(out);
            }

            fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
                u64::take(bytes).map($id)
            }
        })*
    };
}

/// Implements `BinaryCodec` for a struct by encoding the listed fields in order.
#[macro_export]
macro_rules! binary_struct {
    ($type:ty { $($field:ident),* $(,)? }) => {
        impl $crate::data::binary::BinaryCodec for $type {
            fn put(&self, out: &mut Vec<u8>) {
                $($crate::data::binary::BinaryCodec::put(&self.$field, out);)*
            }

            fn take(bytes: &mut &[u8]) -> Result<Self, $crate::data::binary::Malformed> {
                $(let $field = $crate::data::binary::BinaryCodec::take(bytes)?;)*
                Ok(Self { $($field),* })
            }
        }
    };
}

/// Implements `BinaryCodec` for an enum. A variant is its one-byte tag, then the listed fields in order. The
/// message for an unknown tag may follow the type's name. Tags and field order must never change.
#[macro_export]
macro_rules! binary_enum {
    ($type:ident { $($variants:tt)* }) => {
        $crate::binary_enum!($type, concat!("unknown ", stringify!($type)), { $($variants)* });
    };
    ($type:ident, $unknown:expr, {
        $($number:literal => $variant:ident $(($($value:ident),*))? $({ $($field:ident),* })?),* $(,)?
    }) => {
        impl $crate::data::binary::BinaryCodec for $type {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant $(($($value),*))? $({ $($field),* })? => {
                        out.push($number);
                        $($($crate::data::binary::BinaryCodec::put($value, out);)*)?
                        $($($crate::data::binary::BinaryCodec::put($field, out);)*)?
                    })*
                }
            }

            fn take(bytes: &mut &[u8]) -> Result<Self, $crate::data::binary::Malformed> {
                match $crate::data::binary::take_byte(bytes)? {
                    $($number => {
                        $($(let $value = $crate::data::binary::BinaryCodec::take(bytes)?;)*)?
                        $($(let $field = $crate::data::binary::BinaryCodec::take(bytes)?;)*)?
                        Ok(Self::$variant $(($($value),*))? $({ $($field),* })?)
                    })*
                    _ => Err($crate::data::binary::Malformed($unknown)),
                }
            }
        }
    };
}

binary_id!(DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId);
crate::binary_struct!(TimeRange { start, end });
