//! Parses `IN`, `NOT IN` and `CASE`. Their words are recognized only where a name would be a syntax error.

use super::expression::{Operand, balance, check_depth};
use super::*;

/// Each copy of the left side of `IN` counts as one node per this many bytes of its text.
const NODE_BYTES: usize = 16;

impl Parser<'_> {
    /// Consumes `IN` or `NOT IN`, and returns the operator that compares with each item.
    pub(super) fn parse_list_operator(&mut self) -> Option<BinaryOp> {
        let lexeme = self.next();
        if lexeme.token == Token::In {
            return Some(BinaryOp::Equal);
        }
        if lexeme.is_word("not") && self.peek_token().token == Token::In {
            self.next();
            return Some(BinaryOp::NotEqual);
        }
        self.unread();
        None
    }

    /// Parses the list after `left IN`, and returns the equivalent comparisons.
    pub(super) fn parse_list(&mut self, left: &Operand, op: BinaryOp) -> Result<Operand> {
        // Conditions on the time are always intersected, so the result would be empty.
        if matches!(left.0.unparenthesized(), Expr::VarRef(var) if var.is_time()) {
            return Err(ParseError::new("IN is not supported for time"));
        }
        let mut nodes = left.0.to_string().len() / NODE_BYTES;
        left.0.walk(&mut |expr| nodes += if matches!(expr, Expr::Regex(_)) { REGEX_NODES } else { 1 });
        let mut regexes = Vec::new();
        left.0.walk(&mut |expr| {
            if let Expr::Regex(regex) = expr {
                regexes.push(regex.clone())
            }
        });
        self.expect(Token::OpenParen)?;
        let mut comparisons = Vec::new();
        while comparisons.is_empty() || self.consume_if(Token::Comma) {
            self.count_nodes(nodes)?;
            self.budget.charge(nodes * TOKEN_BYTES);
            for regex in &regexes {
                regex.compile_within(&mut self.budget).map_err(ParseError::new)?;
            }
            let item = self.descend(Self::parse_expr_with_height)?;
            if matches!(&item.0, Expr::Binary(binary) if binary.op.is_condition()) {
                return Err(ParseError::new("the items of IN must be values, not conditions"));
            }
            let comparison = Binary { op, left: left.0.clone(), right: item.0, is_list_item: true };
            comparisons.push(check_depth(Expr::Binary(Box::new(comparison)), left.1.max(item.1) + 1)?);
        }
        self.expect(Token::CloseParen)?;
        let (chain, height) =
            balance(if op == BinaryOp::Equal { BinaryOp::Or } else { BinaryOp::And }, comparisons)?;
        check_depth(Expr::Paren(Box::new(chain)), height + 1)
    }

    /// Parses the rest of an expression after the word `CASE`.
    pub(super) fn parse_case(&mut self) -> Result<Operand> {
        let mut arguments = Vec::new();
        while self.consume_word("when") {
            arguments.push(self.parse_expr_with_height()?);
            if !self.consume_word("then") {
                return Err(ParseError::expected(&self.next(), &["THEN"]));
            }
            arguments.push(self.parse_case_value()?);
        }
        if self.consume_word("else") {
            arguments.push(self.parse_case_value()?);
        }
        self.expect(Token::EndKeyword)?;
        let height = arguments.iter().map(|(_, height)| *height).max().unwrap_or(0);
        check_depth(Expr::call(CASE, arguments.into_iter().map(|(expr, _)| expr).collect()), height + 1)
    }

    fn parse_case_value(&mut self) -> Result<Operand> {
        Ok(match self.parse_expr_with_height()? {
            (Expr::VarRef(VarRef { name, data_type: None }), _) if name.eq_ignore_ascii_case("null") => {
                (Expr::call(CASE, Vec::new()), 1)
            }
            value => value,
        })
    }
}
