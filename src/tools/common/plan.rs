//! What a restore, import or export is going to do. A command prints its plan before it changes anything,
//! and a dry run stops there.

use tidemark_cli::outln;

use crate::Result;

/// The kinds of lines in a plan, in the order in which they are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Line {
    Source,
    Target,
    /// A metadata object that the target lacks.
    Create,
    /// Points. Where the target has a value too, it wins.
    Add,
    /// Points that overwrite the target's.
    Replace,
    /// An object of the target that differs from the source's, and stays as it is.
    Keep,
    /// A part of the source that the command line excludes, or that would be unsafe to add.
    LeftOut,
    Note,
    /// Something that was asked for and cannot be done. The rest is done, and the exit status is 1.
    Missing,
    /// A reason to change nothing. It names the flag or the step that settles it.
    Conflict,
}

#[derive(Default)]
pub(crate) struct Plan {
    lines: Vec<(Line, String)>,
}

impl Plan {
    pub(crate) fn push(&mut self, kind: Line, text: impl Into<String>) {
        self.lines.push((kind, text.into()));
    }

    pub(crate) fn extend(&mut self, kind: Line, texts: impl IntoIterator<Item = impl ToString>) {
        self.lines.extend(texts.into_iter().map(|text| (kind, text.to_string())));
    }

    #[cfg(test)]
    pub(crate) fn texts(&self, kind: Line) -> Vec<&str> {
        self.lines.iter().filter(|it| it.0 == kind).map(|it| it.1.as_str()).collect()
    }

    /// Prints the plan and, unless this is a dry run, calls `run` with whether nothing is missing from it.
    pub(crate) fn carry_out(self, is_dry_run: bool, run: impl FnOnce(bool) -> Result<bool>) -> Result<bool> {
        let is_complete = self.print()?;
        if is_dry_run {
            outln!("nothing was changed, because this is a dry run");
            return Ok(is_complete);
        }
        run(is_complete)
    }

    /// Prints the plan, and returns whether nothing is missing from it. Fails with its conflicts, if it has
    /// any.
    pub(crate) fn print(mut self) -> Result<bool> {
        self.lines.sort_by_key(|(kind, _)| *kind);
        let mut conflicts = String::new();
        for (kind, text) in &self.lines {
            let label = match kind {
                Line::Source => "source",
                Line::Target => "target",
                Line::Create => "create",
                Line::Add => "add",
                Line::Replace => "replace",
                Line::Keep => "keep",
                Line::LeftOut => "left out",
                Line::Note => "note",
                Line::Missing => "MISSING",
                Line::Conflict => {
                    conflicts += &format!("\nconflict: {text}");
                    continue;
                }
            };
            outln!("{label}: {text}");
        }
        match conflicts.is_empty() {
            true => Ok(self.lines.iter().all(|(kind, _)| *kind != Line::Missing)),
            false => Err(format!("nothing was changed{conflicts}").into()),
        }
    }
}
