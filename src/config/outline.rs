//! Reads the order and the comments of `defaults.toml` and `ignored.toml`, which a TOML parser discards.
//!
//! A comment describes the section header or key on the next line. A comment that is followed by an empty
//! line is ignored.

/// The lines of a comment, without their `#`.
pub(crate) type Comment = Vec<&'static str>;

#[derive(Default)]
pub(crate) struct Section {
    /// The header with its brackets. It is empty for the keys above the first header.
    pub header: &'static str,
    pub comment: Comment,
    pub keys: Vec<(&'static str, Comment)>,
}

/// Returns the sections of a file in order.
pub(crate) fn parse(file: &'static str) -> Vec<Section> {
    let (mut sections, mut section, mut pending) = (Vec::new(), Section::default(), Comment::new());
    for line in file.lines() {
        if let Some(text) = line.strip_prefix('#') {
            pending.push(text.trim());
            continue;
        }
        let comment = std::mem::take(&mut pending);
        if line.starts_with('[') {
            let next = Section { header: line, comment, keys: Vec::new() };
            sections.push(std::mem::replace(&mut section, next));
        } else if let Some((key, _)) = line.split_once(" = ") {
            section.keys.push((key, comment));
        }
    }
    sections.push(section);
    sections
}
