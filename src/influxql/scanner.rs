//! The InfluxQL lexer.
//!
//! Clients compare error messages, so positions match InfluxDB's exactly, including two quirks:
//!
//! - The reported position of EOF advances by one column after EOF is first read. Scanning an unquoted
//!   identifier or whitespace reads ahead, so an EOF after either is reported one column later.
//! - A string or regex has the position of the character before it.
//!
//! `\r` and `\r\n` count as `\n`.

use super::token::{Lexeme, Position, Token};

#[derive(Clone)]
pub(crate) struct Scanner<'a> {
    text: &'a str,
    at: usize,
    /// Position of the next character.
    position: Position,
    /// Position of the last character read.
    last_position: Position,
    end_was_read: bool,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        Self {
            text,
            at: 0,
            position: Position::default(),
            last_position: Position::default(),
            end_was_read: false,
        }
    }

    /// Returns the number of bytes consumed.
    pub(crate) fn offset(&self) -> usize {
        self.at
    }

    pub(crate) fn peek(&self) -> Option<char> {
        let char = self.text[self.at..].chars().next()?;
        Some(if char == '\r' { '\n' } else { char })
    }

    /// Returns whether the remaining input starts with `text`.
    pub(crate) fn starts_with(&self, text: &str) -> bool {
        self.text[self.at..].starts_with(text)
    }

    /// Consumes a character. Returns `None` at EOF, and advances the position the first time it does.
    pub(crate) fn read(&mut self) -> Option<char> {
        self.last_position = self.position;
        let Some(char) = self.peek() else {
            if !self.end_was_read {
                self.end_was_read = true;
                self.position.char += 1;
            }
            return None;
        };
        self.at += if self.starts_with("\r\n") {
            2
        } else {
            self.text[self.at..].chars().next().map_or(0, char::len_utf8)
        };
        if char == '\n' {
            self.position = Position { line: self.position.line + 1, char: 0 };
        } else {
            self.position.char += 1;
        }
        Some(char)
    }

    fn read_if(&mut self, expected: char) -> bool {
        let found = self.peek() == Some(expected);
        if found {
            self.read();
        }
        found
    }

    pub(crate) fn scan(&mut self) -> Lexeme {
        let position = self.position;
        let token = match self.peek() {
            None => {
                self.read();
                Token::End
            }
            Some(char) if is_space(char) => return self.scan_space(),
            Some(char) if is_name_start(char) || char == '"' => return self.scan_name(true),
            Some(char) if char.is_ascii_digit() => return self.scan_number(),
            Some('\'') => return self.scan_string(),
            Some('.') if self.text[self.at + 1..].starts_with(|next: char| next.is_ascii_digit()) => {
                return self.scan_number();
            }
            Some('$') => {
                self.read();
                let name = self.scan_name(false);
                if name.token != Token::Ident {
                    return name;
                }
                return Lexeme { token: Token::BoundParameter, position, text: format!("${}", name.text) };
            }
            Some(char) => {
                self.read();
                match self.scan_operator(char) {
                    Some(token) => token,
                    None => return Lexeme { token: Token::Illegal, position, text: char.to_string() },
                }
            }
        };
        Lexeme { token, position, text: String::new() }
    }

    /// Scans the operator that starts with the consumed `char`. Returns `None` if there is none.
    fn scan_operator(&mut self, char: char) -> Option<Token> {
        Some(match char {
            '+' => Token::Add,
            '-' if self.read_if('-') => self.skip_line_comment(),
            '-' => Token::Subtract,
            '*' => Token::Multiply,
            '/' if self.read_if('*') => self.skip_block_comment(),
            '/' => Token::Divide,
            '%' => Token::Modulo,
            '&' => Token::BitAnd,
            '|' => Token::BitOr,
            '^' => Token::BitXor,
            '=' if self.read_if('~') => Token::Matches,
            '=' => Token::Equal,
            '!' if self.read_if('=') => Token::NotEqual,
            '!' if self.read_if('~') => Token::NotMatches,
            '>' if self.read_if('=') => Token::GreaterEqual,
            '>' => Token::Greater,
            '<' if self.read_if('=') => Token::LessEqual,
            '<' if self.read_if('>') => Token::NotEqual,
            '<' => Token::Less,
            '(' => Token::OpenParen,
            ')' => Token::CloseParen,
            ',' => Token::Comma,
            ';' => Token::Semicolon,
            '.' => Token::Dot,
            ':' if self.read_if(':') => Token::DoubleColon,
            ':' => Token::Colon,
            _ => return None,
        })
    }

    fn skip_line_comment(&mut self) -> Token {
        while !matches!(self.read(), None | Some('\n')) {}
        Token::Comment
    }

    fn skip_block_comment(&mut self) -> Token {
        loop {
            match self.read() {
                None => return Token::Illegal,
                Some('*') if self.read_if('/') => return Token::Comment,
                Some(_) => {}
            }
        }
    }

    fn scan_space(&mut self) -> Lexeme {
        let position = self.position;
        let mut text = String::new();
        loop {
            match self.peek() {
                None => {
                    self.read();
                    break;
                }
                Some(char) if is_space(char) => {
                    self.read();
                    text.push(char);
                }
                Some(_) => break,
            }
        }
        Lexeme { token: Token::Space, position, text }
    }

    /// Scans an identifier, or a keyword if `match_keywords` is set. A double-quoted string ends the
    /// identifier and replaces any text before it: `ab"cd"` scans as `cd`.
    fn scan_name(&mut self, match_keywords: bool) -> Lexeme {
        let position = self.position;
        let mut text = String::new();
        loop {
            match self.peek() {
                None => {
                    self.read();
                    break;
                }
                Some('"') => {
                    let quoted = self.scan_string();
                    if quoted.token != Token::String {
                        return quoted;
                    }
                    return Lexeme { token: Token::Ident, position, text: quoted.text };
                }
                Some(char) if is_name_char(char) => {
                    self.read();
                    text.push(char);
                }
                Some(_) => break,
            }
        }
        if match_keywords && let Some(token) = Token::keyword(&text) {
            return Lexeme { token, position, text: String::new() };
        }
        Lexeme { token: Token::Ident, position, text }
    }

    /// Scans a string delimited by the next character.
    fn scan_string(&mut self) -> Lexeme {
        let position = self.last_position;
        let quote = self.read();
        let mut text = String::new();
        loop {
            let char = self.read();
            if char == quote {
                return Lexeme { token: Token::String, position, text };
            }
            match char {
                None | Some('\n') => return Lexeme { token: Token::BadString, position, text },
                Some('\\') => match self.read() {
                    Some('n') => text.push('\n'),
                    Some(escaped @ ('\\' | '"' | '\'')) => text.push(escaped),
                    other => {
                        let text = format!("\\{}", other.map(String::from).unwrap_or_default());
                        return Lexeme { token: Token::BadEscape, position: self.last_position, text };
                    }
                },
                Some(char) => text.push(char),
            }
        }
    }

    /// Scans an integer, a decimal number or a duration (digits followed by letters).
    fn scan_number(&mut self) -> Lexeme {
        let position = self.position;
        let mut text = String::new();
        self.take_while(&mut text, |char| char.is_ascii_digit());
        if self.read_if('.') {
            text.push('.');
            self.take_while(&mut text, |char| char.is_ascii_digit());
            return Lexeme { token: Token::Number, position, text };
        }
        let digits = text.len();
        self.take_while(&mut text, is_duration_letter);
        if text.len() == digits {
            return Lexeme { token: Token::Integer, position, text };
        }
        self.take_while(&mut text, |char| is_duration_letter(char) || char.is_ascii_digit());
        Lexeme { token: Token::Duration, position, text }
    }

    fn take_while(&mut self, text: &mut String, predicate: impl Fn(char) -> bool) {
        while let Some(char) = self.peek().filter(|&char| predicate(char)) {
            self.read();
            text.push(char);
        }
    }

    /// Scans a regex, starting at its opening slash. Unescapes `\/` and leaves other escapes unchanged.
    pub(crate) fn scan_regex(&mut self) -> Lexeme {
        let position = self.last_position;
        let bad = Lexeme { token: Token::BadRegex, position, text: String::new() };
        if self.read() != Some('/') {
            return bad;
        }
        let mut text = String::new();
        loop {
            match self.read() {
                Some('/') => return Lexeme { token: Token::Regex, position, text },
                None | Some('\n') => return bad,
                Some('\\') if self.read_if('/') => text.push('/'),
                Some(char) => text.push(char),
            }
        }
    }
}

