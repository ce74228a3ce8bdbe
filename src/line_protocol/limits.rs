//! Size limits for keys, names and rows.

/// The maximum length of a series key, and of a series key, separator and field key combined, as in InfluxDB.
pub(crate) const KEY_BYTES_MAX: usize = 65_535;

/// The maximum number of fields in a row. A wider line is split into rows with the same timestamp, which are
/// merged on read. The limit exists because write batches store the field count as a `u16`, and to keep a
/// row's field list small.
pub(crate) const ROW_FIELDS_MAX: usize = 4_096;

/// The longest series key and field name on the fast path. Together they stay below the key size limit.
pub(super) const FAST_KEY_BYTES_MAX: usize = 32_768;
pub(super) const FAST_NAME_BYTES_MAX: usize = 16_384;
