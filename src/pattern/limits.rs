//! The limits of a compilation, and estimates of the compiler's memory.

/// The compiler's peak memory, as a multiple of the compiled size limit.
const COMPILER_OVERHEAD: usize = 6;

/// The limits of one compilation.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The size of an automaton.
    pub automaton_bytes: usize,
    /// The compiler's memory, besides that of a list, which is at most nine times its length.
    pub memory_bytes: usize,
}

impl Limits {
    pub const MAX: Self = Self { automaton_bytes: 10 << 20, memory_bytes: usize::MAX };
}

/// Returns the size of the largest automaton that the compiler has memory for, or `None` if it has too little
/// to parse the pattern.
pub(crate) fn affordable_bytes(pattern: &str, limits: Limits) -> Option<usize> {
    Some(limits.memory_bytes.checked_sub(syntax_bytes(pattern))? / COMPILER_OVERHEAD)
}

/// Returns an upper bound on the memory of a pattern's syntax trees, which no size limit covers.
pub(crate) fn syntax_bytes(pattern: &str) -> usize {
    /// A Unicode class, or a class after case folding, can have thousands of ranges.
    const CLASS_BYTES: usize = 48 << 10;
    let may_fold_case = pattern.split("(?").skip(1).any(|flags| !flags.starts_with([':', '-']));
    let has_classes = pattern.contains('[');
    let mut previous = 0;
    let bytes = pattern.bytes().map(|byte| match (std::mem::replace(&mut previous, byte), byte) {
        (b'\\', b'p' | b'P') => CLASS_BYTES,
        (b'-', b'\\' | 0x80..) | (b'[' | b':', b'^') if may_fold_case => CLASS_BYTES,
        _ if has_classes || may_fold_case || byte.is_ascii_punctuation() => 512,
        _ => 128,
    });
    bytes.sum()
}
