//! A recursive descent parser for InfluxQL.
//!
//! The grammar, error messages and error positions match InfluxDB 1.8. Some rules deliberately do not skip
//! whitespace, or peek at raw characters beyond an unread token, because that determines the position in an
//! error.
//!
//! Nesting is limited to [`DEPTH_MAX`] and expressions to [`NODES_MAX`]. All recursion goes through
//! [`Parser::descend`], so no input can exhaust the stack.

mod change;
mod conditional;
mod expression;
mod select;
mod show;

use std::collections::VecDeque;

use super::ast::*;
use super::budget::MemoryBudget;
use super::duration::{parse_duration, parse_months};
use super::error::ParseError;
use super::parameter::Parameters;
use super::resolve::NAME_BYTES_MAX;
use super::scanner::{Scanner, is_space};
use super::token::{Lexeme, Position, Token};

type Result<T> = std::result::Result<T, ParseError>;

/// Parses statements separated by semicolons. `parameters` are the values of `$name`.
pub fn parse_query(text: &str, parameters: &Parameters) -> Result<Query> {
    parse_query_within(text, parameters, &mut { MemoryBudget::UNLIMITED })
}

/// Like [`parse_query`], but charges `budget`, and fails as soon as it is exceeded.
pub fn parse_query_within(text: &str, parameters: &Parameters, budget: &mut MemoryBudget) -> Result<Query> {
    let mut parser = Parser::new(text, parameters);
    parser.budget = *budget;
    let parsed = parser.parse_query();
    *budget = parser.budget;
    if budget.is_exceeded() {
        return Err(budget.exceed());
    }
    parsed.map_err(|mut error| {
        error.valid_bytes = parser.offset_of(&error);
        error.without_secrets(|position| parser.is_after_user_name || parser.secrets.contains(&position))
    })
}

/// Parses exactly one statement.
pub fn parse_statement(text: &str) -> Result<Statement> {
    let mut query = parse_query(text, &Parameters::new())?;
    match query.statements.len() {
        1 => Ok(query.statements.remove(0)),
        count => Err(ParseError::new(format!("expected one statement, found {count}"))),
    }
}

/// Parses an expression at the beginning of `text`.
pub fn parse_expr(text: &str) -> Result<Expr> {
    Parser::new(text, &Parameters::new()).parse_expr()
}

