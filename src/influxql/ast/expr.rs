//! Expression nodes of the syntax tree.

/// The name of the call that represents `CASE`. Its arguments are pairs of a condition and a value, then the
/// optional `ELSE` value. Without arguments, it is `NULL`. The names of written calls are lower case.
pub const CASE: &str = "CASE";
/// The name of the call that represents `CAST`. Its arguments are the value and the name of the type.
pub const CAST: &str = "CAST";
/// `x IS NULL` compares a call of this name on `x` with `true`, and `x IS NOT NULL` with `false`.
pub const IS_NULL: &str = "IS NULL";

#[derive(Debug, Clone, PartialEq)]
pub enum Expr {
    VarRef(VarRef),
    /// A function call. The parser converts the name to lower case.
    Call(Call),
    Binary(Box<Binary>),
    Paren(Box<Expr>),
    Wildcard(WildcardKind),
    Regex(Regex),
    /// `DISTINCT field`, without parentheses.
    Distinct(String),
    Number(f64),
    Integer(i64),
    /// An integer greater than `i64::MAX`.
    Unsigned(u64),
    /// A single-quoted string. When compared with `time`, it may be a timestamp.
    String(String),
    Boolean(bool),
    /// Nanoseconds.
    Duration(i64),
    /// A calendar length such as `3mo` or `1y`.
    Months(i64),
    /// Nanoseconds since the Unix epoch. Produced only by rewrites, never by the parser.
    Time(i64),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct VarRef {
    /// Qualified names keep their dots: `a.b`.
    pub name: String,
    /// The type cast after `::`.
    pub data_type: Option<DataType>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    pub name: String,
    pub args: Vec<Expr>,
}

#[derive(Debug, Clone)]
pub struct Binary {
    pub op: BinaryOp,
    pub left: Expr,
    pub right: Expr,
    pub(crate) is_list_item: bool,
}

impl Binary {
    /// Returns whether `IN` or `NOT IN` expanded to this comparison, whose right side is then the item.
    /// Formatting and equality ignore this.
    pub fn is_list_item(&self) -> bool {
        self.is_list_item
    }

    /// Returns the same operation on other operands.
    pub fn with_operands(&self, left: Expr, right: Expr) -> Expr {
        Expr::Binary(Box::new(Self { left, right, ..*self }))
    }
}

impl PartialEq for Binary {
    fn eq(&self, other: &Self) -> bool {
        self.op == other.op && self.left == other.left && self.right == other.right
    }
}

/// Precedence from low to high: OR; AND; comparisons; `+ - | ^`; `* / % &`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BinaryOp {
    Or,
    And,
    Equal,
    NotEqual,
    Matches,
    NotMatches,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
    Add,
    Subtract,
    BitOr,
    BitXor,
    Multiply,
    Divide,
    Modulo,
    BitAnd,
}

/// A pattern in InfluxDB's (RE2) syntax, without the slashes. The parser has checked that it compiles.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Regex {
    pub pattern: String,
}

/// `*`, `*::field`, `*::tag`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WildcardKind {
    All,
    Field,
    Tag,
}

/// The type in a `::` cast.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DataType {
    Float,
    Integer,
    Unsigned,
    String,
    Boolean,
    /// `::field`: a field of any type, as opposed to a tag with the same name.
    AnyField,
    Tag,
}

impl BinaryOp {
    /// Returns the precedence, from 1 (`OR`) to 5 (`*`). Higher values bind tighter.
    pub(crate) fn precedence(self) -> u8 {
        match self {
            Self::Or => 1,
            Self::And => 2,
            Self::Equal
            | Self::NotEqual
            | Self::Matches
            | Self::NotMatches
            | Self::Less
            | Self::LessEqual
            | Self::Greater
            | Self::GreaterEqual => 3,
            Self::Add | Self::Subtract | Self::BitOr | Self::BitXor => 4,
            Self::Multiply | Self::Divide | Self::Modulo | Self::BitAnd => 5,
        }
    }

    pub fn is_comparison(self) -> bool {
        self.precedence() == 3
    }

    /// Returns whether this is a comparison, `AND` or `OR`.
    pub fn is_condition(self) -> bool {
        self.precedence() <= 3
    }

    pub(crate) fn is_regex(self) -> bool {
        matches!(self, Self::Matches | Self::NotMatches)
    }

    /// Returns the operator's InfluxQL spelling.
    pub fn symbol(self) -> &'static str {
        match self {
            Self::Or => "OR",
            Self::And => "AND",
            Self::Equal => "=",
            Self::NotEqual => "!=",
            Self::Matches => "=~",
            Self::NotMatches => "!~",
            Self::Less => "<",
            Self::LessEqual => "<=",
            Self::Greater => ">",
            Self::GreaterEqual => ">=",
            Self::Add => "+",
            Self::Subtract => "-",
            Self::BitOr => "|",
            Self::BitXor => "^",
            Self::Multiply => "*",
            Self::Divide => "/",
            Self::Modulo => "%",
            Self::BitAnd => "&",
        }
    }
}

