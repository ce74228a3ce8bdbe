//! The InfluxQL language: tokens, syntax tree, parser and formatter.
//!
//! [`scanner`] turns text into tokens, [`parser`] builds the [`ast`], and [`display`] formats it as text
//! again. [`regex`] compiles regular expressions, [`redact`] keeps passwords out of logs, [`spans`]
//! classifies text for editors, and [`resolve`] applies a request's default names.
//!
//! This crate must not know about storage, cluster metadata or how statements are executed.

pub mod ast;
mod budget;
pub mod display;
pub mod duration;
mod error;
mod literals;
mod parameter;
mod parser;
mod points;
mod redact;
pub mod regex;
mod resolve;
mod scanner;
pub mod spans;
mod time_units;
mod token;

#[cfg(test)]
mod tests;

pub use ast::*;
pub use budget::MemoryBudget;
pub use display::{quote_ident, quote_string};
pub use error::{ParseError, truncate_for_error};
pub use literals::without_literals;
pub use parameter::{Parameter, Parameters};
pub use parser::{check_size, parse_expr, parse_query, parse_query_within, parse_statement};
pub use points::PointQuery;
pub use redact::{
    REDACTED, TOKEN_DIGITS, TOKEN_PREFIX, destination_path_prefix, find_token_secrets, has_secret_clause,
    is_public_destination_parameter, is_secret_parameter, is_token_secret, redact_destination,
    redact_passwords, redact_query, redact_tokens, redact_url,
};
pub use resolve::{NAME_BYTES_MAX, ResolvedStatement, bounded_name};

/// The InfluxDB version whose API Tidemark implements. Clients use it to decide which features they may use.
pub const INFLUXDB_VERSION: &str = "1.8.10";

/// Fuzz target. Checks that parsing never panics, and that parsed statements survive a display and parse
/// round trip.
pub fn fuzz(text: &str) {
    let _ = redact_passwords(text);
    let Ok(query) = parse_query(text, &Parameters::new()) else { return };
    for statement in &query.statements {
        // Statements with redacted passwords cannot round-trip.
        let is_redacted = match statement {
            Statement::CreateUser { .. } | Statement::SetPassword { .. } => true,
            Statement::CreateSubscription(ast::CreateSubscription { destinations, .. })
            | Statement::AlterSubscription(ast::AlterSubscription { destinations, .. }) => {
                destinations.iter().any(|url| redact_destination(url) != *url)
            }
            _ => false,
        };
        if !is_redacted {
            let text = statement.to_string();
            assert_eq!(
                parse_statement(&text).as_ref(),
                Ok(statement),
                "BUG: {text:?} parses as a different statement"
            );
        }
    }
}
