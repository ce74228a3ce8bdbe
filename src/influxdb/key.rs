//! Keys of values: `measurement,tag=value#!~#field`. The series stands there as it was sent, tags in order; the field is not
//! escaped.

use memchr::memchr_iter;

const SEPARATOR: &[u8] = b"#!~#";

/// Where the separator stands; the first character of it is rare elsewhere.
fn separator(key: &[u8]) -> Option<usize> {
    memchr_iter(SEPARATOR[0], key).find(|at| key[*at..].starts_with(SEPARATOR))
}

/// The series and the field. `None`: it is no key.
pub fn split(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let at = separator(key)?;
    Some((&key[..at], &key[at + SEPARATOR.len()..]))
}

/// Whether a tag or a field has the separator in it: nobody can say which.
pub fn is_ambiguous(key: &[u8]) -> bool {
    split(key).is_some_and(|(_, field)| separator(field).is_some())
}

/// Writes a key over `out`.
pub fn join_into(series: &[u8], field: &[u8], out: &mut Vec<u8>) {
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
        assert!(is_ambiguous(&key));
        assert_eq!(split(b"m,t=a v"), None);
    }
}
