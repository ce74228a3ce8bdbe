//! Connects the login of the TCP listener to the users of the HTTP API and to the audit log.

use std::rc::Rc;

use tidemark_net::socket::Peer;
use tidemark_runtime::PlainError;

use super::services::Services;
use crate::auth::audit::{Line, Outcome};
use crate::auth::caller::{AuthError, Caller};
use crate::auth::token;
use crate::input::login::{self, Authenticator, LoginLine};

/// Returns a login check that requires the privilege to write points to `database`.
pub(super) fn authenticator(services: &Rc<Services>, database: &str) -> Authenticator {
    let (services, database) = (Rc::clone(services), database.to_owned());
    Rc::new(move |peer, line| {
        let (services, database) = (Rc::clone(&services), database.clone());
        Box::pin(async move { authenticate(&services, &database, peer, line).await })
    })
}

async fn authenticate(
    services: &Services,
    database: &str,
    peer: Peer,
    line: LoginLine,
) -> Result<Caller, PlainError> {
    let (cores, audit) = (&services.cores, services.executor.audit());
    let result = match &line.user {
        Some(user) => services.credentials.check(cores, user, &line.secret).await,
        None => token::require(&cores.view().current(), &line.secret, cores.runtime().wall_ns()),
    };
    let caller = result.map_err(|failure| {
        if failure.cause != AuthError::Busy {
            let line = Line::tcp_login(peer).with_user(failure.user.as_deref(), failure.token.as_deref());
            audit.record_refusal(Outcome::LoginFailed, line.with_error(Some(&failure.cause.to_string())));
        }
        PlainError::new(failure.cause)
    })?;
    login::authorize(&caller.user, database).inspect_err(|error| {
        let line = Line::tcp_login(peer).with_user(Some(&caller.user), caller.token());
        audit.record_refusal(Outcome::Denied, line.with_error(Some(&error.to_string())));
    })?;
    Ok(caller)
}
