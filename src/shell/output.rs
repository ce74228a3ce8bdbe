//! Sends results to standard output, to a file (`\o`), or to a pager if they do not fit on the screen.

use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::Path;
use std::process::{Child, Command};

use super::output_file::{OutputFile, OutputKind};
use super::spool::{self, Spool};

/// The destination of query results.
pub(crate) struct Output {
    file: Option<BufWriter<OutputFile>>,
    pub is_terminal: bool,
    /// True if long results use a pager. Applies only to terminals.
    pub pager: bool,
}

impl Output {
    pub(crate) fn new() -> Self {
        let is_terminal = io::stdout().is_terminal();
        Self { file: None, is_terminal, pager: is_terminal }
    }

    /// Redirects results to a file, or back to standard output if `path` is `None`.
    pub(crate) fn redirect(&mut self, path: Option<&str>) -> io::Result<()> {
        if let Some(mut file) = self.file.take() {
            file.flush()?;
        }
        self.file = match path {
            Some(path) => Some(BufWriter::new(OutputKind::Results.create(Path::new(path))?)),
            None => None,
        };
        Ok(())
    }

    /// Returns whether results currently go to a terminal.
    pub(crate) fn writes_to_terminal(&self) -> bool {
        self.is_terminal && self.file.is_none()
    }

    /// Returns the terminal's columns and rows, or `None` if results do not go to a terminal.
    pub(crate) fn size(&self) -> Option<(usize, usize)> {
        let (columns, lines) = crossterm::terminal::size().ok().filter(|_| self.writes_to_terminal())?;
        Some((usize::from(columns.max(20)), usize::from(lines.max(5))))
    }

    /// Returns a writer for one response. If `may_page` is true, output that exceeds the screen goes to the
    /// pager.
    pub(crate) fn begin(&mut self, may_page: bool) -> ResultWriter<'_> {
        let lines = self.size().filter(|_| may_page && self.pager).map(|(_, lines)| lines);
        match &mut self.file {
            Some(file) => ResultWriter::Direct(Box::new(file)),
            None => match lines {
                Some(lines) => {
                    ResultWriter::Buffered { text: Vec::new(), lines_left: lines.saturating_sub(2) }
                }
                None => ResultWriter::Direct(Box::new(BufWriter::with_capacity(64 << 10, spool::stdout()))),
            },
        }
    }
}

/// Writes one response, and starts a pager if the output exceeds the screen.
pub(crate) enum ResultWriter<'a> {
    Direct(Box<dyn Write + 'a>),
    /// Buffers the output while it still fits on the screen.
    Buffered {
        text: Vec<u8>,
        lines_left: usize,
    },
    Paged(Child, Spool),
}

impl ResultWriter<'_> {
    /// Writes any buffered output, and waits for the pager to exit if one was started.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        if let Self::Buffered { text, .. } = &mut self {
            let mut stdout = io::stdout().lock();
            stdout.write_all(text)?;
            stdout.flush()?;
        }
        if let Self::Paged(mut child, mut input) = self {
            let sent = input.flush();
            drop(input);
            child.wait()?;
            return sent.or_else(|error| if is_closed_pipe(&error) { Ok(()) } else { Err(error) });
        }
        Ok(())
    }
}

impl Write for ResultWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Direct(out) => return out.write(bytes),
            Self::Paged(_, input) => return input.write(bytes),
            Self::Buffered { text, lines_left } => {
                text.extend_from_slice(bytes);
                let lines = bytes.iter().filter(|&&byte| byte == b'\n').count();
                if lines <= *lines_left {
                    *lines_left -= lines;
                    return Ok(bytes.len());
                }
                let text = std::mem::take(text);
                *self = match start_pager() {
                    Some((child, input)) => Self::Paged(child, input),
                    None => Self::Direct(Box::new(io::stdout())),
                };
                self.write_all(&text)?;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Direct(out) => out.flush(),
            Self::Buffered { .. } | Self::Paged(..) => Ok(()),
        }
    }
}

/// Starts `$PAGER`, or `less` without line wrapping. Returns `None` on failure.
fn start_pager() -> Option<(Child, Spool)> {
    let pager = std::env::var("PAGER").ok().filter(|pager| !pager.trim().is_empty());
    let command = pager.unwrap_or_else(|| "less".to_owned());
    let (reader, writer) = io::pipe().ok()?;
    let input = Spool::new(writer).ok()?;
    Command::new("sh")
        .args(["-c", &format!("exec {command}")])
        .env("LESS", std::env::var("LESS").unwrap_or_else(|_| "-RS".to_owned()))
        .stdin(reader)
        .spawn()
        .ok()
        .map(|child| (child, input))
}

/// Returns whether the reader closed the pipe, as in `tidemark … | head`. This is not a failure.
pub(crate) fn is_closed_pipe(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::BrokenPipe
}
