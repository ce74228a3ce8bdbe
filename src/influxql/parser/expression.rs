//! Parses expressions as a flat sequence of operands and operators, then groups them by precedence.

use std::iter::Peekable;
use std::vec::IntoIter;

use super::*;

/// An operand, and the height of its tree.
pub(super) type Operand = (Expr, usize);

impl Parser<'_> {
    pub(super) fn parse_expr(&mut self) -> Result<Expr> {
        Ok(self.parse_expr_with_height()?.0)
    }

    /// Parses a whole expression and returns it with the height of its tree.
    pub(super) fn parse_expr_with_height(&mut self) -> Result<Operand> {
        let mut operands = vec![self.parse_operand()?];
        let mut operators: Vec<BinaryOp> = Vec::new();
        loop {
            let Some(operator) = self.next().token.operator() else {
                self.unread();
                let list_operator = self.parse_list_operator();
                if list_operator.is_none() && !self.consume_word("is") {
                    return group_by_precedence(operands, operators);
                }
                // The left side of IN or IS reaches back to the last AND or OR.
                let start = operators.iter().rposition(|op| op.precedence() < 3).map_or(0, |at| at + 1);
                let left = group_by_precedence(operands.split_off(start), operators.split_off(start))?;
                operands.push(match list_operator {
                    Some(op) => self.parse_list(&left, op)?,
                    None => self.parse_null_test(left)?,
                });
                continue;
            };
            let operand = if operator.is_regex() {
                match self.parse_regex()? {
                    Some(regex) => (Expr::Regex(regex), 1),
                    None => return Err(ParseError::expected(&self.next(), &["regex"])),
                }
            } else {
                let (expr, height) = self.parse_operand()?;
                // Precedence 5 is that of `*` and `/`. `a * -b` is stored as `a * (-1 * b)`; without the
                // parentheses, the formatted expression would parse to a different tree.
                if operator.precedence() == 5 && matches!(expr, Expr::Binary(_)) {
                    (Expr::Paren(Box::new(expr)), height + 1)
                } else {
                    (expr, height)
                }
            };
            operators.push(operator);
            operands.push(operand);
        }
    }

    /// Parses an optionally signed literal, name, call, wildcard or parenthesized expression.
    fn parse_operand(&mut self) -> Result<Operand> {
        self.count_node()?;
        let lexeme = self.next();
        let leaf = match lexeme.token {
            Token::OpenParen => {
                let (inner, height) = self.descend(Self::parse_expr_with_height)?;
                self.expect(Token::CloseParen)?;
                return check_depth(Expr::Paren(Box::new(inner)), height + 1);
            }
            Token::Ident if lexeme.is_word("case") && self.begins_case() => {
                return self.descend(Self::parse_case);
            }
            Token::Ident => {
                if self.next_raw().token == Token::OpenParen {
                    return self.parse_call(lexeme.text.to_lowercase());
                }
                self.unread();
                self.unread();
                Expr::VarRef(self.parse_var_ref()?)
            }
            Token::Distinct => {
                let next = self.next_raw();
                match next.token {
                    Token::OpenParen => return self.parse_call("distinct".into()),
                    Token::Space => Expr::Distinct(self.parse_ident()?),
                    _ => return Err(ParseError::expected(next, &["(", "identifier"])),
                }
            }
            Token::String => Expr::String(lexeme.text.into_owned()),
            Token::Number => match lexeme.text.parse() {
                Ok(number) => Expr::Number(number),
                Err(_) => return Err(ParseError::at(lexeme.position, "unable to parse number")),
            },
            Token::Integer => match (lexeme.text.parse(), lexeme.text.parse()) {
                (Ok(integer), _) => Expr::Integer(integer),
                (_, Ok(unsigned)) => Expr::Unsigned(unsigned),
                _ => return Err(ParseError::at(lexeme.position, "unable to parse integer")),
            },
            Token::True => Expr::Boolean(true),
            Token::False => Expr::Boolean(false),
            Token::Duration => match parse_months(&lexeme.text) {
                Some(months) => Expr::Months(months?),
                None => Expr::Duration(parse_duration(&lexeme.text)?),
            },
            Token::Multiply => Expr::Wildcard(match self.parse_field_or_tag_cast()? {
                None => WildcardKind::All,
                Some(DataType::Tag) => WildcardKind::Tag,
                Some(_) => WildcardKind::Field,
            }),
            Token::Regex => Expr::Regex(self.compile_regex(lexeme.text.into_owned(), lexeme.position)?),
            Token::BoundParameter => return Err(self.parameter_error(&lexeme.text[1..])),
            Token::Add | Token::Subtract => return self.parse_signed(lexeme.token == Token::Subtract),
            _ => return Err(ParseError::expected(&lexeme, &["identifier", "string", "number", "bool"])),
        };
        Ok((leaf, 1))
    }

    fn parse_signed(&mut self, negative: bool) -> Result<Operand> {
        let next = self.next();
        if !matches!(
            next.token,
            Token::Number | Token::Integer | Token::Duration | Token::OpenParen | Token::Ident
        ) {
            return Err(ParseError::expected(&next, &["identifier", "number", "duration", "("]));
        }
        self.unread();
        let (operand, height) = self.parse_operand()?;
        let leaf = match operand {
            Expr::Number(number) if negative => Expr::Number(-number),
            Expr::Integer(integer) if negative => Expr::Integer(integer.wrapping_neg()),
            Expr::Unsigned(unsigned) if negative => {
                // The magnitude of `i64::MIN` exceeds `i64::MAX`, so it was parsed as unsigned.
                if unsigned != i64::MIN.unsigned_abs() {
                    return Err(ParseError::new(format!("constant -{unsigned} underflows int64")));
                }
                Expr::Integer(i64::MIN)
            }
            Expr::Duration(duration) if negative => Expr::Duration(duration.wrapping_neg()),
            Expr::Months(months) => Expr::Months(if negative { -months } else { months }),
            literal @ (Expr::Number(_) | Expr::Integer(_) | Expr::Unsigned(_) | Expr::Duration(_)) => literal,
            other => {
                let sign = Expr::Integer(if negative { -1 } else { 1 });
                return check_depth(Expr::binary(BinaryOp::Multiply, sign, other), height + 1);
            }
        };
        Ok((leaf, 1))
    }

    /// Parses the arguments of a call, after its opening parenthesis.
    fn parse_call(&mut self, name: String) -> Result<Operand> {
        if name == "cast" {
            return self.descend(Self::parse_cast);
        }
        let (args, height) = self.descend(Self::parse_arguments)?;
        check_depth(Expr::Call(Call { name, args }), height + 1)
    }

    fn parse_arguments(&mut self) -> Result<(Vec<Expr>, usize)> {
        let mut args = Vec::new();
        let mut height_max = 0;
        loop {
            match self.parse_regex()? {
                Some(regex) => args.push(Expr::Regex(regex)),
                None => {
                    if args.is_empty() {
                        if self.next_raw().token == Token::CloseParen {
                            return Ok((args, 0));
                        }
                        self.unread();
                    }
                    let (argument, height) = self.parse_expr_with_height()?;
                    height_max = height_max.max(height);
                    args.push(argument);
                }
            }
            if !self.consume_if(Token::Comma) {
                break;
            }
        }
        let end = self.next_raw();
        if end.token != Token::CloseParen {
            return Err(ParseError::expected(end, &[")"]));
        }
        Ok((args, height_max))
    }

    /// Parses `a`, `a.b` or `a::float`.
    fn parse_var_ref(&mut self) -> Result<VarRef> {
        let name =
            self.parse_segments()?.into_iter().reduce(|name, next| name + "." + &next).unwrap_or_default();
        if self.next_raw().token != Token::DoubleColon {
            self.unread();
            return Ok(VarRef { name, data_type: None });
        }
        let lexeme = self.next_raw();
        let data_type = match lexeme.token {
            Token::Field => Some(DataType::AnyField),
            Token::Tag => Some(DataType::Tag),
            Token::Ident => match lexeme.text.to_lowercase().as_str() {
                "float" => Some(DataType::Float),
                "integer" => Some(DataType::Integer),
                "unsigned" => Some(DataType::Unsigned),
                "string" => Some(DataType::String),
                "boolean" => Some(DataType::Boolean),
                _ => None,
            },
            _ => None,
        };
        if data_type.is_none() {
            let expected = ["float", "integer", "unsigned", "string", "boolean", "field", "tag"];
            return Err(ParseError::expected(lexeme, &expected));
        }
        Ok(VarRef { name, data_type })
    }

    /// Parses `::field` or `::tag`, if a cast comes next.
    pub(super) fn parse_field_or_tag_cast(&mut self) -> Result<Option<DataType>> {
        if self.next_raw().token != Token::DoubleColon {
            self.unread();
            return Ok(None);
        }
        let lexeme = self.next_raw();
        match lexeme.token {
            Token::Field => Ok(Some(DataType::AnyField)),
            Token::Tag => Ok(Some(DataType::Tag)),
            _ => Err(ParseError::expected(lexeme, &["field", "tag"])),
        }
    }

    /// Returns the error for a `$name` that could not be substituted.
    fn parameter_error(&self, name: &str) -> ParseError {
        if name.is_empty() {
            return ParseError::new("empty bound parameter");
        }
        match self.parameters.get(name) {
            Some(parameter) => ParseError::new(parameter.token().1),
            None => ParseError::new(format!("missing parameter: {name}")),
        }
    }
}

