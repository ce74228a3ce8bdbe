//! The queue between the cores and a thread that writes a log. It is bounded in bytes, and drops lines when
//! it is full, so that requests never wait.

use tidemark_runtime::SharedAtomics;

use crate::cores::memory::LOG_QUEUE_BYTES;

/// The sending end of the queue. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LogQueue {
    lines: flume::Sender<String>,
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
    pub(crate) fn push(&self, line: String) {
        if self.bytes.get(0) < LOG_QUEUE_BYTES || line.is_empty() {
            self.bytes.add(0, memory_of(&line));
            let _ = self.lines.send(line);
        }
    }
}

/// The receiving end of the queue. The iterator blocks, and ends once all senders are dropped.
pub(crate) struct QueuedLines {
    receiver: flume::Receiver<String>,
    bytes: SharedAtomics,
}

impl QueuedLines {
    pub(crate) fn is_drained(&self) -> bool {
        self.receiver.is_empty()
    }
}

impl Iterator for QueuedLines {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        self.receiver.recv().ok().inspect(|line| self.bytes.add(0, -memory_of(line)))
    }
}

fn memory_of(line: &String) -> i64 {
    (size_of::<String>() + line.capacity()) as i64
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
        assert_eq!(lines.skip(3).collect::<Vec<_>>(), ["last"]);
    }
}
