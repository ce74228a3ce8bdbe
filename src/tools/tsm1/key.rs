//! TSM keys: `measurement,tag=value#!~#field`. The series key retains the client's escaping, with sorted
//! tags. The field name is not escaped.

use memchr::memchr_iter;

const SEPARATOR: &[u8] = b"#!~#";

/// Returns the offset of the first separator. Scans for `#`, which is rare elsewhere in a key.
fn separator(key: &[u8]) -> Option<usize> {
    memchr_iter(SEPARATOR[0], key).find(|at| key[*at..].starts_with(SEPARATOR))
}

/// Splits a key into series and field. Returns `None` if it has no separator.
pub(crate) fn split(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let at = separator(key)?;
    Some((&key[..at], &key[at + SEPARATOR.len()..]))
}

/// Builds a key in `out`, replacing its contents.
pub(crate) fn join_into(series: &[u8], field: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(series);
    out.extend_from_slice(SEPARATOR);
    out.extend_from_slice(field);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_split_at_its_first_separator() {
        let mut key = Vec::new();
        join_into(b"m,t=a#b", b"v#!~#w", &mut key);
        assert_eq!(split(&key), Some((&b"m,t=a#b"[..], &b"v#!~#w"[..])));
        assert_eq!(split(b"m,t=a v"), None);
    }
}
