//! Selects the encodings that a file may use.

/// A generation of the TSM format. Readers accept all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Format {
    /// Formats 1 and 2, which every release reads.
    #[default]
    Basic,
    /// Format 3, which adds encodings and zstd. It is written once all nodes can read it.
    Extended,
}

/// The encodings of a new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Encodings {
    pub format: Format,
    /// Whether to use pco, which decodes several times more slowly, for columns where it is smaller.
    pub is_cold: bool,
}

impl Encodings {
    pub const HOT: Self = Self::hot(Format::Extended);
    pub const COLD: Self = Self { is_cold: true, ..Self::HOT };

    /// Returns the encodings of `format` that decode at memory speed.
    pub const fn hot(format: Format) -> Self {
        Self { format, is_cold: false }
    }
}
