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
    /// The part of `text` that has not been consumed.
    rest: &'a str,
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
            rest: text,
            position: Position::default(),
            last_position: Position::default(),
            end_was_read: false,
        }
    }

    /// Returns the number of bytes consumed.
    pub(crate) fn offset(&self) -> usize {
        self.text.len() - self.rest.len()
    }

    /// Returns the text that has been consumed since the offset `start`.
    fn since(&self, start: usize) -> &'a str {
        &self.text[start..self.offset()]
    }

    pub(crate) fn peek(&self) -> Option<char> {
        let char = self.rest.chars().next()?;
        Some(if char == '\r' { '\n' } else { char })
    }

    /// Returns whether the remaining input starts with `text`.
    pub(crate) fn starts_with(&self, text: &str) -> bool {
        self.rest.starts_with(text)
    }

    /// Consumes a character. Returns `None` at EOF, and advances the position the first time it does.
    pub(crate) fn read(&mut self) -> Option<char> {
        self.last_position = self.position;
        let mut chars = self.rest.chars();
        let Some(char) = chars.next() else {
            if !self.end_was_read {
                self.end_was_read = true;
                self.position.char += 1;
            }
            return None;
        };
        self.rest = self.rest.strip_prefix("\r\n").unwrap_or(chars.as_str());
        if matches!(char, '\r' | '\n') {
            self.position = Position { line: self.position.line + 1, char: 0 };
            return Some('\n');
        }
        self.position.char += 1;
        Some(char)
    }

    /// Consumes and returns the characters that satisfy `predicate`, which must reject line breaks.
    fn read_while(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let (mut bytes, mut count) = (0, 0);
        for char in self.rest.chars().take_while(|&char| predicate(char)) {
            (bytes, count) = (bytes + char.len_utf8(), count + 1);
        }
        if count > 0 {
            self.position.char += count;
            self.last_position = Position { char: self.position.char - 1, ..self.position };
        }
        let text;
        (text, self.rest) = self.rest.split_at(bytes);
        text
    }

    fn read_if(&mut self, expected: char) -> bool {
        let found = self.peek() == Some(expected);
        if found {
            self.read();
        }
        found
    }

    pub(crate) fn scan(&mut self) -> Lexeme<'a> {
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
            Some('.') if self.rest[1..].starts_with(|next: char| next.is_ascii_digit()) => {
                return self.scan_number();
            }
            Some('$') => {
                self.read();
                let name = self.scan_name(false);
                if name.token != Token::Ident {
                    return name;
                }
                return Lexeme::new(Token::BoundParameter, position, format!("${}", name.text));
            }
            Some(char) => {
                self.read();
                match self.scan_operator(char) {
                    Some(token) => token,
                    None => return Lexeme::new(Token::Illegal, position, char.to_string()),
                }
            }
        };
        Lexeme::new(token, position, "")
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

    fn scan_space(&mut self) -> Lexeme<'a> {
        let (position, start) = (self.position, self.offset());
        // This also reads EOF.
        while self.peek().is_none_or(is_space) && self.read().is_some() {}
        let text = self.since(start);
        if text.bytes().any(|byte| byte == b'\r') {
            return Lexeme::new(Token::Space, position, text.replace("\r\n", "\n").replace('\r', "\n"));
        }
        Lexeme::new(Token::Space, position, text)
    }

    /// Scans an identifier, or a keyword if `match_keywords` is set. A double-quoted string ends the
    /// identifier and replaces any text before it: `ab"cd"` scans as `cd`.
    fn scan_name(&mut self, match_keywords: bool) -> Lexeme<'a> {
        let position = self.position;
        let text = self.read_while(is_name_char);
        match self.peek() {
            None => _ = self.read(),
            Some('"') => {
                let quoted = self.scan_string();
                if quoted.token != Token::String {
                    return quoted;
                }
                return Lexeme::new(Token::Ident, position, quoted.text);
            }
            Some(_) => {}
        }
        if match_keywords && let Some(token) = Token::keyword(text) {
            return Lexeme::new(token, position, "");
        }
        Lexeme::new(Token::Ident, position, text)
    }

    /// Scans a string delimited by the next character.
    fn scan_string(&mut self) -> Lexeme<'a> {
        let position = self.last_position;
        let quote = self.read();
        let is_plain = |char| Some(char) != quote && !matches!(char, '\\' | '\r' | '\n');
        let plain = self.read_while(is_plain);
        if self.peek() == quote {
            self.read();
            return Lexeme::new(Token::String, position, plain);
        }
        let mut text = String::with_capacity(plain.len().next_power_of_two());
        text.push_str(plain);
        loop {
            let char = self.read();
            if char == quote {
                return Lexeme::new(Token::String, position, text);
            }
            match char {
                None | Some('\n') => return Lexeme::new(Token::BadString, position, text),
                Some('\\') => match self.read() {
                    Some('n') => text.push('\n'),
                    Some(escaped @ ('\\' | '"' | '\'')) => text.push(escaped),
                    other => {
                        let text = format!("\\{}", other.map(String::from).unwrap_or_default());
                        return Lexeme::new(Token::BadEscape, self.last_position, text);
                    }
                },
                Some(char) => text.push(char),
            }
        }
    }

    /// Scans an integer, a decimal number or a duration (digits followed by letters).
    fn scan_number(&mut self) -> Lexeme<'a> {
        let (position, start) = (self.position, self.offset());
        self.read_while(|char| char.is_ascii_digit());
        let token = if self.read_if('.') {
            self.read_while(|char| char.is_ascii_digit());
            Token::Number
        } else if self.peek().is_some_and(is_duration_letter) {
            self.read_while(|char| is_duration_letter(char) || char.is_ascii_digit());
            Token::Duration
        } else {
            Token::Integer
        };
        Lexeme::new(token, position, self.since(start))
    }

    /// Scans a regex, starting at its opening slash. Unescapes `\/` and leaves other escapes unchanged.
    pub(crate) fn scan_regex(&mut self) -> Lexeme<'a> {
        let position = self.last_position;
        let bad = Lexeme::new(Token::BadRegex, position, "");
        if self.read() != Some('/') {
            return bad;
        }
        let mut text = String::new();
        loop {
            match self.read() {
                Some('/') => return Lexeme::new(Token::Regex, position, text),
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
                tokens.push((lexeme.token, lexeme.text.into_owned(), lexeme.position.char));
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
        assert_eq!((lexeme.token, &*lexeme.text), (Token::Regex, r"a/b\.\\c"));
        assert_eq!(Scanner::new("/abc").scan_regex().token, Token::BadRegex);
    }
}
