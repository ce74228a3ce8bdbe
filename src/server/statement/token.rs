//! CREATE TOKEN and SHOW TOKENS, and the check that keeps secrets out of the metadata.

use std::slice;

use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::Statement;
use tidemark_influxql::find_token_secrets;
use tidemark_meta::{ClusterMeta, Command, MetaError, TokenInfo};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::{Cell, ResultSink, Series};

use super::{Environment, ddl};
use crate::auth::token;

/// Approximate CPU cost of listing one token, in nanoseconds.
const ROW_NS: u64 = 200;

/// Creates a token, and sends its secret. The command has the times, so that applying it reads no clock.
pub(super) async fn create(
    environment: &impl Environment,
    user: &str,
    name: &str,
    duration: Option<i64>,
    now: i64,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let too_long = || QueryError::statement("the token's duration is too long; use INF");
    let expires_at = duration.map(|duration| now.checked_add(duration).ok_or_else(too_long)).transpose()?;
    let secret = token::generate().map_err(QueryError::statement)?;
    let info = TokenInfo { name: name.to_owned(), hash: token::hash(&secret), created_at: now, expires_at };
    ddl::propose(environment, Command::CreateTokens { user: user.to_owned(), tokens: vec![info] }).await?;
    sink.series(Series::from_rows(b"", &["token"], vec![vec![Cell::text(secret)]])).await
}

/// Fails if a statement has the secret of an existing token, other than as a password or in the URL of a
/// subscription. The journal stores every proposed command, even one that fails.
pub(super) fn refuse_secrets(statement: &Statement, meta: &ClusterMeta) -> Result<()> {
    let is_known = |secret: &str| meta.users.by_token(&token::hash(secret)).is_some();
    // Formatting redacts exactly the places where a secret belongs.
    if meta.users.token_count() > 0 && find_token_secrets(&statement.to_string()).any(is_known) {
        return Err(QueryError::statement(
            "the statement contains the secret of a token, and would store it; use a name from SHOW TOKENS, \
             or drop the token first",
        ));
    }
    Ok(())
}

/// Lists the tokens of one user, or of all.
pub(super) async fn show(
    meta: &ClusterMeta,
    user: Option<&str>,
    yield_budget: &YieldBudget,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let users = match user {
        Some(name) => slice::from_ref(meta.users.by_name(name).ok_or(MetaError::UserNotFound)?),
        None => &meta.users[..],
    };
    let mut rows = Vec::new();
    for user in users {
        for token in &user.tokens {
            let (created, expires) =
                (Cell::Time(token.created_at), token.expires_at.map_or(Cell::Null, Cell::Time));
            rows.push(vec![
                Cell::text(user.name.as_str()),
                Cell::text(token.name.as_str()),
                created,
                expires,
            ]);
            yield_budget.consume(ROW_NS).await;
        }
    }
    sink.series(Series::from_rows(b"", &["user", "name", "created", "expires"], rows)).await
}