/// Fails if a query with this many operands and regular expressions exceeds the parser's size limit.
pub fn check_size(operands: usize, regexes: usize) -> Result<()> {
    if operands + regexes * REGEX_NODES > NODES_MAX {
        return Err(ParseError::new(format!(
            "query is too large: it may have {NODES_MAX} expressions at most"
        )));
    }
    Ok(())
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    parameters: &'a Parameters,
    /// The last tokens with their byte offsets, newest last.
    recent: VecDeque<(Lexeme<'a>, usize)>,
    /// Number of tokens in `recent` that have been unread.
    unread_count: usize,
    /// The current nesting depth, limited to `DEPTH_MAX`.
    depth: usize,
    /// The number of syntax nodes in the query so far, limited to `NODES_MAX`.
    nodes: usize,
    /// Once this is exceeded, the input appears to end, and the result is discarded.
    budget: MemoryBudget,
    /// Whether the statement so far contains `SET`, `PASSWORD` or `DESTINATIONS`.
    is_in_secret_clause: bool,
    /// Positions of the tokens that an error must not quote.
    secrets: Vec<Position>,
    /// True from the user name of CREATE USER or SET PASSWORD to the first keyword of the next statement.
    /// Any word or value there may be a password, so an error quotes none. A semicolon does not end this
    /// state, because it may be part of a badly quoted password.
    is_after_user_name: bool,
}

/// The maximum number of tokens that any rule unreads.
const RECENT_MAX: usize = 4;

/// The number of nodes that one regex counts as toward `NODES_MAX`. Compiling a regex can take milliseconds,
/// so a query is limited to a few hundred.
const REGEX_NODES: usize = 200;

/// The most memory that a token adds to the syntax tree and its resolved copy, besides its text.
const TOKEN_BYTES: usize = 160;

impl<'a> Parser<'a> {
    fn new(text: &'a str, parameters: &'a Parameters) -> Self {
        let scanner = Scanner::new(text);
        Self {
            scanner,
            parameters,
            recent: VecDeque::with_capacity(RECENT_MAX),
            unread_count: 0,
            depth: 0,
            nodes: 0,
            budget: MemoryBudget::UNLIMITED,
            is_in_secret_clause: false,
            secrets: Vec::new(),
            is_after_user_name: false,
        }
    }

    // ------------------------------------------------------------------------------------------------ tokens

    /// Returns the next token, including whitespace and comments.
    fn next_raw(&mut self) -> &Lexeme<'a> {
        self.next_with(Scanner::scan)
    }

    #[inline]
    fn next_with(&mut self, scan: impl FnOnce(&mut Scanner<'a>) -> Lexeme<'a>) -> &Lexeme<'a> {
        match self.unread_count.checked_sub(1) {
            Some(count) => self.unread_count = count,
            None => self.scan_into_recent(scan),
        }
        &self.recent[self.recent.len() - 1 - self.unread_count].0
    }

    fn scan_into_recent(&mut self, scan: impl FnOnce(&mut Scanner<'a>) -> Lexeme<'a>) {
        let (first_char, offset) = (self.scanner.peek(), self.scanner.offset());
        let mut lexeme = scan(&mut self.scanner);
        let mut text_bytes = string_bytes(lexeme.text.len());
        if lexeme.token == Token::BoundParameter
            && let Some(parameter) = self.parameters.get(&lexeme.text[1..])
        {
            let (token, text) = parameter.token();
            // An invalid parameter is not substituted. The expression parser reports it.
            if token != Token::BoundParameter {
                text_bytes = text.capacity();
                (lexeme.token, lexeme.text) = (token, text.into());
            }
        }
        if !matches!(lexeme.token, Token::Space | Token::Comment) {
            self.budget.charge(TOKEN_BYTES + 2 * text_bytes);
            if self.budget.is_exceeded() {
                lexeme.token = Token::End;
            }
        }
        self.track_secrets(&lexeme, first_char);
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((lexeme, offset));
    }

    /// Returns the byte offset of the token that caused `error`, or of an earlier one.
    fn offset_of(&self, error: &ParseError) -> usize {
        let consumed = || self.recent.range(..self.recent.len().saturating_sub(self.unread_count));
        let quoted = consumed().find(|(lexeme, _)| error.quotes(lexeme.position));
        let last = consumed().rfind(|(lexeme, _)| !matches!(lexeme.token, Token::Space | Token::Comment));
        quoted.or(last).or(self.recent.front()).map_or(0, |(_, offset)| *offset)
    }

    /// Records the positions of quoted values and bound parameters in a clause that takes a secret, so that
    /// errors redact them. Bare words are redacted only after a user name; see `is_after_user_name`.
    fn track_secrets(&mut self, lexeme: &Lexeme, first_char: Option<char>) {
        match lexeme.token {
            Token::Set | Token::Password | Token::Destinations => self.is_in_secret_clause = true,
            Token::Semicolon => self.is_in_secret_clause = false,
            _ if self.is_in_secret_clause && matches!(first_char, Some('\'' | '"' | '$')) => {
                self.secrets.push(lexeme.position);
            }
            // The rest of a secret that contains an unescaped quote.
            Token::Ident | Token::Integer
                if self.secrets.last().is_some_and(|secret| {
                    self.recent.back().is_some_and(|(last, _)| last.position == *secret)
                }) =>
            {
                self.secrets.push(lexeme.position);
            }
            _ => {}
        }
    }

    /// Returns the next token, skipping whitespace and comments.
    fn next(&mut self) -> Lexeme<'a> {
        loop {
            let lexeme = self.next_raw();
            if !matches!(lexeme.token, Token::Space | Token::Comment) {
                return lexeme.clone();
            }
        }
    }

    /// Unreads the last token.
    fn unread(&mut self) {
        self.unread_count += 1;
        debug_assert!(self.unread_count <= self.recent.len(), "BUG: unread more tokens than are buffered");
    }

    /// Consumes the next token if it is `token`, and returns whether it was.
    fn consume_if(&mut self, token: Token) -> bool {
        let found = self.next().token == token;
        if !found {
            self.unread();
        }
        found
    }

    /// Consumes the next token if it is the identifier `word`, and returns whether it was.
    fn consume_word(&mut self, word: &str) -> bool {
        let found = self.next().is_word(word);
        if !found {
            self.unread();
        }
        found
    }

    /// Returns the next token. Unlike `next` and `unread`, this leaves the whitespace before it.
    fn peek_token(&self) -> Lexeme<'a> {
        self.lookahead()()
    }

    /// Returns a function that yields the following tokens without consuming them.
    fn lookahead(&self) -> impl FnMut() -> Lexeme<'a> {
        let mut unread =
            self.recent.range(self.recent.len() - self.unread_count..).map(|(lexeme, _)| lexeme.clone());
        let mut scanner = self.scanner.clone();
        move || loop {
            let lexeme = unread.next().unwrap_or_else(|| scanner.scan());
            if !matches!(lexeme.token, Token::Space | Token::Comment) {
                return lexeme;
            }
        }
    }

    fn expect(&mut self, token: Token) -> Result<()> {
        self.expect_all(&[token])
    }

    fn expect_all(&mut self, tokens: &[Token]) -> Result<()> {
        for &token in tokens {
            let lexeme = self.next();
            if lexeme.token != token {
                return Err(ParseError::expected(&lexeme, &[token.name()]));
            }
        }
        Ok(())
    }

    /// Returns the next token, which must be `token`. The error calls it `description`.
    fn next_of(&mut self, token: Token, description: &'static str) -> Result<Lexeme<'a>> {
        let lexeme = self.next();
        if lexeme.token == token { Ok(lexeme) } else { Err(ParseError::expected(&lexeme, &[description])) }
    }

    /// Parses one or more items, separated by commas.
    fn comma_separated<T>(&mut self, item: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.consume_if(Token::Comma) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Peeks at the next raw character, beyond any unread tokens. Peeking at EOF consumes it.
    fn peek_char(&mut self) -> Option<char> {
        let char = self.scanner.peek();
        if char.is_none() {
            self.scanner.read();
        }
        char
    }

    fn skip_space(&mut self) {
        if self.next_raw().token != Token::Space {
            self.unread();
        }
    }

    // ------------------------------------------------------------------------------------------------ bounds

    /// Runs a rule one level deeper.
    fn descend<T>(&mut self, rule: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.depth == DEPTH_MAX {
            return Err(too_deep());
        }
        self.depth += 1;
        let result = rule(self);
        self.depth -= 1;
        result
    }

    fn count_node(&mut self) -> Result<()> {
        self.count_nodes(1)
    }

    fn count_nodes(&mut self, count: usize) -> Result<()> {
        self.nodes += count;
        check_size(self.nodes, 0)
    }

    // ------------------------------------------------------------------------------------------- small rules

    fn parse_ident(&mut self) -> Result<String> {
        Ok(self.next_of(Token::Ident, "identifier")?.text.into_owned())
    }

    fn parse_string(&mut self) -> Result<String> {
        Ok(self.next_of(Token::String, "string")?.text.into_owned())
    }

    /// Parses a replication factor.
    fn parse_replication(&mut self) -> Result<u64> {
        const MAX: i64 = i32::MAX as i64;
        let lexeme = self.next_of(Token::Integer, "integer")?;
        let number: i64 = lexeme.text.parse().map_err(|_| out_of_range("Atoi", &lexeme))?;
        if !(1..=MAX).contains(&number) {
            let message = format!("invalid value {number}: must be 1 <= n <= {MAX}");
            return Err(ParseError::at(lexeme.position, &message));
        }
        Ok(number as u64)
    }

    fn parse_id(&mut self) -> Result<u64> {
        let lexeme = self.next_of(Token::Integer, "integer")?;
        lexeme.text.parse().map_err(|_| out_of_range("ParseUint", &lexeme))
    }

    /// Parses `token n`, or returns 0 if `token` is absent. Saturates at `i64::MAX`.
    fn parse_optional_count(&mut self, token: Token) -> Result<u64> {
        if !self.consume_if(token) {
            return Ok(0);
        }
        let lexeme = self.next_of(Token::Integer, "integer")?;
        if lexeme.text.starts_with('-') {
            return Err(ParseError::at(lexeme.position, &format!("{} must be >= 0", token.name())));
        }
        Ok(lexeme.text.parse::<i64>().unwrap_or(i64::MAX) as u64)
    }

    /// Parses a duration into nanoseconds. `INF` is 0.
    fn parse_duration(&mut self) -> Result<i64> {
        if self.consume_if(Token::Inf) { Ok(0) } else { self.parse_finite_duration() }
    }

    fn parse_finite_duration(&mut self) -> Result<i64> {
        let lexeme = self.next_of(Token::Duration, "duration")?;
        parse_duration(&lexeme.text).map_err(|error| ParseError::at(lexeme.position, error.message()))
    }

    /// Parses a regex if one comes next.
    fn parse_regex(&mut self) -> Result<Option<Regex>> {
        if self.peek_char().is_some_and(is_space) {
            self.skip_space();
        }
        match self.peek_char() {
            Some('$') => {
                let token = self.next_raw().token;
                self.unread();
                if token != Token::Regex {
                    return Ok(None);
                }
            }
            Some('/') if !self.scanner.starts_with("/*") => {}
            _ => return Ok(None),
        }
        let lexeme = self.next_with(Scanner::scan_regex).clone();
        match lexeme.token {
            Token::Regex => Ok(Some(self.compile_regex(lexeme.text.into_owned(), lexeme.position)?)),
            Token::BadRegex => Err(ParseError::at(lexeme.position, "bad regex: ")),
            _ => Err(ParseError::expected(&lexeme, &["regex"])),
        }
    }

    /// Validates a pattern, so that later stages can assume that it compiles.
    fn compile_regex(&mut self, pattern: String, position: Position) -> Result<Regex> {
        self.count_nodes(REGEX_NODES)?;
        super::regex::compile_within(&pattern, &mut self.budget)
            .map_err(|error| ParseError::at(position, error.message()))?;
        Ok(Regex { pattern })
    }

    /// Parses `a`, `a.b`, `a..b` or `a.b.c`. Stops before a regex or a colon.
    fn parse_segments(&mut self) -> Result<Vec<String>> {
        let mut segments = vec![self.parse_ident()?];
        loop {
            if self.next_raw().token != Token::Dot {
                self.unread();
                break;
            }
            match self.peek_char() {
                Some('/' | ':') => break,
                Some('.') => segments.push(String::new()),
                _ => segments.push(self.parse_ident()?),
            }
        }
        if segments.len() > 3 {
            let text = super::display::quote_segments(&segments);
            return Err(ParseError::at(Position::default(), &format!("too many segments in {text}")));
        }
        Ok(segments)
    }

    // ---------------------------------------------------------------------------------------------- dispatch

    fn parse_query(&mut self) -> Result<Query> {
        let mut query = Query::default();
        let mut separated = true;
        loop {
            let lexeme = self.next();
            match lexeme.token {
                Token::End => return Ok(query),
                Token::Semicolon => separated = true,
                _ if !separated => return Err(ParseError::expected(&lexeme, &[";"])),
                _ => {
                    self.unread();
                    query.statements.push(self.parse_statement()?);
                    separated = false;
                }
            }
        }
    }

    fn parse_statement(&mut self) -> Result<Statement> {
        self.count_node()?;
        self.budget.begin_statement();
        self.budget.charge(4 * size_of::<Statement>() + self.budget.name_bytes);
        let follows_password = std::mem::take(&mut self.is_after_user_name);
        let lexeme = self.next();
        if matches!(lexeme.token, Token::Show | Token::Create) {
            // The statement may name another default database.
            self.budget.name_bytes = self.budget.name_bytes.max(2 * NAME_BYTES_MAX);
        }
        match lexeme.token {
            Token::Select => Ok(Statement::Select(Box::new(self.parse_select(false)?))),
            Token::Delete => self.parse_delete(),
            Token::Show => self.parse_show(),
            Token::Create => self.parse_create(),
            Token::Drop => self.parse_drop(),
            Token::Explain => self.parse_explain(),
            Token::Grant => self.parse_grant(),
            Token::Revoke => self.parse_revoke(),
            Token::Alter if self.consume_if(Token::Database) => self.parse_alter_database(),
            Token::Alter if self.consume_if(Token::Subscription) => self.parse_alter_subscription(),
            Token::Alter => {
                self.expect_all(&[Token::Retention, Token::Policy])?;
                self.parse_alter_retention_policy()
            }
            Token::Set => {
                self.expect_all(&[Token::Password, Token::For])?;
                self.parse_set_password()
            }
            Token::Kill => {
                self.expect(Token::Query)?;
                let id = self.parse_id()?;
                let host = if self.consume_if(Token::On) { Some(self.parse_ident()?) } else { None };
                Ok(Statement::KillQuery { id, host })
            }
            _ => {
                self.is_after_user_name = follows_password;
                let keywords = [
                    "SELECT", "DELETE", "SHOW", "CREATE", "DROP", "EXPLAIN", "GRANT", "REVOKE", "ALTER",
                    "SET", "KILL",
                ];
                Err(ParseError::expected(&lexeme, &keywords))
            }
        }
    }
}

/// Returns the capacity of a string that has grown to `length` bytes by doubling.
fn string_bytes(length: usize) -> usize {
    if length == 0 { 0 } else { length.next_power_of_two().max(8) }
}

fn too_deep() -> ParseError {
    ParseError::new(format!("query is nested too deeply: {DEPTH_MAX} levels are allowed"))
}

/// Returns the range error of Go's `strconv` function with this name, as InfluxDB reports it.
fn out_of_range(function: &str, lexeme: &Lexeme) -> ParseError {
    let message = format!("strconv.{function}: parsing \"{}\": value out of range", lexeme.text);
    ParseError::at(lexeme.position, &message)
}

/// Maps an empty segment of a qualified name, which means the default, to `None`.
fn non_empty(name: String) -> Option<String> {
    if name.is_empty() { None } else { Some(name) }
}
