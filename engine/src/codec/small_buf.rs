//! Scratch space for the encoders and decoders.

/// A scratch buffer that avoids heap allocation for small blocks. With millions of small series, allocation
/// would cost more than encoding.
pub(super) type SmallBuf<T> = smallvec::SmallVec<T, 32>;
