//! The queue between the cores and a thread that writes a log. It is bounded in bytes, and drops lines when
//! it is full, so that requests never wait. Audit lines have extra room, and their losses are counted.

use std::sync::LazyLock;

use tidemark_runtime::SharedAtomics;

use crate::cores::memory::{AUDIT_HEADROOM_BYTES, LOG_QUEUE_BYTES};

/// Like the logger, this counter belongs to the process.
static LOST_AUDIT_LINES: LazyLock<SharedAtomics> = LazyLock::new(|| SharedAtomics::new(1));

/// Returns the number of audit lines that found the queue full, or could not be written.
pub(crate) fn lost_audit_lines() -> u64 {
    LOST_AUDIT_LINES.get(0)
}

pub(crate) fn count_lost_audit_line() {
    LOST_AUDIT_LINES.add(0, 1);
}

pub(crate) struct QueuedLine {
    pub text: String,
    pub is_audit: bool,
}

impl QueuedLine {
    fn memory(&self) -> i64 {
        (size_of::<Self>() + self.text.capacity()) as i64
    }
}

/// The sending end of the queue. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LogQueue {
    lines: flume::Sender<QueuedLine>,
    bytes: SharedAtomics,
}

impl LogQueue {
    /// Returns both ends of the queue.
    pub(crate) fn new() -> (Self, QueuedLines) {
        let ((lines, receiver), bytes) = (flume::unbounded(), SharedAtomics::new(1));
        let queue = Self { lines, bytes: bytes.clone() };
        (queue, QueuedLines { receiver, bytes })
    }

    /// Queues a line, or drops it if the queue is full. An empty line is a marker and is never dropped.
    pub(crate) fn push(&self, text: String) {
        if self.bytes.get(0) < LOG_QUEUE_BYTES || text.is_empty() {
            self.send(QueuedLine { text, is_audit: false });
        }
    }

    /// Queues an audit line, or counts it as lost.
    pub(crate) fn push_audit(&self, text: String) {
        match self.bytes.get(0) < LOG_QUEUE_BYTES + AUDIT_HEADROOM_BYTES {
            true => self.send(QueuedLine { text, is_audit: true }),
            false => count_lost_audit_line(),
        }
    }

    fn send(&self, line: QueuedLine) {
        self.bytes.add(0, line.memory());
        let _ = self.lines.send(line);
    }
}

/// The receiving end of the queue. The iterator blocks, and ends once all senders are dropped.
pub(crate) struct QueuedLines {
    receiver: flume::Receiver<QueuedLine>,
    bytes: SharedAtomics,
}

impl QueuedLines {
    pub(crate) fn is_drained(&self) -> bool {
        self.receiver.is_empty()
    }
}

impl Iterator for QueuedLines {
    type Item = QueuedLine;

    fn next(&mut self) -> Option<QueuedLine> {
        self.receiver.recv().ok().inspect(|line| self.bytes.add(0, -line.memory()))
    }
}

/// Cuts `text` after `bytes_max` bytes, marks the cut and frees the rest. Redact secrets first, because a
/// part of one may not be recognized.
pub(crate) fn truncated(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push_str("...");
        text.shrink_to_fit();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_lines_until_one_is_taken() {
        let (queue, mut lines) = LogQueue::new();
        (0..9).for_each(|_| queue.push("x".repeat(LOG_QUEUE_BYTES as usize / 4)));
        lines.next();
        queue.push("last".to_owned());
        drop(queue);
        assert_eq!(lines.skip(3).map(|line| line.text).collect::<Vec<_>>(), ["last"]);
    }

    #[test]
    fn audit_lines_pass_a_full_queue_until_their_headroom_is_used() {
        let ((queue, lines), lost_before) = (LogQueue::new(), lost_audit_lines());
        queue.push("x".repeat(LOG_QUEUE_BYTES as usize));
        (0..3).for_each(|_| queue.push_audit("x".repeat(AUDIT_HEADROOM_BYTES as usize / 2)));
        drop(queue);
        assert_eq!((lines.filter(|line| line.is_audit).count(), lost_audit_lines() - lost_before), (2, 1));
    }
}
