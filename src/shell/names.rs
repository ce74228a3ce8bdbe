//! Parses the arguments of `use` and `insert into` the way `influx` does.

use super::error::Result;

/// Parses `db` or `db.rp`, where either name may be double-quoted. Returns `None` if there are more than two
/// parts.
pub(crate) fn parse_database_and_policy(text: &str) -> Option<(String, String)> {
    let (mut parts, mut is_quoted) = (vec![String::new()], false);
    for char in text.trim().chars() {
        match char {
            '"' => is_quoted = !is_quoted,
            '.' if !is_quoted => parts.push(String::new()),
            char => {
                if let Some(last) = parts.last_mut() {
                    last.push(char);
                }
            }
        }
    }
    let mut parts = parts.into_iter();
    let names = (parts.next()?, parts.next().unwrap_or_default());
    parts.next().is_none().then_some(names)
}

/// A parsed `insert` command: an optional destination and the line protocol to write.
#[derive(Debug, PartialEq)]
pub(crate) struct Insert<'a> {
    pub database: Option<String>,
    pub retention_policy: Option<String>,
    pub line: &'a str,
}

/// Parses `insert [into [db.]rp] line`. As in `influx`, the name after `into` is a retention policy only if a
/// space follows it.
pub(crate) fn insert(text: &str) -> Result<Insert<'_>> {
    let (word, rest) = split_identifier(text);
    if !word.eq_ignore_ascii_case("insert") {
        return Err(format!("found {word}, expected INSERT").into());
    }
    let (word, after) = split_identifier(rest);
    if !word.eq_ignore_ascii_case("into") {
        return Ok(Insert { database: None, retention_policy: None, line: rest });
    }
    let (mut name, mut rest) = split_identifier(after);
    let (mut database, mut retention_policy) = (None, None);
    if let Some(remainder) = rest.strip_prefix('.') {
        database = Some(name);
        (name, rest) = split_identifier(remainder);
    }
    if let Some(remainder) = rest.strip_prefix(' ') {
        retention_policy = Some(name);
        rest = remainder;
    }
    Ok(Insert { database, retention_policy, line: rest })
}

/// Splits a leading identifier, bare or double-quoted, from the rest of the text.
fn split_identifier(text: &str) -> (String, &str) {
    let start = text.trim_start_matches([' ', '\t', '\n']);
    if let Some(inner) = start.strip_prefix('"') {
        let mut is_escaped = false;
        for (at, char) in inner.char_indices() {
            match char {
                '\\' => is_escaped = true,
                '"' if !is_escaped => return (inner[..at].to_owned(), &inner[at + 1..]),
                '"' => is_escaped = false,
                _ => {}
            }
        }
        return (inner.to_owned(), "");
    }
    if !start.starts_with(|char: char| char.is_ascii_alphabetic() || char == '_') {
        return (String::new(), start);
    }
    let end = start.find(|char: char| !char.is_ascii_alphanumeric() && char != '_').unwrap_or(start.len());
    (start[..end].to_owned(), &start[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_and_policies_may_be_quoted() {
        let pair = |a: &str, b: &str| Some((a.to_owned(), b.to_owned()));
        assert_eq!(parse_database_and_policy("db"), pair("db", ""));
        assert_eq!(parse_database_and_policy(" \"a.b\".\"c d\" "), pair("a.b", "c d"));
        assert_eq!(parse_database_and_policy("a.b.c"), None);
    }

    #[test]
    fn insert_parses_database_and_policy() {
        let check = |text: &'static str, database: Option<&str>, policy: Option<&str>, line: &'static str| {
            let expected = Insert {
                database: database.map(str::to_owned),
                retention_policy: policy.map(str::to_owned),
                line,
            };
            assert_eq!(insert(text), Ok(expected), "{text}");
        };
        check("insert cpu,h=a v=1", None, None, " cpu,h=a v=1");
        check("INSERT INTO rp cpu v=1 5", None, Some("rp"), "cpu v=1 5");
        check("insert into db.rp cpu v=1", Some("db"), Some("rp"), "cpu v=1");
        check("insert into \"d b\".\"r.p\" cpu v=1", Some("d b"), Some("r.p"), "cpu v=1");
        check("insert into,h=a v=1", None, None, ",h=a v=1");
        assert_eq!(insert("x y").unwrap_err().message(), "found x, expected INSERT");
    }
}
