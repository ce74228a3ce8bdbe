//! Size limits for keys, names and rows.

/// The maximum length of a series key, and of a series key, separator and field key combined, as in InfluxDB.
pub(crate) const KEY_BYTES_MAX: usize = 65_535;

/// The maximum number of fields in a row. A wider line is split into rows with the same timestamp, which are
/// merged on read. The limit exists because write batches store the field count as a `u16`, and to keep a
/// row's field list small.
pub const ROW_FIELDS_MAX: usize = 4_096;

/// The most memory that a field takes in the parser and in a batch, besides its name.
pub(super) const FIELD_BYTES: usize = 256;

/// The longest series key and field name on the fast path. Together they stay below the key size limit.
pub(super) const FAST_KEY_BYTES_MAX: usize = 32_768;
pub(super) const FAST_NAME_BYTES_MAX: usize = 16_384;

/// The bytes of a line that an error quotes. A line with an overlong key is still quoted in full.
const QUOTED_BYTES_MAX: usize = 128 << 10;

/// Returns the part of a line that an error quotes.
pub fn quoted(text: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(&text[..text.len().min(QUOTED_BYTES_MAX)])
}

/// Limits on the memory that a parser cannot release between two lines.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// A line with more fields is invalid.
    pub fields_max: usize,
    /// The size at which a body's error text stops growing. Further invalid lines are only counted.
    pub error_bytes_max: usize,
    /// A step ends once new row layouts have grown the parser by this much. A short line with a new layout
    /// takes a hundred times its length, so a limit on the input is not enough.
    pub step_growth_max: usize,
}

impl Limits {
    /// Returns the limits for a request that may use `bytes`.
    pub fn within(bytes: usize) -> Self {
        Self {
            fields_max: (bytes / FIELD_BYTES).max(ROW_FIELDS_MAX),
            error_bytes_max: (bytes / 128).min(1 << 20),
            step_growth_max: bytes / 16,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::within(usize::MAX)
    }
}
