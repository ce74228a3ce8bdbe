//! Compares lists with the `regex` crate, and checks the size of the patterns that dashboards send.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use crate::split::Split;
use crate::{Limits, Pattern};

#[test]
fn list_of_5000_hosts_takes_little_more_than_its_text() {
    let host = |at| format!("ip-10-{at}.eu-west-1.compute.internal");
    let unescaped = Vec::from_iter((0..5_000).map(host)).join("|");
    let list = unescaped.replace('.', r"\.");
    let check = |pattern: String, matching: &str, other: &str| {
        let compiled = Pattern::new(&pattern, Limits { memory_bytes: 1 << 20, ..Limits::MAX }).unwrap();
        assert!(compiled.memory_bytes() < 2 * pattern.len(), "{pattern:.20}");
        let is_match = |text: &str, at| compiled.is_match(text.replace('%', &host(at)).as_bytes());
        assert!((0..5_000).step_by(49).all(|at| is_match(matching, at)), "{pattern:.20}");
        assert!(!is_match(matching, 5_000) && !is_match(other, 7), "{pattern:.20}");
    };
    check(format!("({list})"), "a%b", "");
    check(format!("({list})$"), "a%", "%b");
    check(format!("^({list})"), "%b", "a%");
    check(format!("^(({list}))$"), "%", "%b");
    check(format!("^.*@(?:{list}):[0-9]+$"), "a@%:80", "a@%:");
    check(format!("(?i)^a({})", list.to_uppercase()), "A%", "%");
    check(format!("^{}$", list.replace('|', "$|^")), "%", "a%");
    check(format!("(?s)^(?:{unescaped})$"), "%", "%\n");
    check(unescaped, "a%b", "");
}

/// A search from each item would take many minutes.
#[test]
fn text_with_many_items_is_read_once() {
    let list = Vec::from_iter((0..400).map(|item| item.to_string())).join("|");
    let text = "17 ".repeat(200_000);
    for pattern in [format!("({list}).*error"), format!("error.*({list})")] {
        let pattern = Pattern::new(&pattern, Limits::MAX).unwrap();
        assert!(!pattern.is_match(text.as_bytes()));
        assert!(pattern.is_match(format!("error {text} error").as_bytes()));
    }
}

/// Joins up to `count_max` of the words.
fn words(words: &'static str, count_max: usize) -> impl Strategy<Value = String> {
    vec(select(Vec::from_iter(words.split(' '))), 0..=count_max).prop_map(|words| words.concat())
}

fn pattern() -> impl Strategy<Value = String> {
    let side = || {
        prop_oneof![
            words("^ $", 1),
            words(r"^ $ a b+ .* [ab] (a|k) (a*|b)+? [^a]{2} (?-u:\b) (?-u:\B) \b (?m:$) é", 2),
            words(r"^ $ a ( ) (?: [ ] \ | * ? {2} (?i) (?s) (?x) # \x", 2),
        ]
    };
    let items = vec(words(r"a a a b b K s é . \. \| \\ \$ \< ] } ^ $", 3), 1..6);
    let group = select(vec![("(", ")"), ("(?:", ")"), ("((", "))"), ("", "")]);
    (words("(?i) (?s)", 2), side(), group, items, side()).prop_map(
        |(flags, before, (open, close), items, after)| {
            format!("{flags}{before}{open}{}{close}{after}", items.join("|"))
        },
    )
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    let valid = words("a a a a b b b A k K \u{212a} ſ é . | \\ $ ] \n", 3).prop_map(String::into_bytes);
    let invalid = select(vec![0xc3, 0xfd, 0xfe, 0xff]).prop_map(|byte| vec![byte]);
    vec(prop_oneof![8 => valid, 1 => invalid], 1..3).prop_map(|parts| parts.concat())
}

proptest! {
    #[test]
    fn list_matches_like_an_automaton(patterns in vec(pattern(), 8), texts in vec(text(), 50)) {
        for pattern in patterns {
            let Some(split) = Split::new(&pattern, 0, Limits::MAX) else { continue };
            let regex = regex::bytes::Regex::new(&pattern).expect("an invalid pattern was split");
            for text in &texts {
                prop_assert_eq!(split.is_match(text), regex.is_match(text), "{} on {:?}", pattern, text);
            }
        }
    }
}

proptest! {
    #[test]
    fn wildcards_at_the_ends_change_no_result(
        pattern in words(r".* .* .* . * a b ^ $ \ | ? + {2} ( ) [ ] (?x) (?s) # \b", 5),
        text in words("a b . * # \n", 4),
    ) {
        let expected = regex::bytes::Regex::new(&pattern).ok().map(|it| it.is_match(text.as_bytes()));
        let actual = Pattern::new(&pattern, Limits::MAX).ok().map(|it| it.is_match(text.as_bytes()));
        prop_assert_eq!(actual, expected);
    }
}
