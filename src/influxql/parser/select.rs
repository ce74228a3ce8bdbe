//! Parses SELECT, EXPLAIN, and the clauses that other statements share with them.

use std::sync::Arc;

use tidemark_calendar::time_zone::Zone;

use super::*;

/// Bounds the size of a row's sort key.
const SORT_FIELDS_MAX: usize = 32;

const MISPLACED_HAVING: &str =
    "misplaced HAVING (the order is WHERE, GROUP BY, fill(), HAVING, ORDER BY, LIMIT, tz())";

impl Parser<'_> {
    /// Parses the rest of a statement after the SELECT keyword.
    pub(super) fn parse_select(&mut self, requires_into: bool) -> Result<SelectStatement> {
        self.budget.charge(2 * size_of::<SelectStatement>());
        let fields = self.comma_separated(Self::parse_field)?;
        let target = self.parse_target(requires_into)?;
        self.expect(Token::From)?;
        let sources = self.parse_sources(true)?;
        let condition = self.parse_condition()?;
        let (dimensions, computed_tags) = self.parse_dimensions(true)?;
        let fill = self.parse_fill()?;
        let having = self.parse_having()?;
        // SORDER BY may stand before or after ORDER BY and the limits.
        let mut series_order = Vec::new();
        self.parse_series_order(&mut series_order)?;
        let sort_fields = self.parse_sort_fields()?;
        self.parse_series_order(&mut series_order)?;
        let limit = self.parse_optional_count(Token::Limit)?;
        let offset = self.parse_optional_count(Token::Offset)?;
        self.parse_series_order(&mut series_order)?;
        let slimit = self.parse_optional_count(Token::Slimit)?;
        let soffset = self.parse_optional_count(Token::Soffset)?;
        self.parse_series_order(&mut series_order)?;
        let select = SelectStatement {
            fields,
            target,
            sources,
            condition: condition.map(Arc::new),
            dimensions,
            computed_tags,
            fill,
            having,
            sort_fields,
            limit,
            offset,
            series_order,
            slimit,
            soffset,
            time_zone: self.parse_time_zone()?,
        };
        if self.next_is_word("having") {
            return Err(ParseError::at(self.next().position, MISPLACED_HAVING));
        }
        Ok(select)
    }

    fn parse_having(&mut self) -> Result<Option<Expr>> {
        if !self.next_is_word("having") {
            return Ok(None);
        }
        let position = self.next().position;
        let condition = self.parse_expr()?;
        let next = self.peek_token();
        if matches!(next.token, Token::Where | Token::Group) || next.is_word("fill") {
            return Err(ParseError::at(position, MISPLACED_HAVING));
        }
        Ok(Some(condition))
    }

    pub(super) fn parse_explain(&mut self) -> Result<Statement> {
        let lexeme = self.next();
        let kind = match lexeme.token {
            Token::Analyze => ExplainKind::Analyze,
            Token::Ident if lexeme.text.eq_ignore_ascii_case("estimate") => ExplainKind::Estimate,
            _ => {
                self.unread();
                ExplainKind::Plan
            }
        };
        self.expect(Token::Select)?;
        Ok(Statement::Explain(ExplainStatement { kind, select: Box::new(self.parse_select(false)?) }))
    }

    fn parse_field(&mut self) -> Result<Field> {
        let expr = match self.parse_regex()? {
            Some(regex) => Expr::Regex(regex),
            None => {
                let position = self.next().position;
                self.unread();
                let expr = self.parse_expr()?;
                reject_conditions(&expr, position)?;
                expr
            }
        };
        let alias = match self.consume_if(Token::As) {
            true if matches!(expr, Expr::Call(_)) && self.consume_if(Token::Multiply) => Some(String::new()),
            true => non_empty(self.parse_ident()?),
            false => None,
        };
        self.skip_space();
        Ok(Field { expr, alias })
    }

    fn parse_target(&mut self, required: bool) -> Result<Option<Target>> {
        let lexeme = self.next();
        if lexeme.token != Token::Into {
            if required {
                return Err(ParseError::expected(&lexeme, &["INTO"]));
            }
            self.unread();
            return Ok(None);
        }
        let mut segments = self.parse_segments()?;
        let name = if segments.len() < 3 && self.peek_char() == Some(':') {
            self.expect_all(&[Token::Colon, Token::Measurement])?;
            MeasurementName::BackReference
        } else {
            MeasurementName::Name(segments.pop().unwrap_or_default())
        };
        Ok(Some(Target { measurement: qualified(segments, name) }))
    }

    pub(super) fn parse_sources(&mut self, subqueries_allowed: bool) -> Result<Vec<Source>> {
        self.comma_separated(|parser| parser.parse_source(subqueries_allowed))
    }

    fn parse_source(&mut self, subqueries_allowed: bool) -> Result<Source> {
        self.budget.charge(self.budget.name_bytes);
        self.count_node()?;
        if let Some(regex) = self.parse_regex()? {
            return Ok(Source::Measurement(qualified(Vec::new(), MeasurementName::Regex(regex))));
        }
        if subqueries_allowed && self.consume_if(Token::OpenParen) {
            self.expect(Token::Select)?;
            let select = self.descend(|parser| parser.parse_select(false))?;
            self.expect(Token::CloseParen)?;
            return Ok(Source::Subquery(Box::new(select)));
        }
        let mut segments = self.parse_segments()?;
        if segments.len() < 3
            && let Some(regex) = self.parse_regex()?
        {
            return Ok(Source::Measurement(qualified(segments, MeasurementName::Regex(regex))));
        }
        let name = MeasurementName::Name(segments.pop().unwrap_or_default());
        Ok(Source::Measurement(qualified(segments, name)))
    }

    /// Parses the measurement or regex of `WITH MEASUREMENT`.
    pub(super) fn parse_measurement(&mut self) -> Result<Option<Measurement>> {
        match self.parse_source(false)? {
            Source::Measurement(measurement) => Ok(Some(measurement)),
            Source::Subquery(_) => Ok(None),
        }
    }

    pub(super) fn parse_condition(&mut self) -> Result<Option<Expr>> {
        if self.consume_if(Token::Where) { Ok(Some(self.parse_expr()?)) } else { Ok(None) }
    }

    /// Returns the items of GROUP BY without an alias, and those with one.
    pub(super) fn parse_dimensions(&mut self, allows_aliases: bool) -> Result<(Vec<Dimension>, Vec<Field>)> {
        if !self.consume_if(Token::Group) {
            return Ok(Default::default());
        }
        self.expect(Token::By)?;
        let mut items = self.comma_separated(|parser| {
            let expr = match parser.parse_regex()? {
                Some(regex) => Expr::Regex(regex),
                None => parser.parse_expr()?,
            };
            let has_alias = allows_aliases && parser.consume_if(Token::As);
            let alias = if has_alias { non_empty(parser.parse_ident()?) } else { None };
            parser.skip_space();
            Ok(Field { expr, alias })
        })?;
        let computed = items.extract_if(.., |item| item.alias.is_some()).collect();
        Ok((items.into_iter().map(|item| Dimension { expr: item.expr }).collect(), computed))
    }

    /// Parses SORDER BY, unless it has been parsed already.
    fn parse_series_order(&mut self, keys: &mut Vec<SeriesSortField>) -> Result<()> {
        if keys.is_empty() && self.consume_word("sorder") {
            self.expect(Token::By)?;
            *keys = self.comma_separated(|parser| {
                Ok(SeriesSortField { expr: parser.parse_expr()?, ascending: parser.parse_direction() })
            })?;
        }
        if keys.len() > SORT_FIELDS_MAX {
            return Err(ParseError::new(format!("SORDER BY may have {SORT_FIELDS_MAX} items at most")));
        }
        Ok(())
    }

    /// Parses an optional `ASC` or `DESC`, and returns whether the order is ascending.
    fn parse_direction(&mut self) -> bool {
        self.consume_if(Token::Asc) || !self.consume_if(Token::Desc)
    }

    /// Returns whether the next token is the identifier `word`, without consuming it. Used for clauses whose
    /// names are not keywords.
    fn next_is_word(&mut self, word: &str) -> bool {
        let lexeme = self.next();
        self.unread();
        lexeme.is_word(word)
    }

    fn parse_fill(&mut self) -> Result<Fill> {
        if !self.next_is_word("fill") {
            return Ok(Fill::Null);
        }
        let Expr::Call(call) = self.parse_expr()? else {
            return Err(ParseError::new("fill must be a function call"));
        };
        if let [Expr::VarRef(var), rest @ ..] = call.args.as_slice()
            && var.name == "carry"
        {
            return match *rest {
                [] => Ok(Fill::Carry { max_age: None }),
                [Expr::Duration(age @ 1..)] => Ok(Fill::Carry { max_age: Some(age) }),
                _ => {
                    Err(ParseError::new("the maximum age must be a positive duration, as in fill(carry, 1h)"))
                }
            };
        }
        let [argument] = call.args.as_slice() else {
            return Err(ParseError::new("fill requires an argument, e.g.: 0, null, none, previous, linear"));
        };
        match argument {
            Expr::VarRef(var) if var.name == "null" => Ok(Fill::Null),
            Expr::VarRef(var) if var.name == "none" => Ok(Fill::None),
            Expr::VarRef(var) if var.name == "previous" => Ok(Fill::Previous),
            Expr::VarRef(var) if var.name == "linear" => Ok(Fill::Linear),
            Expr::Integer(integer) => Ok(Fill::Integer(*integer)),
            Expr::Number(number) => Ok(Fill::Number(*number)),
            _ => Err(ParseError::new("expected number argument in fill()")),
        }
    }

    fn parse_time_zone(&mut self) -> Result<Option<String>> {
        if !self.next_is_word("tz") {
            return Ok(None);
        }
        let Expr::Call(call) = self.parse_expr()? else {
            return Err(ParseError::new("tz must be a function call"));
        };
        let [argument] = call.args.as_slice() else {
            return Err(ParseError::new("tz requires exactly one argument"));
        };
        let Expr::String(name) = argument else {
            return Err(ParseError::new("expected string argument in tz()"));
        };
        match name.as_str() {
            // Servers run in UTC.
            "" | "Local" => Ok(Some("UTC".into())),
            name if Zone::from_name(name).is_some() => Ok(Some(name.into())),
            name => Err(ParseError::new(format!("unable to find time zone {name}"))),
        }
    }

    /// Parses the ORDER BY clause of a SHOW statement.
    pub(super) fn parse_order_by(&mut self) -> Result<Vec<SortField>> {
        let fields = self.parse_sort_fields()?;
        if fields.len() > 1
            || fields.iter().any(|field| field.name.as_deref().is_some_and(|name| name != "time"))
        {
            return Err(ParseError::new("only ORDER BY time supported at this time"));
        }
        Ok(fields)
    }

    fn parse_sort_fields(&mut self) -> Result<Vec<SortField>> {
        if !self.consume_if(Token::Order) {
            return Ok(Vec::new());
        }
        self.expect(Token::By)?;
        let first = self.next();
        let mut fields = vec![match first.token {
            Token::Asc | Token::Desc => {
                SortField { name: None, data_type: None, ascending: first.token == Token::Asc }
            }
            Token::Ident => {
                self.unread();
                self.parse_sort_field()?
            }
            _ => return Err(ParseError::expected(&first, &["identifier", "ASC", "DESC"])),
        }];
        while self.consume_if(Token::Comma) {
            if fields.len() == SORT_FIELDS_MAX {
                return Err(ParseError::new(format!("ORDER BY may have {SORT_FIELDS_MAX} items at most")));
            }
            fields.push(self.parse_sort_field()?);
        }
        Ok(fields)
    }

    fn parse_sort_field(&mut self) -> Result<SortField> {
        let name = self.parse_ident()?;
        if self.peek_token().token == Token::OpenParen {
            return Err(ParseError::new("ORDER BY takes column names, not calls; name the column with AS"));
        }
        let data_type = if name == "time" { None } else { self.parse_field_or_tag_cast()? };
        Ok(SortField { name: Some(name), data_type, ascending: self.parse_direction() })
    }
}

