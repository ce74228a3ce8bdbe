//! Writes the text of an export, optionally with gzip, so that the lines of a failed query can be taken back.
//!
//! Lines are held in memory until their query ends. If they outgrow that buffer, they go to the file, which
//! is truncated if the query then fails. A pipe cannot be truncated, so there the export fails.

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::DeflateEncoder;

use super::pieces::Destination;
use crate::error::{Error, Result};
use crate::export_file::ExportFile;
use crate::output_file::Digest;

/// Holds about 100,000 typical lines. Unit tests would spend long on compressing that much.
const HELD_BYTES_MAX: usize = if cfg!(test) { 128 << 10 } else { 8 << 20 };

/// Deflate at its fastest level, without a name or a time.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 0xff];

pub(super) struct LineOutput {
    file: ExportFile,
    gzip: Option<Gzip>,
    held: Vec<u8>,
    /// Is set once a part of the current query's lines has left `held`.
    mark: Option<Mark>,
    pending_points: u64,
    kept_points: u64,
}

/// A gzip stream that can continue from an earlier point, which `GzEncoder` cannot.
struct Gzip {
    encoder: DeflateEncoder<Vec<u8>>,
    /// The digest of the uncompressed text.
    digest: Digest,
}

impl Gzip {
    fn continuing(digest: Digest) -> Self {
        Self { encoder: DeflateEncoder::new(Vec::new(), Compression::fast()), digest }
    }
}

/// The state before the current query.
struct Mark {
    file: Option<Digest>,
    uncompressed: Option<Digest>,
}

impl LineOutput {
    pub(super) fn new(mut file: ExportFile, is_compressed: bool) -> Result<Self> {
        if is_compressed {
            file.write_all(&GZIP_HEADER).map_err(write_error)?;
        }
        let gzip = is_compressed.then(|| Gzip::continuing(Digest::default()));
        Ok(Self { file, gzip, held: Vec::new(), mark: None, pending_points: 0, kept_points: 0 })
    }

    /// Writes text that belongs to no query.
    pub(super) fn write_text(&mut self, text: &[u8]) -> Result {
        self.held.extend_from_slice(text);
        self.keep()
    }

    pub(super) fn write_point(&mut self, line: &[u8]) -> Result {
        self.pending_points += 1;
        self.held.extend_from_slice(line);
        if self.held.len() >= HELD_BYTES_MAX { self.spill().map_err(write_error) } else { Ok(()) }
    }

    /// Returns the number of points that were kept since the last call.
    pub(super) fn take_point_count(&mut self) -> u64 {
        std::mem::take(&mut self.kept_points)
    }

    /// Ends the text, and returns the file to commit.
    pub(super) fn finish(mut self) -> io::Result<ExportFile> {
        if let Some(Gzip { encoder, digest }) = self.gzip {
            let trailer = [digest.crc(), digest.length() as u32].map(u32::to_le_bytes).concat();
            self.file.write_all(&[encoder.finish()?, trailer].concat())?;
        }
        self.file.flush()?;
        Ok(self.file)
    }

    fn spill(&mut self) -> io::Result<()> {
        if self.mark.is_none() {
            if let Some(Gzip { encoder, .. }) = &mut self.gzip {
                // This ends the block at a byte boundary, where another encoder can continue.
                encoder.flush()?;
                self.file.write_all(&std::mem::take(encoder.get_mut()))?;
            }
            let uncompressed = self.gzip.as_ref().map(|gzip| gzip.digest.clone());
            self.mark = Some(Mark { file: self.file.mark(), uncompressed });
        }
        self.send()
    }

    fn send(&mut self) -> io::Result<()> {
        match &mut self.gzip {
            Some(Gzip { encoder, digest }) => {
                digest.update(&self.held);
                encoder.write_all(&self.held)?;
                self.file.write_all(&std::mem::take(encoder.get_mut()))?;
            }
            None => self.file.write_all(&self.held)?,
        }
        self.held.clear();
        Ok(())
    }
}

impl Destination for LineOutput {
    fn keep(&mut self) -> Result {
        self.mark = None;
        self.kept_points += std::mem::take(&mut self.pending_points);
        self.send().map_err(write_error)
    }

    fn discard(&mut self) -> Result {
        self.held.clear();
        self.pending_points = 0;
        let Some(Mark { file, uncompressed }) = self.mark.take() else { return Ok(()) };
        let file =
            file.ok_or("its lines are already sent, so it cannot be repeated; export to a file instead")?;
        self.gzip = uncompressed.map(Gzip::continuing);
        self.file.truncate(file).map_err(write_error)
    }
}

pub(super) fn write_error(error: io::Error) -> Error {
    Error::other(error).context("failed to write the export")
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn discarded_lines_leave_no_trace_in_a_file() {
        for is_compressed in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("export");
            let mut out = LineOutput::new(ExportFile::create(&path).unwrap(), is_compressed).unwrap();
            let mut expected = b"# DDL\n".to_vec();
            out.write_text(&expected).unwrap();
            for (byte, length, is_kept) in [
                (b'a', 9, false),
                (b'b', 9, true),
                (b'c', HELD_BYTES_MAX, false),
                (b'c', HELD_BYTES_MAX, true),
            ] {
                let line = vec![byte; length];
                out.write_point(&line).and_then(|()| out.write_point(b"\n")).unwrap();
                if is_kept {
                    expected.extend([line, b"\n".to_vec()].concat());
                }
                if is_kept { out.keep() } else { out.discard() }.unwrap();
            }
            assert_eq!(out.take_point_count(), 4);
            out.finish().unwrap().commit().unwrap();
            let mut text = std::fs::read(&path).unwrap();
            if is_compressed {
                flate2::read::GzDecoder::new(&std::mem::take(&mut text)[..]).read_to_end(&mut text).unwrap();
            }
            assert!(text == expected, "compressed: {is_compressed}");
            // The file is still recognized as unmodified, so another export makes no copy of it.
            ExportFile::create(&path).unwrap().commit().unwrap();
            assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 1);
        }
    }

    #[test]
    fn pipe_can_discard_only_what_it_holds() {
        let mut out = LineOutput::new(ExportFile::InPlace(Box::new(io::sink())), false).unwrap();
        out.write_point(b"short").unwrap();
        assert!(out.discard().is_ok());
        out.write_point(&vec![0; HELD_BYTES_MAX]).unwrap();
        assert!(out.discard().is_err());
    }
}
