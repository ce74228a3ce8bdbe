//! Reads lines from a plain or gzip file in UTF-8 or UTF-16, and tracks the offset.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flate2::bufread::MultiGzDecoder;
use tidemark_line_protocol::encoding::detect_utf16;

use crate::text::Utf16Reader;

/// Maximum line length. A file with longer lines is assumed not to be line protocol.
const LINE_BYTES_MAX: u64 = 64 << 20;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

pub(crate) struct Source {
    reader: Reader,
    /// The end of the last line read, in bytes of decompressed UTF-8 text.
    pub offset: u64,
    /// The file size in bytes, or `None` for a pipe.
    pub file_size: Option<u64>,
    bytes_read: Arc<AtomicU64>,
}

enum Reader {
    /// An uncompressed UTF-8 file, which supports seeking.
    Plain(BufReader<CountingReader<File>>),
    /// A pipe, gzip or UTF-16, which can only be read sequentially.
    Other(Box<dyn BufRead>),
}

/// Counts the bytes read from the underlying file, before decoding.
struct CountingReader<R> {
    inner: R,
    bytes_read: Arc<AtomicU64>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.bytes_read.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

impl Source {
    /// Reads a pipe. Detects gzip from the magic bytes even if `is_compressed` is false.
    pub(crate) fn from_stream(stream: impl Read + 'static, is_compressed: bool) -> io::Result<Self> {
        let bytes_read = Arc::new(AtomicU64::new(0));
        let mut stream = BufReader::new(CountingReader { inner: stream, bytes_read: bytes_read.clone() });
        let is_gzip = is_compressed || stream.fill_buf()?.starts_with(&GZIP_MAGIC);
        let reader: Box<dyn BufRead> = match is_gzip {
            true => Box::new(BufReader::new(MultiGzDecoder::new(stream))),
            false => Box::new(stream),
        };
        Ok(Self { reader: Reader::Other(transcode_to_utf8(reader)?), offset: 0, file_size: None, bytes_read })
    }

    /// Like [`from_stream`](Self::from_stream), for a regular file.
    pub(crate) fn from_file(file: File, is_compressed: bool) -> io::Result<Self> {
        let bytes_read = Arc::new(AtomicU64::new(0));
        let file_size = Some(file.metadata()?.len());
        let mut file = BufReader::with_capacity(
            256 << 10,
            CountingReader { inner: file, bytes_read: bytes_read.clone() },
        );
        let is_gzip = is_compressed || file.fill_buf()?.starts_with(&GZIP_MAGIC);
        let reader = if is_gzip {
            let inflated = BufReader::with_capacity(256 << 10, MultiGzDecoder::new(file));
            Reader::Other(transcode_to_utf8(Box::new(inflated))?)
        } else if detect_utf16(file.fill_buf()?).is_some() {
            Reader::Other(transcode_to_utf8(Box::new(file))?)
        } else {
            Reader::Plain(file)
        };
        Ok(Self { reader, offset: 0, file_size, bytes_read })
    }

    /// Returns the number of bytes read from the underlying file.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.bytes_read.load(Ordering::Relaxed)
    }

    /// Returns the decoded text.
    pub(crate) fn into_reader(self) -> Box<dyn BufRead> {
        match self.reader {
            Reader::Plain(file) => Box::new(file),
            Reader::Other(reader) => reader,
        }
    }

    /// Skips to `offset` in the decoded text.
    pub(crate) fn skip_to(&mut self, offset: u64) -> io::Result<()> {
        match &mut self.reader {
            Reader::Plain(file) => {
                let inner = file.get_mut();
                inner.inner.seek(SeekFrom::Start(offset))?;
                inner.bytes_read.store(offset, Ordering::Relaxed);
                // Discard the bytes that were buffered for format detection.
                let buffered = file.buffer().len();
                file.consume(buffered);
            }
            Reader::Other(reader) => {
                let skipped = io::copy(&mut reader.by_ref().take(offset), &mut io::sink())?;
                if skipped < offset {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
        }
        self.offset = offset;
        Ok(())
    }

    /// Appends the next line, including its terminator. Returns `false` at the end of the file.
    pub(crate) fn read_line(&mut self, lines: &mut Vec<u8>) -> io::Result<bool> {
        let reader: &mut dyn BufRead = match &mut self.reader {
            Reader::Plain(file) => file,
            Reader::Other(reader) => reader,
        };
        let count = reader.take(LINE_BYTES_MAX).read_until(b'\n', lines)? as u64;
        self.offset += count;
        if count == LINE_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("a line is longer than {LINE_BYTES_MAX} bytes"),
            ));
        }
        Ok(count > 0)
    }
}

/// Wraps the reader in a UTF-8 transcoder if its content is UTF-16.
fn transcode_to_utf8(mut reader: Box<dyn BufRead>) -> io::Result<Box<dyn BufRead>> {
    Ok(match detect_utf16(reader.fill_buf()?) {
        Some(order) => Box::new(BufReader::new(Utf16Reader::new(reader, order))),
        None => reader,
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn lines(source: &mut Source) -> Vec<(String, u64)> {
        let (mut line, mut lines) = (Vec::new(), Vec::new());
        while source.read_line(&mut line).unwrap() {
            lines.push((String::from_utf8(std::mem::take(&mut line)).unwrap(), source.offset));
        }
        lines
    }

    #[test]
    fn all_encodings_yield_the_same_lines_and_offsets() {
        let dir = tempfile::tempdir().unwrap();
        let text = "ab\nbb\r\n\nlast";
        let plain = dir.path().join("plain");
        std::fs::write(&plain, text).unwrap();
        let gzip = dir.path().join("gzip");
        let mut encoder =
            flate2::write::GzEncoder::new(File::create(&gzip).unwrap(), flate2::Compression::fast());
        encoder.write_all(text.as_bytes()).unwrap();
        encoder.finish().unwrap();
        let utf16_path = dir.path().join("wide");
        std::fs::write(&utf16_path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
            .unwrap();
        let expected =
            [("ab\n", 3), ("bb\r\n", 7), ("\n", 8), ("last", 12)].map(|(line, end)| (line.to_owned(), end));
        for path in [plain, gzip, utf16_path] {
            assert_eq!(lines(&mut Source::from_file(File::open(&path).unwrap(), false).unwrap()), expected);
            let mut source = Source::from_file(File::open(&path).unwrap(), false).unwrap();
            source.skip_to(7).unwrap();
            assert_eq!(lines(&mut source), expected[2..]);
        }
    }
}
