//! Parses `IN`, `IS NULL`, `CAST` and `CASE`, whose words count only where a name would be a syntax error.

use super::expression::{Operand, balance, check_depth, join};
use super::*;

/// Each copy of the `x` in `x IN` or `CASE x` counts as one node per this many bytes of its text.
const NODE_BYTES: usize = 16;

/// What one copy of an expression counts toward the parser's limits.
struct CopyCost {
    nodes: usize,
    regexes: Vec<Regex>,
}

impl CopyCost {
    fn of(expr: &Expr) -> Self {
        let mut cost = Self { nodes: expr.to_string().len() / NODE_BYTES, regexes: Vec::new() };
        expr.walk(&mut |expr| match expr {
            Expr::Regex(regex) => {
                cost.nodes += REGEX_NODES;
                cost.regexes.push(regex.clone());
            }
            _ => cost.nodes += 1,
        });
        cost
    }
}

fn is_condition(expr: &Expr) -> bool {
    matches!(expr, Expr::Binary(binary) if binary.op.is_condition())
}

impl Parser<'_> {
    fn charge_copy(&mut self, cost: &CopyCost) -> Result<()> {
        self.count_nodes(cost.nodes)?;
        self.budget.charge(cost.nodes * TOKEN_BYTES);
        for regex in &cost.regexes {
            regex.compile_within(&mut self.budget).map_err(|error| ParseError::new(error.message()))?;
        }
        Ok(())
    }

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
        let cost = CopyCost::of(&left.0);
        self.expect(Token::OpenParen)?;
        let mut comparisons = Vec::new();
        while comparisons.is_empty() || self.consume_if(Token::Comma) {
            self.charge_copy(&cost)?;
            let item = self.descend(Self::parse_expr_with_height)?;
            if is_condition(&item.0) {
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

    /// Parses the rest of a condition after `value IS`.
    pub(super) fn parse_null_test(&mut self, (value, height): Operand) -> Result<Operand> {
        let is_negated = self.consume_word("not");
        if !self.consume_word("null") {
            return Err(ParseError::expected(&self.next(), &["NULL"]));
        }
        self.count_nodes(2)?;
        join(BinaryOp::Equal, (Expr::call(IS_NULL, vec![value]), height + 1), (Expr::Boolean(!is_negated), 1))
    }

    /// Parses the rest of an expression after `CAST(`.
    pub(super) fn parse_cast(&mut self) -> Result<Operand> {
        const TYPES: [&str; 5] = ["float", "integer", "unsigned", "string", "boolean"];
        let (value, height) = self.parse_expr_with_height()?;
        self.expect(Token::As)?;
        let lexeme = self.next();
        let kind = TYPES.into_iter().find(|kind| lexeme.is_word(kind));
        let kind = kind.ok_or_else(|| ParseError::expected(&lexeme, &TYPES))?;
        self.expect(Token::CloseParen)?;
        check_depth(Expr::call(CAST, vec![value, Expr::String(kind.into())]), height + 1)
    }

    /// Returns whether the word `case`, which was just consumed, is followed by something that cannot follow
    /// a name.
    pub(super) fn begins_case(&self) -> bool {
        let mut ahead = self.lookahead();
        let next = ahead();
        match next.token {
            Token::Ident if next.is_word("fill") || next.is_word("tz") => ahead().token != Token::OpenParen,
            Token::Ident if next.is_word("sorder") => ahead().token != Token::By,
            Token::Ident if next.is_word("is") => {
                let after = ahead();
                !after.is_word("null") && !after.is_word("not")
            }
            Token::Ident => !["not", "having", "then", "else"].iter().any(|word| next.is_word(word)),
            // Without a space, this is a call.
            Token::OpenParen => self.scanner.peek() != Some('('),
            Token::String | Token::Integer | Token::Number | Token::True | Token::False => true,
            token => token == Token::BoundParameter,
        }
    }

    /// Parses the rest of an expression after the word `CASE`. `CASE x WHEN a` becomes `CASE WHEN x = a`.
    pub(super) fn parse_case(&mut self) -> Result<Operand> {
        let subject = self.parse_case_subject()?;
        let mut arguments = Vec::new();
        while self.consume_word("when") {
            let test = self.parse_expr_with_height()?;
            arguments.push(match &subject {
                Some((subject, cost)) => self.compare_with_subject(subject, cost, test)?,
                None => test,
            });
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

    /// Parses the expression between `CASE` and `WHEN`, if there is one.
    fn parse_case_subject(&mut self) -> Result<Option<(Operand, CopyCost)>> {
        if self.peek_token().is_word("when") {
            return Ok(None);
        }
        let mut subject = self.parse_expr_with_height()?;
        if !self.peek_token().is_word("when") {
            return Err(ParseError::expected(&self.next(), &["WHEN"]));
        }
        if is_condition(&subject.0) {
            subject = (Expr::Paren(Box::new(subject.0)), subject.1 + 1);
        }
        let cost = CopyCost::of(&subject.0);
        Ok(Some((subject, cost)))
    }

    fn compare_with_subject(
        &mut self,
        subject: &Operand,
        cost: &CopyCost,
        value: Operand,
    ) -> Result<Operand> {
        if is_condition(value.0.unparenthesized()) {
            return Err(ParseError::new("CASE x WHEN takes values; for conditions, write CASE WHEN"));
        }
        self.charge_copy(cost)?;
        join(BinaryOp::Equal, subject.clone(), value)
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