pub(super) fn check_depth(expr: Expr, height: usize) -> Result<Operand> {
    if height > DEPTH_MAX { Err(too_deep()) } else { Ok((expr, height)) }
}

pub(super) fn join(op: BinaryOp, left: Operand, right: Operand) -> Result<Operand> {
    check_depth(Expr::binary(op, left.0, right.0), left.1.max(right.1) + 1)
}

/// Builds a tree from a sequence of operands. Arithmetic and comparison operators (precedence 5 to 3) group
/// left to right. Chains of AND and OR become balanced trees, so that long conditions stay within
/// `DEPTH_MAX`.
fn group_by_precedence(operands: Vec<Operand>, operators: Vec<BinaryOp>) -> Result<Operand> {
    let (expr, height) = group_from(0, &mut operands.into_iter(), &mut operators.into_iter().peekable())?;
    check_depth(expr, height)
}

/// Groups operands up to the first operator whose precedence is below `precedence_min`.
fn group_from(
    precedence_min: u8,
    operands: &mut IntoIter<Operand>,
    operators: &mut Peekable<IntoIter<BinaryOp>>,
) -> Result<Operand> {
    let mut left = operands.next().expect("every operator has two operands");
    while let Some(op) = operators.next_if(|op| op.precedence() >= precedence_min) {
        let right = group_from(op.precedence() + 1, operands, operators)?;
        left = if matches!(op, BinaryOp::And | BinaryOp::Or) {
            let mut chain = vec![left, right];
            while operators.next_if_eq(&op).is_some() {
                chain.push(group_from(op.precedence() + 1, operands, operators)?);
            }
            balance(op, chain)?
        } else {
            join(op, left, right)?
        };
    }
    Ok(left)
}

/// Builds a tree of logarithmic height from a chain of one associative operator.
pub(super) fn balance(op: BinaryOp, operands: Vec<Operand>) -> Result<Operand> {
    let join = |left: Operand, right: Operand| (Expr::binary(op, left.0, right.0), left.1.max(right.1) + 1);
    let (expr, height) = balanced_tree(operands, &join).expect("every chain has an operand");
    check_depth(expr, height)
}
