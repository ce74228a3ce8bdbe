//! Keeps output for a pipe whose reader is slow or has paused, such as a pager. The shell can then go on
//! receiving the result, which holds memory on the server and is cut off if it is not read.
//!
//! ```text
//! write --> file, if the reader lags --> memory --> thread --> pipe
//! ```
//!
//! Bytes in memory are older than those in the file. The file is a ring, has no name, and is created on first
//! use. If it is full or cannot be written, the writer waits for the reader.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Once, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

/// A reader that takes a block within `PATIENCE`, or 1 MiB/s, sets the pace and needs no file.
const BLOCK_BYTES: usize = 256 << 10;
const PATIENCE: Duration = Duration::from_millis(250);

/// Holds about ten million rows. The file also takes at most half of the free space.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// Returns standard output, behind a spool if another program reads it.
pub(crate) fn stdout() -> Box<dyn Write> {
    let spool = || {
        let mut stdout = io::stdout();
        stdout.flush().ok()?;
        let pipe = File::from(stdout.as_fd().try_clone_to_owned().ok()?);
        let kind = pipe.metadata().ok()?.file_type();
        (kind.is_fifo() || kind.is_socket()).then(|| Spool::new(pipe).ok())?
    };
    match spool() {
        Some(spool) => Box::new(spool),
        None => Box::new(io::stdout().lock()),
    }
}

/// Flushing or dropping it waits until the pipe has taken everything, or has failed.
pub(crate) struct Spool {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    memory: Vec<u8>,
    ring: Ring,
    /// The thread holds a block that the pipe has not taken yet.
    is_sending: bool,
    /// The writer has already waited in vain during that block.
    is_lagging: bool,
    is_closed: bool,
    failure: Option<io::Error>,
}

impl Spool {
    /// `pipe` must be unbuffered. Fails if no thread can be started.
    pub(crate) fn new(pipe: impl Write + Send + 'static) -> io::Result<Self> {
        Self::with_limit(pipe, FILE_BYTES_MAX)
    }

    fn with_limit(pipe: impl Write + Send + 'static, file_bytes_max: u64) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        shared.lock().ring.capacity = file_bytes_max;
        let sender = Arc::clone(&shared);
        let thread = std::thread::Builder::new().spawn(move || {
            let failure = sender.send_all(pipe).err();
            sender.lock().failure = failure;
            sender.changed.notify_all();
        })?;
        Ok(Self { shared, thread: Some(thread) })
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (shared, bytes) = (&self.shared, &bytes[..bytes.len().min(BLOCK_BYTES)]);
        let must_wait = |state: &mut State| !state.has_room() && !state.is_lagging && state.failure.is_none();
        let waited = shared.changed.wait_timeout_while(shared.lock(), PATIENCE, must_wait);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        loop {
            state.check()?;
            if state.has_room() {
                state.memory.extend_from_slice(bytes);
                shared.changed.notify_all();
                return Ok(bytes.len());
            }
            state.is_lagging = true;
            if let Ok(count @ 1..) = state.ring.push(bytes) {
                return Ok(count);
            }
            state = shared.wait(state);
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut state = self.shared.lock();
        while state.failure.is_none() && (state.is_sending || !state.is_empty()) {
            state = self.shared.wait(state);
        }
        state.check()
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.changed.notify_all();
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        self.changed.wait(state).unwrap_or_else(PoisonError::into_inner)
    }

    /// Copies the output to the pipe until the spool is closed and empty.
    fn send_all(&self, mut pipe: impl Write) -> io::Result<()> {
        let mut block = Vec::new();
        loop {
            let mut state = self.lock();
            (state.is_sending, state.is_lagging) = (false, false);
            self.changed.notify_all();
            while state.is_empty() {
                if state.is_closed {
                    return Ok(());
                }
                state = self.wait(state);
            }
            block.clear();
            match state.memory.is_empty() {
                true => state.ring.pop(&mut block)?,
                false => std::mem::swap(&mut state.memory, &mut block),
            }
            state.is_sending = true;
            drop(state);
            self.changed.notify_all();
            pipe.write_all(&block)?;
        }
    }
}

impl State {
    fn is_empty(&self) -> bool {
        self.memory.is_empty() && self.ring.length == 0
    }