pub(crate) fn is_space(char: char) -> bool {
    matches!(char, ' ' | '\t' | '\n')
}

pub(crate) fn is_name_start(char: char) -> bool {
    char.is_ascii_alphabetic() || char == '_'
}

pub(crate) fn is_name_char(char: char) -> bool {
    char.is_ascii_alphanumeric() || char == '_'
}

fn is_duration_letter(char: char) -> bool {
    char.is_ascii_alphabetic() || char == 'µ'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens(text: &str) -> Vec<(Token, String, u32)> {
        let mut scanner = Scanner::new(text);
        let mut tokens = Vec::new();
        loop {
            let lexeme = scanner.scan();
            let end = lexeme.token == Token::End;
            if lexeme.token != Token::Space {
                tokens.push((lexeme.token, lexeme.text, lexeme.position.char));
            }
            if end {
                return tokens;
            }
        }
    }

    #[test]
    fn scans_identifiers_keywords_and_numbers() {
        let expected = [
            (Token::Select, "", 0),
            (Token::Ident, "a b", 7),
            (Token::Integer, "10", 13),
            (Token::Number, ".5", 16),
            (Token::Duration, "1h30m", 19),
            (Token::Duration, "4µ", 25),
            (Token::BoundParameter, "$x", 28),
            (Token::End, "", 31),
        ];
        let actual = tokens("select \"a b\" 10 .5 1h30m 4µ $x");
        assert_eq!(actual, expected.map(|(token, text, char)| (token, text.to_string(), char)));
    }

    #[test]
    fn scans_comments_and_operators() {
        let kinds: Vec<Token> =
            tokens("a<>b -- x\n/* **/ =~ !~ :: ! /*").into_iter().map(|token| token.0).collect();
        use Token::*;
        assert_eq!(
            kinds,
            [
                Ident,
                NotEqual,
                Ident,
                Comment,
                Comment,
                Matches,
                NotMatches,
                DoubleColon,
                Illegal,
                Illegal,
                End
            ]
        );
    }

    #[test]
    fn regex_unescapes_only_slashes() {
        let lexeme = Scanner::new(r"/a\/b\.\\c/").scan_regex();
        assert_eq!((lexeme.token, lexeme.text.as_str()), (Token::Regex, r"a/b\.\\c"));
        assert_eq!(Scanner::new("/abc").scan_regex().token, Token::BadRegex);
    }
}
