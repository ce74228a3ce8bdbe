//! A regular expression that is compiled at most once per core, however many files and measurements use it.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::thread::ThreadId;

use super::binary::{BinaryCodec, Malformed};
use crate::error::Result;
use crate::index::tag_filter::{CompiledPattern, compile_pattern};

/// The text of a regular expression. Clones share its compiled form, which is built on first use.
#[derive(Clone)]
pub struct SharedPattern(Arc<Shared>);

struct Shared {
    text: String,
    compiled: OnceLock<Box<CoreCopy>>,
}

/// An entry of an append-only list. Each core has its own, because searches write to a cache in it.
struct CoreCopy {
    thread: ThreadId,
    pattern: Arc<CompiledPattern>,
    next: OnceLock<Box<Self>>,
}

impl SharedPattern {
    /// Returns `Error::Invalid` if the pattern does not compile. It never waits for another core to compile.
    pub(crate) fn compiled(&self) -> Result<Arc<CompiledPattern>> {
        let (thread, mut link) = (std::thread::current().id(), &self.0.compiled);
        loop {
            match link.get() {
                Some(copy) if copy.thread == thread => return Ok(copy.pattern.clone()),
                Some(copy) => link = &copy.next,
                None => {
                    let pattern = Arc::new(match self.0.compiled.get() {
                        Some(first) => CompiledPattern::clone(&first.pattern),
                        None => compile_pattern(self)?,
                    });
                    // If another core has taken this place meanwhile, the loop goes on to the next.
                    let _ = link.set(Box::new(CoreCopy { thread, pattern, next: OnceLock::new() }));
                }
            }
        }
    }
}

impl<T: Into<String>> From<T> for SharedPattern {
    fn from(text: T) -> Self {
        Self(Arc::new(Shared { text: text.into(), compiled: OnceLock::new() }))
    }
}

impl Deref for SharedPattern {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0.text
    }
}

impl PartialEq for SharedPattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.text == other.0.text
    }
}

impl fmt::Debug for SharedPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.text.fmt(f)
    }
}

impl BinaryCodec for SharedPattern {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.text.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        String::take(bytes).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_one_compilation() -> Result<()> {
        let pattern = SharedPattern::from("^a.*b");
        assert!(Arc::ptr_eq(&pattern.clone().compiled()?, &pattern.compiled()?));
        Ok(())
    }
}