impl DataType {
    /// Returns the type's spelling after `::`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Float => "float",
            Self::Integer => "integer",
            Self::Unsigned => "unsigned",
            Self::String => "string",
            Self::Boolean => "boolean",
            Self::AnyField => "field",
            Self::Tag => "tag",
        }
    }
}

impl VarRef {
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), data_type: None }
    }

    /// Returns whether this refers to `time`, ignoring case.
    pub fn is_time(&self) -> bool {
        self.name.eq_ignore_ascii_case("time")
    }
}

impl Expr {
    pub fn var(name: impl Into<String>) -> Self {
        Self::VarRef(VarRef::new(name))
    }

    pub fn binary(op: BinaryOp, left: Self, right: Self) -> Self {
        Self::Binary(Box::new(Binary { op, left, right, is_list_item: false }))
    }

    /// Joins any number of conditions with `AND` or `OR`. Returns `None` if there are none.
    pub fn chain(op: BinaryOp, operands: Vec<Self>) -> Option<Self> {
        balanced_tree(operands, &|left, right| Self::binary(op, left, right))
    }

    pub fn call(name: impl Into<String>, args: Vec<Self>) -> Self {
        Self::Call(Call { name: name.into(), args })
    }

    /// Returns the expression without enclosing parentheses.
    pub fn unparenthesized(&self) -> &Self {
        let mut expr = self;
        while let Self::Paren(inner) = expr {
            expr = inner;
        }
        expr
    }

    /// Returns the operands of a chain of `op`, such as `a OR b OR c`, from left to right.
    pub fn operands(&self, op: BinaryOp) -> Vec<&Self> {
        fn collect_operands<'a>(expr: &'a Expr, op: BinaryOp, operands: &mut Vec<&'a Expr>) {
            match expr {
                Expr::Binary(binary) if binary.op == op => {
                    collect_operands(&binary.left, op, operands);
                    collect_operands(&binary.right, op, operands);
                }
                other => operands.push(other),
            }
        }
        let mut operands = Vec::new();
        collect_operands(self, op, &mut operands);
        operands
    }

    /// Calls `visit` on this node and its descendants in pre-order.
    pub fn walk<'a>(&'a self, visit: &mut dyn FnMut(&'a Self)) {
        visit(self);
        match self {
            Self::Binary(binary) => {
                binary.left.walk(visit);
                binary.right.walk(visit);
            }
            Self::Paren(inner) => inner.walk(visit),
            Self::Call(call) => call.args.iter().for_each(|argument| argument.walk(visit)),
            _ => {}
        }
    }

    /// Calls `visit` on this node and its descendants in post-order, allowing mutation.
    pub fn walk_mut(&mut self, visit: &mut dyn FnMut(&mut Self)) {
        match self {
            Self::Binary(binary) => {
                binary.left.walk_mut(visit);
                binary.right.walk_mut(visit);
            }
            Self::Paren(inner) => inner.walk_mut(visit),
            Self::Call(call) => call.args.iter_mut().for_each(|argument| argument.walk_mut(visit)),
            _ => {}
        }
        visit(self);
    }

    /// Returns the arguments if this is a call of the function `name`.
    pub fn arguments_of(&self, name: &str) -> Option<&[Self]> {
        match self {
            Self::Call(call) if call.name == name => Some(&call.args),
            _ => None,
        }
    }

    /// Returns whether this node or a descendant calls a function whose name satisfies `is_match`.
    pub fn contains_call(&self, is_match: &dyn Fn(&str) -> bool) -> bool {
        let mut found = false;
        self.walk(&mut |expr| found |= matches!(expr, Self::Call(call) if is_match(&call.name)));
        found
    }

    /// Returns whether this node or a descendant refers to `time`.
    pub fn mentions_time(&self) -> bool {
        let mut found = false;
        self.walk(&mut |expr| found |= matches!(expr, Self::VarRef(var) if var.is_time()));
        found
    }
}

/// Joins operands with an associative operator into a tree of logarithmic height, or returns `None` if there
/// are none. Use it instead of a fold, whose tree can overflow the stack when it is walked or dropped.
pub fn balanced_tree<T>(operands: Vec<T>, join: &impl Fn(T, T) -> T) -> Option<T> {
    fn take<T>(count: usize, rest: &mut std::vec::IntoIter<T>, join: &impl Fn(T, T) -> T) -> Option<T> {
        if count < 2 {
            return rest.next();
        }
        Some(join(take(count.div_ceil(2), rest, join)?, take(count / 2, rest, join)?))
    }
    take(operands.len(), &mut operands.into_iter(), join)
}
