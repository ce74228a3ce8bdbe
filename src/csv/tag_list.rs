//! The column `tags`, with cells such as `host=a,region=b`.
//!
//! The server escapes commas, spaces and `=` in it, and leaves out empty tags. The shell's `csv` escapes
//! nothing, so its `a=1,b=2` may also be one tag with the value `1,b=2`. But it sorts the keys, has the same
//! ones for all series of a measurement, and prints a header before each series.

use std::collections::HashMap;

use tidemark_model::series_key::unescape_tag;
use xxhash_rust::xxh3::xxh3_64;

use crate::cell::Mismatch;
use crate::error::Example;
use crate::row::Row;

const FLATCSV: &str = "export with -format flatcsv";

/// What the cells of a file show about how they are split.
#[derive(Default)]
pub(crate) struct TagLists {
    /// The target, the cell and the last line of the previous row.
    previous: Option<(usize, String)>,
    previous_line: u64,
    /// For each target, a hash of its first cell's keys, and that cell.
    keys: HashMap<usize, (u64, Example)>,
    /// True if something was seen that the shell, or the server, does not write.
    contradicts_shell: bool,
    contradicts_server: bool,
    /// The first cells with unsorted keys, with other keys than an earlier one, with an escape, and with
    /// more than one reading if the shell has written them.
    unsorted: Option<Example>,
    differing: Option<(Example, Example)>,
    escaped: Option<Example>,
    ambiguous: Option<Example>,
}

impl TagLists {
    /// Adds a row's cell in `column`. `target` identifies its measurement.
    pub(crate) fn add(&mut self, row: Row<'_>, column: usize, target: usize) {
        let (list, line) = (&*row.text(column), row.record.first_line);
        let lacks_header = std::mem::replace(&mut self.previous_line, row.record.last_line) + 1 == line;
        if self.previous.as_ref().is_some_and(|previous| previous.0 == target && previous.1 == list) {
            return;
        }
        self.previous = Some((target, list.to_owned()));
        let mut pairs = Vec::new();
        let collect = |key, value| {
            pairs.push((key, value));
            Ok(())
        };
        if split(list, collect).is_err() {
            return;
        }
        let example = || Example::new(line, list);
        let has_marks = |text: &str| b", =".iter().any(|mark| find(text, 0, *mark).is_some());
        self.contradicts_shell |= lacks_header || list.is_empty() || row.table.has_apostrophes;
        self.contradicts_server |=
            pairs.iter().any(|(key, value)| value.is_empty() || has_marks(key) || has_marks(value));
        if pairs.windows(2).any(|pair| !is_before(pair[0].0, pair[1].0)) {
            self.unsorted.get_or_insert_with(example);
        }
        let has_escape = unescape_tag(list.as_bytes()).len() < list.len();
        if has_escape {
            self.escaped.get_or_insert_with(example);
        }
        if has_escape || list.matches('=').count() > 1 {
            self.ambiguous.get_or_insert_with(example);
        }
        let keys = pairs.iter().fold(0, |hash, (key, _)| hash ^ xxh3_64(key.as_bytes()));
        let (first_keys, first) = self.keys.entry(target).or_insert_with(|| (keys, example()));
        if *first_keys != keys {
            self.differing.get_or_insert_with(|| (first.clone(), example()));
        }
    }

    fn may_be_unescaped(&self) -> bool {
        self.contradicts_server || !self.contradicts_shell
    }

    /// Returns the cause of a refusal if there is evidence that some cell would be misread.
    pub(crate) fn need(&self) -> Option<String> {
        let cause = match (&self.unsorted, &self.differing, &self.escaped) {
            (Some(cell), ..) => format!("{cell} have unsorted or repeated keys, so a value may have a comma"),
            (_, Some((one, other)), _) if self.may_be_unescaped() => {
                format!("{one} and {other} have different keys, so a value may have a comma")
            }
            (.., Some(cell)) if self.contradicts_server => {
                format!("{cell} have a backslash that may be an escape or part of a value")
            }
            _ => return None,
        };
        Some(format!("the tags {cause}: {FLATCSV}"))
    }

    pub(crate) fn warning(&self) -> Option<String> {
        let cell = self.ambiguous.as_ref().filter(|_| self.may_be_unescaped())?;
        Some(format!(
            "the tags {cell} are read as in line protocol, but -format csv does not escape them: if a tag \
             has a comma, = or backslash, {FLATCSV}"
        ))
    }
}

/// Returns the position of the next `mark` that is not escaped.
fn find(list: &str, from: usize, mark: u8) -> Option<usize> {
    let bytes = list.as_bytes();
    (from..bytes.len()).find(|at| bytes[*at] == mark && bytes[..*at].last() != Some(&b'\\'))
}

/// Visits the pairs of `a=1,b=2`, without unescaping them. A piece without `=` continues the previous value.
pub(crate) fn split<'a>(
    list: &'a str,
    mut visit: impl FnMut(&'a str, &'a str) -> Result<(), Mismatch>,
) -> Result<(), Mismatch> {
    let mut start = 0;
    while start < list.len() {
        let equals = find(list, start, b'=').ok_or(Mismatch("is not a list of tags"))?;
        // The value ends at the last comma before the next key.
        let mut end = find(list, equals, b',').unwrap_or(list.len());
        match find(list, end, b'=') {
            None => end = list.len(),
            Some(next) => {
                while let Some(comma) = find(&list[..next], end + 1, b',') {
                    end = comma;
                }
            }
        }
        visit(&list[start..equals], &list[equals + 1..end])?;
        start = end + 1;
    }
    Ok(())
}

/// Returns whether two keys are in the shell's order, which includes the `=`, or in the server's.
fn is_before(first: &str, second: &str) -> bool {
    first.bytes().chain(*b"=").lt(second.bytes().chain(*b"="))
        || unescape_tag(first.as_bytes()) < unescape_tag(second.as_bytes())
}
