//! The reserved field for Prometheus samples that are not finite: stale markers, other NaNs and infinities.
//!
//! Such a sample is stored in its series as an integer with the bits of the float. Float fields therefore
//! stay finite, and no aggregate needs a mask. Only remote read returns the field.

/// The name of the field. No writer can end a name with a backslash, and InfluxQL cannot name anything that
/// is not UTF-8.
pub const MARKER_FIELD: &[u8] = b"value\xff\\";