/// Builds a measurement from its name and `qualifiers`, which is `[]`, `[policy]` or `[database, policy]`.
fn qualified(mut qualifiers: Vec<String>, name: MeasurementName) -> Measurement {
    let retention_policy = qualifiers.pop().and_then(non_empty);
    let database = qualifiers.pop().and_then(non_empty);
    Measurement { database, retention_policy, name }
}

/// Rejects comparison and logical operators in the field list.
fn reject_conditions(expr: &Expr, position: Position) -> Result<()> {
    let Some(op) = condition_operator(expr) else { return Ok(()) };
    Err(ParseError::new(format!(
        "invalid operator {} in SELECT clause at line {}, char {}; operator is intended for WHERE clause",
        op.symbol(),
        position.line + 1,
        position.char + 1
    )))
}

/// Returns the first comparison or logical operator outside CASE, CAST and the arguments that select steps.
fn condition_operator(expr: &Expr) -> Option<BinaryOp> {
    match expr {
        Expr::Binary(binary) if binary.op.is_condition() => Some(binary.op),
        Expr::Binary(binary) => {
            condition_operator(&binary.left).or_else(|| condition_operator(&binary.right))
        }
        Expr::Paren(inner) => condition_operator(inner),
        Expr::Call(call) if call.name == "increase" || call.name == "rate" => {
            condition_operator(call.args.first()?)
        }
        Expr::Call(call) if call.name != CASE && call.name != CAST => {
            call.args.iter().find_map(condition_operator)
        }
        _ => None,
    }
}