    /// Returns whether the next bytes may go to memory.
    fn has_room(&self) -> bool {
        self.memory.len() < BLOCK_BYTES && self.ring.length == 0
    }

    fn check(&self) -> io::Result<()> {
        self.failure.as_ref().map_or(Ok(()), |error| Err(io::Error::new(error.kind(), error.to_string())))
    }
}

/// A queue of bytes in a temporary file.
#[derive(Default)]
struct Ring {
    file: Option<File>,
    capacity: u64,
    start: u64,
    length: u64,
}

impl Ring {
    /// Appends a prefix of `bytes`, and returns its length, which is 0 if the ring is full.
    fn push(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let file = match &mut self.file {
            Some(file) => file,
            missing => {
                survive_file_size_limit();
                // `/tmp` is often in memory.
                let directory = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
                let file = tempfile::tempfile_in(directory).or_else(|_| tempfile::tempfile())?;
                let space = rustix::fs::fstatvfs(&file)?;
                self.capacity = self.capacity.min(space.f_bavail.saturating_mul(space.f_frsize) / 2);
                missing.insert(file)
            }
        };
        let Some(end) = (self.start + self.length).checked_rem(self.capacity) else { return Ok(0) };
        let count = bytes.len().min((self.capacity - end.max(self.length)) as usize);
        file.write_all_at(&bytes[..count], end)?;
        self.length += count as u64;
        Ok(count)
    }

    /// Moves the oldest bytes to `block`.
    fn pop(&mut self, block: &mut Vec<u8>) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let count = self.length.min(self.capacity - self.start).min(BLOCK_BYTES as u64);
        block.resize(count as usize, 0);
        file.read_exact_at(block, self.start)?;
        self.length -= count;
        self.start = if self.length == 0 { 0 } else { (self.start + count) % self.capacity };
        Ok(())
    }
}

/// Makes a write beyond `ulimit -f` fail instead of killing the process.
fn survive_file_size_limit() {
    static HANDLER: Once = Once::new();
    HANDLER.call_once(|| _ = signal_hook::flag::register(signal_hook::consts::SIGXFSZ, Arc::default()));
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn output() -> Vec<u8> {
        (0..2 * BLOCK_BYTES as u32).flat_map(u32::to_le_bytes).collect()
    }

    #[test]
    fn output_arrives_in_order_after_a_pause_with_any_room_in_the_file() {
        for file_bytes_max in [0, 300_001, FILE_BYTES_MAX] {
            let (mut reader, pipe) = io::pipe().unwrap();
            let mut spool = Spool::with_limit(pipe, file_bytes_max).unwrap();
            let shared = Arc::clone(&spool.shared);
            std::thread::spawn(move || spool.write_all(&output()).unwrap());
            while !shared.lock().is_lagging {
                std::thread::sleep(Duration::from_millis(5));
            }
            let mut received = Vec::new();
            reader.read_to_end(&mut received).unwrap();
            assert!(received == output(), "{file_bytes_max}");
        }
    }

    #[test]
    fn writer_outruns_a_paused_reader_and_learns_that_it_quit() {
        let (reader, pipe) = io::pipe().unwrap();
        let mut spool = Spool::new(pipe).unwrap();
        spool.write_all(&output()).unwrap();
        drop(reader);
        assert_eq!(spool.flush().unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        assert_eq!(spool.write(b"x").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    #[test]
    fn ring_wraps_around_without_overwriting() {
        let (output, mut received, mut block) = (output(), Vec::new(), Vec::new());
        let (mut ring, mut rest) = (Ring { capacity: 300_001, ..Ring::default() }, &output[..]);
        while received.len() < output.len() {
            while let count @ 1.. = ring.push(rest).unwrap() {
                rest = &rest[count..];
            }
            ring.pop(&mut block).unwrap();
            received.extend_from_slice(&block);
        }
        assert!(received == output);
    }
}
