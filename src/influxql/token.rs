//! InfluxQL tokens and their names in error messages.

use std::borrow::Cow;

use super::ast::BinaryOp;

/// A zero-based line and column. Error messages show them one-based.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Position {
    pub line: u32,
    pub char: u32,
}

/// A token with its position and text.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Lexeme<'a> {
    pub token: Token,
    pub position: Position,
    /// The unescaped content of names, strings, numbers, durations and regexes; empty for keywords and
    /// operators. It is borrowed from the query unless it differs from it.
    pub text: Cow<'a, str>,
}

impl<'a> Lexeme<'a> {
    pub(crate) fn new(token: Token, position: Position, text: impl Into<Cow<'a, str>>) -> Self {
        Self { token, position, text: text.into() }
    }

    /// Returns whether this is the identifier `word`, ignoring case. Such words are not reserved.
    pub(crate) fn is_word(&self, word: &str) -> bool {
        self.token == Token::Ident && self.text.eq_ignore_ascii_case(word)
    }

    /// Returns the X in the error `found X, expected Y`.
    pub(crate) fn display_text(&self) -> &str {
        if self.text.is_empty() { self.token.name() } else { &self.text }
    }
}

macro_rules! tokens {
    (
        special { $($special:ident $special_name:literal,)* }
        keywords { $($keyword:ident $keyword_name:literal,)* }
    ) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Token {
            $($special,)*
            $($keyword,)*
        }

        impl Token {
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$special => $special_name,)*
                    $(Self::$keyword => $keyword_name,)*
                }
            }

            /// Looks up a keyword, ignoring case.
            pub(crate) fn keyword(word: &str) -> Option<Self> {
                let packed = pack_upper_case(word)?;
                $(if packed == const { pack_upper_case($keyword_name).expect("keyword is too long") } {
                    return Some(Self::$keyword);
                })*
                None
            }
        }

        pub(super) const KEYWORDS: &[(&str, Token)] = &[$(($keyword_name, Token::$keyword),)*];
    };
}

tokens! {
    special {
        Illegal "ILLEGAL",
        End "EOF",
        Space "WS",
        Comment "COMMENT",
        Ident "IDENT",
        BoundParameter "BOUNDPARAM",
        Number "NUMBER",
        Integer "INTEGER",
        Duration "DURATIONVAL",
        String "STRING",
        BadString "BADSTRING",
        BadEscape "BADESCAPE",
        Regex "REGEX",
        BadRegex "BADREGEX",
        Add "+",
        Subtract "-",
        Multiply "*",
        Divide "/",
        Modulo "%",
        BitAnd "&",
        BitOr "|",
        BitXor "^",
        Equal "=",
        NotEqual "!=",
        Matches "=~",
        NotMatches "!~",
        Less "<",
        LessEqual "<=",
        Greater ">",
        GreaterEqual ">=",
        OpenParen "(",
        CloseParen ")",
        Comma ",",
        Colon ":",
        DoubleColon "::",
        Semicolon ";",
        Dot ".",
    }
    keywords {
        And "AND",
        Or "OR",
        True "TRUE",
        False "FALSE",
        All "ALL",
        Alter "ALTER",
        Analyze "ANALYZE",
        Any "ANY",
        As "AS",
        Asc "ASC",
        Begin "BEGIN",
        By "BY",
        Cardinality "CARDINALITY",
        Create "CREATE",
        Continuous "CONTINUOUS",
        Database "DATABASE",
        Databases "DATABASES",
        Default "DEFAULT",
        Delete "DELETE",
        Desc "DESC",
        Destinations "DESTINATIONS",
        Diagnostics "DIAGNOSTICS",
        Distinct "DISTINCT",
        Drop "DROP",
        DurationKeyword "DURATION",
        EndKeyword "END",
        Every "EVERY",
        Exact "EXACT",
        Explain "EXPLAIN",
        Field "FIELD",
        For "FOR",
        From "FROM",
        Grant "GRANT",
        Grants "GRANTS",
        Group "GROUP",
        Groups "GROUPS",
        In "IN",
        Inf "INF",
        Insert "INSERT",
        Into "INTO",
        Key "KEY",
        Keys "KEYS",
        Kill "KILL",
        Limit "LIMIT",
        Measurement "MEASUREMENT",
        Measurements "MEASUREMENTS",
        Name "NAME",
        Offset "OFFSET",
        On "ON",
        Order "ORDER",
        Password "PASSWORD",
        Policy "POLICY",
        Policies "POLICIES",
        Privileges "PRIVILEGES",
        Queries "QUERIES",
        Query "QUERY",
        Read "READ",
        Replication "REPLICATION",
        Resample "RESAMPLE",
        Retention "RETENTION",
        Revoke "REVOKE",
        Select "SELECT",
        Series "SERIES",
        Set "SET",
        Shard "SHARD",
        Shards "SHARDS",
        Show "SHOW",
        Slimit "SLIMIT",
        Soffset "SOFFSET",
        Stats "STATS",
        Subscription "SUBSCRIPTION",
        Subscriptions "SUBSCRIPTIONS",
        Tag "TAG",
        To "TO",
        User "USER",
        Users "USERS",
        Values "VALUES",
        Where "WHERE",
        With "WITH",
        Write "WRITE",
    }
}

/// Returns a distinct integer for each word, ignoring case, or `None` if the word is too long. Comparisons
/// with such constants compile to a binary search.
const fn pack_upper_case(word: &str) -> Option<u128> {
    if word.len() >= size_of::<u128>() {
        return None;
    }
    let (mut packed, mut rest) = (1, word.as_bytes());
    while let [first, others @ ..] = rest {
        (packed, rest) = (packed << 8 | first.to_ascii_uppercase() as u128, others);
    }
    Some(packed)
}

impl Token {
    pub(crate) fn operator(self) -> Option<BinaryOp> {
        Some(match self {
            Self::Or => BinaryOp::Or,
            Self::And => BinaryOp::And,
            Self::Equal => BinaryOp::Equal,
            Self::NotEqual => BinaryOp::NotEqual,
            Self::Matches => BinaryOp::Matches,
            Self::NotMatches => BinaryOp::NotMatches,
            Self::Less => BinaryOp::Less,
            Self::LessEqual => BinaryOp::LessEqual,
            Self::Greater => BinaryOp::Greater,
            Self::GreaterEqual => BinaryOp::GreaterEqual,
            Self::Add => BinaryOp::Add,
            Self::Subtract => BinaryOp::Subtract,
            Self::BitOr => BinaryOp::BitOr,
            Self::BitXor => BinaryOp::BitXor,
            Self::Multiply => BinaryOp::Multiply,
            Self::Divide => BinaryOp::Divide,
            Self::Modulo => BinaryOp::Modulo,
            Self::BitAnd => BinaryOp::BitAnd,
            _ => return None,
        })
    }
}
