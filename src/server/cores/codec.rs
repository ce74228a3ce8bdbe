//! The encoding of enums that travel between cores and nodes: a one-byte tag, then the variant's fields.

/// Implements `BinaryCodec` for an enum. Fields are encoded in the listed order, and the last arm is the
/// error for an unknown tag. Tags and field order are part of the protocol, so they must not change.
macro_rules! binary_message {
    ($type:ident {
        $($tag:literal => $variant:ident $(($($item:ident),*))? $({ $($field:ident),* })?,)*
        _ => $unknown:literal,
    }) => {
        impl tidemark_engine::model::binary::BinaryCodec for $type {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant $(($($item),*))? $({ $($field),* })? => {
                        out.push($tag);
                        $($(tidemark_engine::model::binary::BinaryCodec::put($item, out);)*)?
                        $($(tidemark_engine::model::binary::BinaryCodec::put($field, out);)*)?
                    })*
                }
            }

            fn take(bytes: &mut &[u8]) -> Result<Self, tidemark_engine::model::binary::Malformed> {
                match tidemark_engine::model::binary::take_byte(bytes)? {
                    $($tag => {
                        $($(let $item = tidemark_engine::model::binary::BinaryCodec::take(bytes)?;)*)?
                        $($(let $field = tidemark_engine::model::binary::BinaryCodec::take(bytes)?;)*)?
                        Ok(Self::$variant $(($($item),*))? $({ $($field),* })?)
                    })*
                    _ => Err(tidemark_engine::model::binary::Malformed($unknown)),
                }
            }
        }
    };
}

pub(crate) use binary_message;
