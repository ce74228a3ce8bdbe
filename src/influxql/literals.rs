//! Strips literals from statements, so that statements that differ only in values, such as a host or a time,
//! can be grouped.

use super::scanner::Scanner;
use super::token::Token;

/// Replaces every string, number and duration with `?`. An unterminated string extends to the end of the
/// text.
pub fn without_literals(text: &str) -> String {
    let mut scanner = Scanner::new(text);
    let mut out = String::with_capacity(text.len());
    loop {
        let start = scanner.offset();
        let token = scanner.scan().token;
        match token {
            Token::End => return out,
            Token::Number | Token::Integer | Token::Duration | Token::String => out.push('?'),
            Token::BadString | Token::BadEscape => {
                out.push('?');
                return out;
            }
            _ => out.push_str(&text[start..scanner.offset()]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literals_are_replaced_but_names_and_regexes_remain() {
        for (text, expected) in [
            (
                "SELECT mean(v), percentile(v, 99) FROM \"1 m\"",
                "SELECT mean(v), percentile(v, ?) FROM \"1 m\"",
            ),
            ("SELECT v FROM m WHERE a = 'it\\'s' AND b =~ /^x/", "SELECT v FROM m WHERE a = ? AND b =~ /^x/"),
            (
                "SELECT v FROM m WHERE time > 5 GROUP BY time(1m)",
                "SELECT v FROM m WHERE time > ? GROUP BY time(?)",
            ),
            ("SELECT v FROM m WHERE a = 'cut of…", "SELECT v FROM m WHERE a = ?"),
        ] {
            assert_eq!(without_literals(text), expected);
        }
    }
}
