//! Parses comma-separated lists of server addresses.

use super::connection::{Address, reject_embedded_password};
use super::error::Result;

/// Returns whether `text` has several addresses. A comma in a path is part of that path, unless a port or a
/// scheme follows it.
pub(crate) fn is_list(text: &str) -> bool {
    text.split_once(',').is_some_and(|(first, others)| {
        let first = first.split_once("://").map_or(first, |(_, rest)| rest);
        !first.trim_end_matches('/').contains('/') || others.contains(':')
    })
}

/// Parses one or more addresses. `ssl` and `port` apply to those without a scheme or a port.
pub fn parse(text: &str, ssl: bool, port: u32) -> Result<Vec<Address>> {
    if !is_list(text) {
        return Ok(vec![Address::parse_with_port(text, ssl, port)?]);
    }
    // A password can contain commas, so check from the start of each entry to the end of the list.
    reject_embedded_password(text)?;
    text.match_indices(',').try_for_each(|(comma, _)| reject_embedded_password(&text[comma + 1..]))?;
    let entries = text.split(',').map(str::trim);
    entries.clone().try_for_each(reject_embedded_password)?;
    // `https://a,b` must not send the credentials to `b` unencrypted.
    let ssl = ssl || entries.clone().any(|entry| entry.starts_with("https://"));
    let parse_entry = |entry| match entry {
        "" => Err(format!("the address list {text:?} has an empty entry").into()),
        _ => Address::parse_with_port(entry, ssl, port),
    };
    entries.map(parse_entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_entries_get_defaults_or_an_error() {
        for (text, expected) in [
            ("a:1, b,[::1]:2", "http://a:1 http://b:9 http://[::1]:2"),
            ("https://a,b", "https://a:9 https://b:9"),
            ("a/x,y", "http://a:9/x,y"),
            ("a:1/x,b:1/x", "http://a:1/x http://b:1/x"),
            ("a,", "the address list \"a,\" has an empty entry"),
            ("a,b:x", "invalid port number \"x\" in \"b:x\""),
            ("a/,u:p,w@b", "an address cannot contain a password: use -username and -password"),
        ] {
            let urls =
                parse(text, false, 9).map(|list| Vec::from_iter(list.iter().map(Address::url)).join(" "));
            assert_eq!(urls.unwrap_or_else(|error| error.to_string()), expected);
        }
    }
}
