//! Finds the prefixes with which matching values must start, so that a sorted list need not be read in full.

/// The prefixes that select all values.
pub(crate) const ANY_PREFIX: &[Vec<u8>] = &[Vec::new()];

/// Returns a text with which every string starts that a valid pattern matches. In doubt, it is empty.
pub(super) fn literal_prefix(pattern: &str) -> Vec<u8> {
    let mut prefix = Vec::new();
    let Some(mut rest) = pattern.as_bytes().strip_prefix(b"^") else { return prefix };
    loop {
        let (byte, tail) = match rest {
            [b'\\', byte, tail @ ..] if b".-/+*?()[]{}|^$\\".contains(byte) => (byte, tail),
            [byte, tail @ ..] if byte.is_ascii_alphanumeric() || b"_-/:,=@ ".contains(byte) => (byte, tail),
            _ => break,
        };
        if matches!(tail, [b'?' | b'*' | b'+' | b'{', ..]) {
            break;
        }
        prefix.push(*byte);
        rest = tail;
    }
    if has_only_nested_alternatives(rest) { prefix } else { Vec::new() }
}

/// Returns true only if every `|` is inside a group.
fn has_only_nested_alternatives(pattern: &[u8]) -> bool {
    let Some(last) = pattern.iter().rposition(|byte| *byte == b'|') else { return true };
    let (mut rest, mut depth) = (&pattern[..=last], 0);
    loop {
        (rest, depth) = match rest {
            [] => return true,
            [b'(', b'?', b':', tail @ ..] => (tail, depth + 1),
            // In a class, or in a comment that a flag allows, parentheses are literals.
            [b'[', ..] | [b'(', b'?', ..] => return false,
            [b'|', ..] if depth == 0 => return false,
            [b'(', tail @ ..] => (tail, depth + 1),
            [b')', tail @ ..] => (tail, depth - 1),
            [b'\\', _, tail @ ..] | [_, tail @ ..] => (tail, depth),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::SharedPattern;

    proptest::proptest! {
        #[test]
        fn every_match_starts_with_the_prefix(
            pattern in r"\^[ab]{1,2}([ab?*+|^]|\{0,2\}|\(a\|b\)|\(\?[im]\)|\\[b(|]|\[\(\]){0,4}",
            texts in proptest::collection::vec("[abA(|\n]{0,4}", 30),
        ) {
            let Ok(compiled) = SharedPattern::from(&pattern).compiled() else { return Ok(()) };
            for text in texts.iter().map(String::as_bytes).filter(|text| compiled.is_match(text)) {
                proptest::prop_assert!(text.starts_with(&literal_prefix(&pattern)));
            }
        }
    }

    #[test]
    fn prefix_ends_before_anything_optional() {
        let check =
            |pattern, expected: &str| assert_eq!(literal_prefix(pattern), expected.as_bytes(), "{pattern}");
        check("^api-svc04-.*", "api-svc04-");
        check(r"^servers\.web00[12]\.", "servers.web00");
        check(r"^a\.(b|(?:c|d))\.[^.]+", "a.");
        for pattern in ["^ab?", "^ab*", "^ab{0}", "^ab+*", r"^a\.?", r"^a\b", r"^a\>", "^aé?", "^a(?i)b"] {
            check(pattern, "a");
        }
        for pattern in
            ["ab", "^*a", "(?i)^a", "^a|b", "^a(b)|c", r"^a\(|c", "^a[(]|c", "^a(?x)#(\n|c", r"^a\\|b"]
        {
            check(pattern, "");
        }
    }
}
