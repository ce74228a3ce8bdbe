//! Replicates writes and tracks how far each replica has progressed.

pub mod field_types;
pub mod remote_write;
pub mod split;
pub mod watermark;
