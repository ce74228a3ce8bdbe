//! Parses CREATE, ALTER, DROP, DELETE, GRANT, REVOKE and SET PASSWORD statements.

use super::*;
use crate::duration::format_duration;
use crate::redact::contains_token;

impl Parser<'_> {
    pub(super) fn parse_create(&mut self) -> Result<Statement> {
        let lexeme = self.next();
        match lexeme.token {
            Token::Continuous => {
                self.expect(Token::Query)?;
                self.parse_create_continuous_query()
            }
            Token::Database => self.parse_create_database(),
            Token::User => self.parse_create_user(),
            Token::Retention => {
                self.expect(Token::Policy)?;
                self.parse_create_retention_policy()
            }
            Token::Subscription => self.parse_create_subscription(),
            _ if lexeme.is_word("token") => self.parse_create_token(),
            _ => Err(ParseError::expected(
                &lexeme,
                &["CONTINUOUS", "DATABASE", "USER", "RETENTION", "SUBSCRIPTION"],
            )),
        }
    }

    pub(super) fn parse_drop(&mut self) -> Result<Statement> {
        let lexeme = self.next();
        match lexeme.token {
            Token::Continuous => {
                self.expect(Token::Query)?;
                let (name, database) = self.parse_name_on_database()?;
                Ok(Statement::DropContinuousQuery { name, database })
            }
            Token::Database => Ok(Statement::DropDatabase { name: self.parse_ident()? }),
            Token::Field => {
                let fields = self.comma_separated(Self::parse_ident)?;
                self.count_nodes(fields.len())?;
                self.expect(Token::From)?;
                Ok(Statement::DropField { fields, measurement: self.parse_ident()? })
            }
            Token::Measurement => Ok(Statement::DropMeasurement { name: self.parse_ident()? }),
            Token::Retention => {
                self.expect(Token::Policy)?;
                let (name, database) = self.parse_name_on_database()?;
                Ok(Statement::DropRetentionPolicy { name, database })
            }
            Token::Series => {
                let (sources, condition) = self.parse_delete_clauses(false)?;
                Ok(Statement::DropSeries(DropSeriesStatement { sources, condition }))
            }
            Token::Shard => Ok(Statement::DropShard { id: self.parse_id()? }),
            Token::Ident if lexeme.text.eq_ignore_ascii_case("loss") => {
                let id = if self.consume_if(Token::All) { None } else { Some(self.parse_id()?) };
                Ok(Statement::DropLoss { id })
            }
            Token::Ident if lexeme.text.eq_ignore_ascii_case("server") => {
                Ok(Statement::DropServer { id: self.parse_id()? })
            }
            Token::Subscription => {
                let (name, database, retention_policy) = self.parse_subscription_name()?;
                Ok(Statement::DropSubscription { name, database, retention_policy })
            }
            Token::User => Ok(Statement::DropUser { name: self.parse_ident()? }),
            _ if lexeme.is_word("token") => {
                let (name, user) = self.parse_token_name()?;
                Ok(Statement::DropToken { name, user })
            }
            _ => Err(ParseError::expected(
                &lexeme,
                &[
                    "CONTINUOUS",
                    "DATABASE",
                    "MEASUREMENT",
                    "RETENTION",
                    "SERIES",
                    "SHARD",
                    "SUBSCRIPTION",
                    "USER",
                ],
            )),
        }
    }

    /// Parses `name ON db`.
    fn parse_name_on_database(&mut self) -> Result<(String, String)> {
        let name = self.parse_ident()?;
        self.expect(Token::On)?;
        Ok((name, self.parse_ident()?))
    }

    // ------------------------------------------------------------------------------------------------ data

    pub(super) fn parse_delete(&mut self) -> Result<Statement> {
        let (sources, condition) = self.parse_delete_clauses(true)?;
        Ok(Statement::Delete(DeleteStatement { sources, condition }))
    }

    /// Parses `[FROM m] [WHERE c]`. At least one clause is required.
    fn parse_delete_clauses(&mut self, allows_policy: bool) -> Result<(Vec<Source>, Option<Expr>)> {
        let first = self.next();
        let mut sources = Vec::new();
        if first.token == Token::From {
            sources = self.parse_sources(false)?;
            for source in &sources {
                let Source::Measurement(measurement) = source else { continue };
                let unsupported = match measurement {
                    // The error text matches InfluxDB's.
                    Measurement { retention_policy: Some(_), .. } if !allows_policy => {
                        "retention policy not supported"
                    }
                    Measurement { database: Some(_), .. } => "database not supported",
                    _ => continue,
                };
                return Err(ParseError::at(Position::default(), unsupported));
            }
        } else {
            self.unread();
        }
        let condition = self.parse_condition()?;
        if sources.is_empty() && condition.is_none() {
            return Err(ParseError::expected(&first, &["FROM", "WHERE"]));
        }
        Ok((sources, condition))
    }

    // --------------------------------------------------------------------------------------------- databases

    fn parse_create_database(&mut self) -> Result<Statement> {
        let name = self.parse_ident()?;
        if !self.consume_if(Token::With) {
            return Ok(Statement::CreateDatabase(CreateDatabase { name, retention_policy: None }));
        }
        let first = self.next();
        if !matches!(first.token, Token::DurationKeyword | Token::Name | Token::Replication | Token::Shard)
            && !is_write_limit(&first)
        {
            return Err(ParseError::expected(&first, &["DURATION", "NAME", "REPLICATION", "SHARD"]));
        }
        self.unread();
        let mut policy = DatabaseRetentionPolicy::default();
        if self.consume_if(Token::DurationKeyword) {
            policy.duration = Some(self.parse_duration()?);
        }
        if self.consume_if(Token::Replication) {
            policy.replication = Some(self.parse_replication()?);
        }
        if self.consume_if(Token::Shard) {
            self.expect(Token::DurationKeyword)?;
            policy.shard_duration = self.parse_duration()?;
        }
        self.parse_write_limits(&mut policy.limits)?;
        if self.consume_if(Token::Name) {
            policy.name = Some(self.parse_ident()?);
        }
        Ok(Statement::CreateDatabase(CreateDatabase { name, retention_policy: Some(policy) }))
    }

    fn parse_create_retention_policy(&mut self) -> Result<Statement> {
        let (name, database) = self.parse_name_on_database()?;
        self.expect(Token::DurationKeyword)?;
        let duration = self.parse_duration()?;
        self.expect(Token::Replication)?;
        let replication = self.parse_replication()?;
        let shard_duration = if self.consume_if(Token::Shard) { self.parse_shard_duration()? } else { 0 };
        // InfluxDB's documentation has the limits before DEFAULT, and its parser has them after it.
        let mut limits = WriteLimitOptions::default();
        self.parse_write_limits(&mut limits)?;
        let default = self.consume_if(Token::Default);
        self.parse_write_limits(&mut limits)?;
        Ok(Statement::CreateRetentionPolicy(CreateRetentionPolicy {
            name,
            database,
            duration,
            replication,
            shard_duration,
            default,
            limits,
        }))
    }

    /// Parses `DURATION d`, rejecting `INF`.
    fn parse_shard_duration(&mut self) -> Result<i64> {
        self.expect(Token::DurationKeyword)?;
        let next = self.next();
        if next.token == Token::Inf {
            return Err(ParseError::at(next.position, "invalid duration INF for shard duration"));
        }
        self.unread();
        self.parse_duration()
    }

    /// Parses any `FUTURE LIMIT d` and `PAST LIMIT d` options.
    fn parse_write_limits(&mut self, limits: &mut WriteLimitOptions) -> Result<()> {
        loop {
            let lexeme = self.next();
            if !is_write_limit(&lexeme) {
                self.unread();
                return Ok(());
            }
            let limit = if lexeme.is_word("future") { &mut limits.future } else { &mut limits.past };
            if limit.is_some() {
                let message = format!("found duplicate {} option", lexeme.text.to_ascii_uppercase());
                return Err(ParseError::at(lexeme.position, &message));
            }
            self.expect(Token::Limit)?;
            *limit = Some(self.parse_duration()?);
        }
    }

    pub(super) fn parse_alter_database(&mut self) -> Result<Statement> {
        let name = self.parse_ident()?;
        if self.consume_if(Token::Series) {
            self.expect(Token::Limit)?;
            return Ok(Statement::SetSeriesLimit { database: name, max: self.parse_id()? });
        }
        if !self.consume_word("rename") {
            return Err(ParseError::expected(&self.next(), &["RENAME", "SERIES"]));
        }
        self.expect(Token::To)?;
        Ok(Statement::RenameDatabase { name, new_name: self.parse_ident()? })
    }

    pub(super) fn parse_alter_retention_policy(&mut self) -> Result<Statement> {
        let name = if self.consume_if(Token::Default) { "default".into() } else { self.parse_ident()? };
        self.expect(Token::On)?;
        let database = self.parse_ident()?;
        if self.consume_word("rename") {
            self.expect(Token::To)?;
            return Ok(Statement::RenameRetentionPolicy { name, database, new_name: self.parse_ident()? });
        }
        let mut alter = AlterRetentionPolicy {
            name,
            database,
            duration: None,
            replication: None,
            shard_duration: None,
            default: false,
            limits: WriteLimitOptions::default(),
        };
        let mut seen_options = Vec::new();
        loop {
            self.parse_write_limits(&mut alter.limits)?;
            let lexeme = self.next();
            if seen_options.contains(&lexeme.token) {
                let message = format!("found duplicate {} option", lexeme.token.name());
                return Err(ParseError::at(lexeme.position, &message));
            }
            match lexeme.token {
                Token::DurationKeyword => alter.duration = Some(self.parse_duration()?),
                Token::Replication => alter.replication = Some(self.parse_replication()?),
                Token::Shard => alter.shard_duration = Some(self.parse_shard_duration()?),
                Token::Default => alter.default = true,
                _ if seen_options.is_empty() && alter.limits.is_empty() => {
                    return Err(ParseError::expected(
                        &lexeme,
                        &["DURATION", "REPLICATION", "SHARD", "DEFAULT"],
                    ));
                }
                _ => {
                    self.unread();
                    return Ok(Statement::AlterRetentionPolicy(alter));
                }
            }
            seen_options.push(lexeme.token);
        }
    }

    // ------------------------------------------------------------------------------------ continuous queries

    fn parse_create_continuous_query(&mut self) -> Result<Statement> {
        let (name, database) = self.parse_name_on_database()?;
        let (mut resample_every, mut resample_for) = (0, 0);
        if self.consume_if(Token::Resample) {
            if self.consume_if(Token::Every) {
                resample_every = self.parse_finite_duration()?;
            }
            if self.consume_if(Token::For) {
                resample_for = self.parse_finite_duration()?;
            }
            if resample_every == 0 && resample_for == 0 {
                return Err(ParseError::expected(&self.next(), &["EVERY", "FOR"]));
            }
        }
        self.expect_all(&[Token::Begin, Token::Select])?;
        let select = self.parse_select(true)?;
        let interval = match select.group_by_interval() {
            Ok(None) if !select.is_raw() => return Err(self.missing_interval_error(None)),
            Err(reason) if !select.is_raw() => return Err(self.missing_interval_error(Some(reason))),
            interval => interval,
        };
        self.expect(Token::EndKeyword)?;
        let interval = interval.map_err(ParseError::new)?.unwrap_or(0);
        // Otherwise no run would fall on the end of a window, and its result would stay incomplete.
        if select.has_calendar_windows() && resample_every > 0 && crate::duration::DAY % resample_every != 0 {
            return Err(ParseError::new("with calendar windows, the EVERY duration must divide a day"));
        }
        let minimum = if resample_every > interval { resample_every } else { interval };
        if resample_for != 0 && minimum > resample_for {
            return Err(ParseError::new(format!(
                "FOR duration must be >= GROUP BY time duration: must be a minimum of {}, got {}",
                format_duration(minimum),
                format_duration(resample_for)
            )));
        }
        Ok(Statement::CreateContinuousQuery(CreateContinuousQuery {
            name,
            database,
            resample_every,
            resample_for,
            select: Box::new(select),
        }))
    }

    /// Returns the error for a missing interval, pointing at the last token of the SELECT.
    fn missing_interval_error(&mut self, reason: Option<&'static str>) -> ParseError {
        self.unread();
        self.unread();
        let last = self.next();
        match reason {
            Some(reason) => ParseError::expected(&last, &["GROUP BY time(...)", reason]),
            None => ParseError::expected(&last, &["GROUP BY time(...)"]),
        }
    }

    // ----------------------------------------------------------------------------------------- subscriptions

    fn parse_create_subscription(&mut self) -> Result<Statement> {
        let (name, database, retention_policy) = self.parse_subscription_name()?;
        self.expect(Token::Destinations)?;
        let lexeme = self.next();
        let mode = match lexeme.token {
            Token::All => SubscriptionMode::All,
            Token::Any => SubscriptionMode::Any,
            _ => return Err(ParseError::expected(&lexeme, &["ALL", "ANY"])),
        };
        let destinations = self.comma_separated(Self::parse_string)?;
        let is_durable = self.consume_word("durable");
        if is_durable && mode == SubscriptionMode::Any {
            return Err(ParseError::at(lexeme.position, "a durable subscription needs DESTINATIONS ALL"));
        }
        Ok(Statement::CreateSubscription(CreateSubscription {
            name,
            database,
            retention_policy,
            mode,
            destinations,
            is_durable,
        }))
    }

    pub(super) fn parse_alter_subscription(&mut self) -> Result<Statement> {
        let (name, database, retention_policy) = self.parse_subscription_name()?;
        self.expect_all(&[Token::Destinations, Token::All])?;
        let destinations = self.comma_separated(Self::parse_string)?;
        // Only a durable subscription can be altered, so the word is optional.
        self.consume_word("durable");
        Ok(Statement::AlterSubscription(AlterSubscription { name, database, retention_policy, destinations }))
    }

    /// Parses `name ON db.rp`.
    fn parse_subscription_name(&mut self) -> Result<(String, String, String)> {
        let (name, database) = self.parse_name_on_database()?;
        let dot = self.next_raw();
        if dot.token != Token::Dot {
            return Err(ParseError::expected(dot, &["."]));
        }
        Ok((name, database, self.parse_ident()?))
    }

    // ------------------------------------------------------------------------------------------------ users

    fn parse_create_user(&mut self) -> Result<Statement> {
        let name = self.parse_ident()?;
        self.is_after_user_name = true;
        self.expect_all(&[Token::With, Token::Password])?;
        let password = self.parse_string()?;
        let admin = self.consume_if(Token::With);
        if admin {
            self.expect_all(&[Token::All, Token::Privileges])?;
        }
        Ok(Statement::CreateUser { name, password, admin })
    }

    pub(super) fn parse_set_password(&mut self) -> Result<Statement> {
        let name = self.parse_ident()?;
        self.is_after_user_name = true;
        self.expect(Token::Equal)?;
        Ok(Statement::SetPassword { name, password: self.parse_string()? })
    }

    fn parse_create_token(&mut self) -> Result<Statement> {
        let (name, user) = self.parse_token_name()?;
        let mut duration = None;
        if self.consume_if(Token::With) {
            self.expect(Token::DurationKeyword)?;
            if !self.consume_if(Token::Inf) {
                duration = Some(self.parse_finite_duration()?);
            }
        }
        // Elsewhere 0 means infinite. Here, a miscalculated lifetime must not make a permanent token.
        if duration.is_some_and(|duration| duration <= 0) {
            return Err(ParseError::new("the duration of a token must be positive, or INF"));
        }
        Ok(Statement::CreateToken { name, user, duration })
    }

    /// Parses `name FOR user`.
    fn parse_token_name(&mut self) -> Result<(String, String)> {
        let name = self.next_of(Token::Ident, "identifier")?;
        if contains_token(&name.text) {
            let message = "found a token's secret, expected its name (see SHOW TOKENS)";
            return Err(ParseError::at(name.position, message));
        }
        self.expect(Token::For)?;
        Ok((name.text.into_owned(), self.parse_ident()?))
    }

    fn parse_privilege(&mut self) -> Result<Privilege> {
        let lexeme = self.next();
        match lexeme.token {
            Token::Read => Ok(Privilege::Read),
            Token::Write => Ok(Privilege::Write),
            _ if lexeme.is_word("append") => Ok(Privilege::Append),
            Token::All => {
                self.consume_if(Token::Privileges);
                Ok(Privilege::All)
            }
            _ => Err(ParseError::expected(&lexeme, &["READ", "WRITE", "ALL [PRIVILEGES]"])),
        }
    }

    pub(super) fn parse_grant(&mut self) -> Result<Statement> {
        let privilege = self.parse_privilege()?;
        let next = self.next();
        match next.token {
            Token::On => {
                let database = self.parse_ident()?;
                self.expect(Token::To)?;
                Ok(Statement::Grant { privilege, database, user: self.parse_ident()? })
            }
            Token::To if privilege == Privilege::All => {
                Ok(Statement::GrantAdmin { user: self.parse_ident()? })
            }
            _ if privilege == Privilege::All => Err(ParseError::expected(&next, &["ON", "TO"])),
            _ => Err(ParseError::expected(&next, &["ON"])),
        }
    }

    pub(super) fn parse_revoke(&mut self) -> Result<Statement> {
        let privilege = self.parse_privilege()?;
        let next = self.next();
        match next.token {
            Token::On => {
                let database = self.parse_ident()?;
                self.expect(Token::From)?;
                Ok(Statement::Revoke { privilege, database, user: self.parse_ident()? })
            }
            Token::From if privilege == Privilege::All => {
                Ok(Statement::RevokeAdmin { user: self.parse_ident()? })
            }
            _ if privilege == Privilege::All => Err(ParseError::expected(&next, &["ON", "FROM"])),
            _ => Err(ParseError::expected(&next, &["ON"])),
        }
    }
}

fn is_write_limit(lexeme: &Lexeme) -> bool {
    lexeme.is_word("future") || lexeme.is_word("past")
}
