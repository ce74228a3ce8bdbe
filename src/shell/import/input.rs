//! The file or pipe to import, which can be previewed before it is read.
//!
//! The preview of a regular file is complete. That of a pipe is limited, because a pipe may be endless or
//! larger than any temporary directory. CSV is read several times, so its pipe is copied to a file.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use indicatif::ProgressBar;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::source::Source;

/// How much of a pipe is held in memory for a preview, and for how long after its first byte.
const PREVIEW_BYTES_MAX: usize = 64 << 20;
const PREVIEW_TIME_MAX: Duration = Duration::from_secs(5);
/// Enough of a pipe to tell its format.
const PEEK_BYTES_MAX: usize = 64 << 10;

pub(crate) struct Input {
    file: File,
    is_regular: bool,
    is_compressed: bool,
    /// The bytes that a preview has taken from a pipe.
    head: Rc<[u8]>,
    /// True if the pipe ends after `head`.
    has_ended: bool,
}

impl Input {
    /// Opens a file, or standard input for `-`.
    pub(crate) fn open(path: &Path, is_compressed: bool) -> io::Result<Self> {
        let file = match path == Path::new("-") {
            true => File::from(io::stdin().as_fd().try_clone_to_owned()?),
            false => File::open(path)?,
        };
        let is_regular = file.metadata()?.is_file();
        Ok(Self { file, is_regular, is_compressed, head: Rc::default(), has_ended: false })
    }

    /// Calls `inspect` with the start of the input. A preview that is cut short ends with a read error,
    /// so that a part of a line is never taken for the whole. `inspect` is not called if the start cannot be
    /// decoded, which the import itself then reports.
    pub(crate) fn preview<T>(&mut self, inspect: impl FnOnce(Source) -> T) -> io::Result<Option<T>> {
        self.preview_within(PREVIEW_BYTES_MAX, inspect)
    }

    /// Like [`preview`](Self::preview), if only the first lines are needed.
    pub(crate) fn peek<T>(&mut self, inspect: impl FnOnce(Source) -> T) -> io::Result<Option<T>> {
        self.preview_within(PEEK_BYTES_MAX, inspect)
    }

    fn preview_within<T>(
        &mut self,
        bytes_max: usize,
        inspect: impl FnOnce(Source) -> T,
    ) -> io::Result<Option<T>> {
        if !self.is_regular {
            self.read_head(bytes_max)?;
            let end: Box<dyn Read> = if self.has_ended { Box::new(io::empty()) } else { Box::new(CutShort) };
            let stream = Cursor::new(Rc::clone(&self.head)).chain(end);
            return Ok(Source::from_stream(stream, self.is_compressed).ok().map(inspect));
        }
        // Standard input need not be at the start of its file.
        let start = self.file.stream_position()?;
        let result = Source::from_file(self.file.try_clone()?, self.is_compressed).ok().map(inspect);
        self.file.seek(SeekFrom::Start(start))?;
        Ok(result)
    }

    pub(crate) fn into_source(self) -> io::Result<Source> {
        if self.is_regular {
            return Source::from_file(self.file, self.is_compressed);
        }
        let rest: Box<dyn Read> = if self.has_ended { Box::new(io::empty()) } else { Box::new(self.file) };
        Source::from_stream(Cursor::new(self.head).chain(rest), self.is_compressed)
    }

    /// Copies a pipe, still compressed, to an unnamed temporary file, and shows that on `bar`.
    pub(crate) fn into_rewindable(mut self, bar: &ProgressBar) -> io::Result<Rewindable> {
        if !self.is_regular {
            let directory = std::env::temp_dir();
            bar.set_message(format!("copying the input to {}", directory.display()));
            let rest = (&self.file).take(if self.has_ended { 0 } else { u64::MAX });
            let copied = tempfile::tempfile_in(&directory).and_then(|mut copy| {
                io::copy(&mut bar.wrap_read(self.head.chain(rest)), &mut copy)?;
                copy.rewind().map(|()| copy)
            });
            self.file = copied.map_err(|error| {
                let place = directory.display();
                io::Error::other(format!("failed to copy it to {place}, which TMPDIR can change: {error}"))
            })?;
        }
        let (start, metadata) = (self.file.stream_position()?, self.file.metadata()?);
        let (length, modified) = (metadata.len().saturating_sub(start), metadata.modified()?);
        Ok(Rewindable { file: self.file, is_compressed: self.is_compressed, start, length, modified })
    }

    fn read_head(&mut self, bytes_max: usize) -> io::Result<()> {
        let mut deadline = (!self.head.is_empty()).then(|| Instant::now() + PREVIEW_TIME_MAX);
        let (mut head, mut chunk) = (self.head.to_vec(), vec![0; 64 << 10]);
        while !self.has_ended && head.len() < bytes_max {
            if let Some(deadline) = deadline
                && !is_readable_before(&self.file, deadline)?
            {
                break;
            }
            let count = self.file.read(&mut chunk)?;
            head.extend_from_slice(&chunk[..count]);
            self.has_ended = count == 0;
            deadline.get_or_insert_with(|| Instant::now() + PREVIEW_TIME_MAX);
        }
        self.head = head.into();
        Ok(())
    }
}

/// An input that can be read again, by one reader at a time.
pub(crate) struct Rewindable {
    file: File,
    is_compressed: bool,
    start: u64,
    /// The size before decoding.
    pub length: u64,
    modified: SystemTime,
}

impl Rewindable {
    /// Returns the decoded text from its start, and shows on `bar` how much is read. Fails if the file has
    /// changed.
    pub(crate) fn open(&self, bar: &ProgressBar) -> io::Result<Box<dyn BufRead>> {
        let (mut file, metadata) = (self.file.try_clone()?, self.file.metadata()?);
        if (metadata.len().saturating_sub(self.start), metadata.modified()?) != (self.length, self.modified) {
            return Err(io::Error::other("it has changed during the check: import a copy"));
        }
        file.seek(SeekFrom::Start(self.start))?;
        bar.reset();
        let stream = BufReader::with_capacity(256 << 10, bar.wrap_read(file.take(self.length)));
        Ok(Source::from_stream(stream, self.is_compressed)?.into_reader())
    }
}

pub(crate) fn format_path_error(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => format!("open {}: no such file or directory", path.display()),
        _ => format!("failed to read {}: {error}", path.display()),
    }
}

fn is_readable_before(file: &File, deadline: Instant) -> io::Result<bool> {
    let Some(time_left) = deadline.checked_duration_since(Instant::now()) else { return Ok(false) };
    let timeout = Timespec::try_from(time_left).map_err(io::Error::other)?;
    Ok(poll(&mut [PollFd::new(file, PollFlags::IN)], Some(&timeout))? > 0)
}

/// The end of an incomplete preview.
struct CutShort;

impl Read for CutShort {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("the preview ends here"))
    }
}
