//! Encodes a list of strings as bytes that sort like the list.
//!
//! Each string but the last ends with `0 0`, and a zero within it becomes `0 1`. The last is stored as it is.

use std::borrow::Cow;

const END: [u8; 2] = [0, 0];

pub fn encode(leading: &[&[u8]], last: &[u8]) -> Vec<u8> {
    let leading_bytes: usize = leading.iter().map(|text| text.len() + END.len()).sum();
    let mut tuple = Vec::with_capacity(leading_bytes + last.len());
    leading.iter().for_each(|text| put(&mut tuple, text));
    tuple.extend_from_slice(last);
    tuple
}

/// Appends a string that is not the last.
pub fn put(tuple: &mut Vec<u8>, text: &[u8]) {
    for part in text.split_inclusive(|byte| *byte == 0) {
        tuple.extend_from_slice(part);
        if part.last() == Some(&0) {
            tuple.push(1);
        }
    }
    tuple.extend_from_slice(&END);
}

/// Removes and returns the first string. If it has no end marker, that is all of `tuple`.
pub fn take<'a>(tuple: &mut &'a [u8]) -> Cow<'a, [u8]> {
    let length = tuple.windows(END.len()).position(|pair| pair == END).unwrap_or(tuple.len());
    let text = &tuple[..length];
    *tuple = tuple.get(length + END.len()..).unwrap_or_default();
    if !text.contains(&0) {
        return Cow::Borrowed(text);
    }
    (0..length).filter(|&at| at == 0 || text[at - 1] != 0).map(|at| text[at]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tuples_keep_their_strings_and_order() {
        let texts: [&[u8]; 7] = [b"", b"\0", b"\0\0", b"\0\x01", b"a", b"a\0", b"a\x01"];
        let mut previous = Vec::new();
        for (first, last) in texts.into_iter().flat_map(|first| texts.map(|last| (first, last))) {
            let tuple = encode(&[first], last);
            let mut rest = tuple.as_slice();
            assert_eq!((&*take(&mut rest), rest), (first, last));
            assert!(previous < tuple);
            previous = tuple;
        }
    }
}
