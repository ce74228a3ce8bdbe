//! SHOW statements.

use super::*;

impl Parser<'_> {
    pub(super) fn parse_show(&mut self) -> Result<Statement> {
        let lexeme = self.next();
        match lexeme.token {
            Token::Continuous => {
                self.expect(Token::Queries)?;
                Ok(Statement::ShowContinuousQueries)
            }
            Token::Database if self.consume_word("usage") => Ok(Statement::ShowDatabaseUsage),
            Token::Databases => Ok(Statement::ShowDatabases),
            Token::Diagnostics => Ok(Statement::ShowDiagnostics { module: self.parse_module()? }),
            Token::Field => {
                let next = self.next();
                match next.token {
                    Token::Key => self.parse_required_cardinality(CardinalitySubject::FieldKey),
                    Token::Keys => self.parse_show_field_keys(),
                    _ => Err(ParseError::expected(&next, &["KEY", "KEYS"])),
                }
            }
            Token::Grants => {
                self.expect(Token::For)?;
                Ok(Statement::ShowGrants { user: self.parse_ident()? })
            }
            Token::Measurement if self.consume_word("usage") => {
                Ok(Statement::ShowMeasurementUsage { database: self.parse_on()? })
            }
            Token::Measurement => self.parse_required_cardinality(CardinalitySubject::Measurement),
            Token::Measurements => self.parse_show_measurements(),
            Token::Queries => Ok(Statement::ShowQueries { is_full: false }),
            Token::Retention => {
                self.expect(Token::Policies)?;
                Ok(Statement::ShowRetentionPolicies { database: self.parse_on()? })
            }
            Token::Series if self.consume_word("limits") => Ok(Statement::ShowSeriesLimits),
            Token::Series => self.parse_show_series(),
            Token::Shard => {
                self.expect(Token::Groups)?;
                Ok(Statement::ShowShardGroups)
            }
            Token::Replication => Ok(Statement::ShowReplication),
            Token::Shards => Ok(Statement::ShowShards),
            Token::Stats => Ok(Statement::ShowStats { module: self.parse_module()? }),
            Token::Subscription if self.consume_word("backlog") => Ok(Statement::ShowSubscriptionBacklog),
            Token::Subscriptions => Ok(Statement::ShowSubscriptions),
            Token::Tag => {
                let next = self.next();
                match next.token {
                    Token::Key => self.parse_required_cardinality(CardinalitySubject::TagKey),
                    Token::Keys => self.parse_show_tag_keys(),
                    Token::Values => self.parse_show_tag_values(),
                    _ => Err(ParseError::expected(&next, &["KEY", "KEYS", "VALUES"])),
                }
            }
            Token::User if self.consume_word("usage") => Ok(Statement::ShowUserUsage),
            Token::Users => Ok(Statement::ShowUsers),
            // These are not keywords, so that they remain valid identifiers.
            Token::Ident if lexeme.text.eq_ignore_ascii_case("loss") => Ok(Statement::ShowLoss),
            Token::Ident if lexeme.text.eq_ignore_ascii_case("problems") => Ok(Statement::ShowProblems),
            Token::Ident if lexeme.text.eq_ignore_ascii_case("servers") => Ok(Statement::ShowServers),
            Token::Ident if lexeme.text.eq_ignore_ascii_case("rejects") => {
                Ok(Statement::ShowRejects { database: self.parse_on()? })
            }
            _ if lexeme.is_word("full") && self.consume_if(Token::Queries) => {
                Ok(Statement::ShowQueries { is_full: true })
            }
            _ if lexeme.is_word("tokens") => {
                let user = if self.consume_if(Token::For) { Some(self.parse_ident()?) } else { None };
                Ok(Statement::ShowTokens { user })
            }
            _ => Err(ParseError::expected(
                &lexeme,
                &[
                    "CONTINUOUS",
                    "DATABASES",
                    "DIAGNOSTICS",
                    "FIELD",
                    "GRANTS",
                    "MEASUREMENT",
                    "MEASUREMENTS",
                    "QUERIES",
                    "RETENTION",
                    "SERIES",
                    "SHARD",
                    "SHARDS",
                    "STATS",
                    "SUBSCRIPTIONS",
                    "TAG",
                    "USERS",
                ],
            )),
        }
    }

    /// Parses an optional `FOR 'module'`.
    fn parse_module(&mut self) -> Result<Option<String>> {
        if self.consume_if(Token::For) { Ok(Some(self.parse_string()?)) } else { Ok(None) }
    }

    /// Parses an optional `ON db`.
    fn parse_on(&mut self) -> Result<Option<String>> {
        if self.consume_if(Token::On) { Ok(Some(self.parse_ident()?)) } else { Ok(None) }
    }

    fn parse_from(&mut self) -> Result<Vec<Source>> {
        if self.consume_if(Token::From) { self.parse_sources(false) } else { Ok(Vec::new()) }
    }

    fn parse_show_measurements(&mut self) -> Result<Statement> {
        Ok(Statement::ShowMeasurements(ShowMeasurements {
            on: self.parse_show_on()?,
            source: self.parse_with_measurement()?,
            condition: self.parse_condition()?,
            sort_fields: self.parse_order_by()?,
            limit: self.parse_optional_count(Token::Limit)?,
            offset: self.parse_optional_count(Token::Offset)?,
        }))
    }

    /// Parses the optional `ON db[.rp]` of SHOW MEASUREMENTS, where either name may be `*`.
    fn parse_show_on(&mut self) -> Result<Option<ShowOn>> {
        if !self.consume_if(Token::On) {
            return Ok(None);
        }
        let database = self.parse_name_or_all()?;
        let retention_policy = if self.next_raw().token == Token::Dot {
            Some(self.parse_name_or_all()?)
        } else {
            self.unread();
            None
        };
        Ok(Some(ShowOn { database, retention_policy }))
    }

    fn parse_name_or_all(&mut self) -> Result<NameOrAll> {
        if self.consume_if(Token::Multiply) {
            Ok(NameOrAll::All)
        } else {
            Ok(NameOrAll::Name(self.parse_ident()?))
        }
    }

    fn parse_with_measurement(&mut self) -> Result<Option<Measurement>> {
        if !self.consume_if(Token::With) {
            return Ok(None);
        }
        self.expect(Token::Measurement)?;
        let operator = self.next();
        match operator.token {
            Token::Equal | Token::Matches => self.parse_measurement(),
            _ => Err(ParseError::expected(&operator, &["=", "=~"])),
        }
    }

    /// Parses SHOW SERIES. As in InfluxDB, `EXACT` without `CARDINALITY` is ignored.
    fn parse_show_series(&mut self) -> Result<Statement> {
        let exact = self.consume_if(Token::Exact);
        if self.consume_if(Token::Cardinality) {
            return self.parse_cardinality(CardinalityKind::Series, exact);
        }
        Ok(Statement::ShowSeries(ShowSeries {
            database: self.parse_on()?,
            sources: self.parse_from()?,
            condition: self.parse_condition()?,
            sort_fields: self.parse_order_by()?,
            limit: self.parse_optional_count(Token::Limit)?,
            offset: self.parse_optional_count(Token::Offset)?,
        }))
    }

    fn parse_show_tag_keys(&mut self) -> Result<Statement> {
        Ok(Statement::ShowTagKeys(ShowTagKeys {
            database: self.parse_on()?,
            sources: self.parse_from()?,
            keys: if self.consume_if(Token::With) { Some(self.parse_key_match()?) } else { None },
            condition: self.parse_condition()?,
            sort_fields: self.parse_order_by()?,
            limit: self.parse_optional_count(Token::Limit)?,
            offset: self.parse_optional_count(Token::Offset)?,
            slimit: self.parse_optional_count(Token::Slimit)?,
            soffset: self.parse_optional_count(Token::Soffset)?,
        }))
    }

    fn parse_show_tag_values(&mut self) -> Result<Statement> {
        let exact = self.consume_if(Token::Exact);
        if self.consume_if(Token::Cardinality) {
            return self.parse_cardinality(CardinalityKind::TagValues, exact);
        }
        Ok(Statement::ShowTagValues(ShowTagValues {
            database: self.parse_on()?,
            sources: self.parse_from()?,
            keys: self.parse_with_key()?,
            condition: self.parse_condition()?,
            sort_fields: self.parse_order_by()?,
            limit: self.parse_optional_count(Token::Limit)?,
            offset: self.parse_optional_count(Token::Offset)?,
        }))
    }

    fn parse_with_key(&mut self) -> Result<TagKeyMatch> {
        self.expect(Token::With)?;
        self.parse_key_match()
    }

    fn parse_key_match(&mut self) -> Result<TagKeyMatch> {
        self.expect(Token::Key)?;
        let operator = self.next();
        match operator.token {
            Token::In => {
                self.expect(Token::OpenParen)?;
                let keys = self.comma_separated(Self::parse_ident)?;
                self.expect(Token::CloseParen)?;
                Ok(TagKeyMatch::In(keys))
            }
            Token::Matches | Token::NotMatches => match self.parse_regex()? {
                Some(regex) if operator.token == Token::Matches => Ok(TagKeyMatch::Matches(regex)),
                Some(regex) => Ok(TagKeyMatch::NotMatches(regex)),
                None => Err(ParseError::expected(&self.next(), &["regex"])),
            },
            Token::Equal => Ok(TagKeyMatch::Equal(self.parse_ident()?)),
            Token::NotEqual => Ok(TagKeyMatch::NotEqual(self.parse_ident()?)),
            _ => Err(ParseError::expected(&operator, &["IN", "=", "=~"])),
        }
    }

    fn parse_show_field_keys(&mut self) -> Result<Statement> {
        Ok(Statement::ShowFieldKeys(ShowFieldKeys {
            database: self.parse_on()?,
            sources: self.parse_from()?,
            sort_fields: self.parse_order_by()?,
            limit: self.parse_optional_count(Token::Limit)?,
            offset: self.parse_optional_count(Token::Offset)?,
        }))
    }

    /// Parses a required `[EXACT] CARDINALITY …`.
    fn parse_required_cardinality(&mut self, subject: CardinalitySubject) -> Result<Statement> {
        let next = self.next();
        let exact = match next.token {
            Token::Exact => {
                self.expect(Token::Cardinality)?;
                true
            }
            Token::Cardinality => false,
            _ => return Err(ParseError::expected(&next, &["EXACT", "CARDINALITY"])),
        };
        self.parse_cardinality(CardinalityKind::Other(subject), exact)
    }

    fn parse_cardinality(&mut self, kind: CardinalityKind, exact: bool) -> Result<Statement> {
        let database = self.parse_on()?;
        let sources = self.parse_from()?;
        let subject = match kind {
            CardinalityKind::Series => CardinalitySubject::Series,
            CardinalityKind::TagValues => CardinalitySubject::TagValues(self.parse_with_key()?),
            CardinalityKind::Other(subject) => subject,
        };
        Ok(Statement::ShowCardinality(ShowCardinality {
            subject,
            exact,
            database,
            sources,
            condition: self.parse_condition()?,
            dimensions: self.parse_dimensions(false)?.0,
            limit: self.parse_optional_count(Token::Limit)?,
            offset: self.parse_optional_count(Token::Offset)?,
        }))
    }
}

/// The subject of a cardinality statement whose `WITH KEY` clause has not been parsed yet.
enum CardinalityKind {
    Series,
    TagValues,
    Other(CardinalitySubject),
}
