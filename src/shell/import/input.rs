//! The file or pipe to import, which can be previewed before it is read.
//!
//! The preview of a regular file is complete. That of a pipe is limited, because a pipe may be endless or
//! larger than any temporary directory.

use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::source::Source;

/// How much of a pipe is held in memory for a preview, and for how long after its first byte.
const PREVIEW_BYTES_MAX: usize = 64 << 20;
const PREVIEW_TIME_MAX: Duration = Duration::from_secs(5);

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

    /// Calls `inspect` with the start of the input, once. A preview that is cut short ends with a read error,
    /// so that a part of a line is never taken for the whole. `inspect` is not called if the start cannot be
    /// decoded, which the import itself then reports.
    pub(crate) fn preview<T>(&mut self, inspect: impl FnOnce(Source) -> T) -> io::Result<Option<T>> {
        if !self.is_regular {
            self.read_head()?;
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

    fn read_head(&mut self) -> io::Result<()> {
        let (mut head, mut chunk, mut deadline) = (Vec::new(), vec![0; 64 << 10], None);
        while !self.has_ended && head.len() < PREVIEW_BYTES_MAX {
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
