//! Keeps a listing going through a brief overload.
//!
//! Each page of a listing asks for memory again, on every node. Once the client has received rows, the
//! statement cannot start over, so it waits for that memory instead.

use std::time::Duration;

use tidemark_engine::{Error, Result};

use crate::cores::Cores;

/// Ten seconds in all, in which most queries end and free their memory.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const RETRIES_MAX: usize = 100;

pub(super) async fn with_retries<T, F: Future<Output = Result<T>>>(
    cores: &Cores,
    read_page: impl Fn() -> F,
) -> Result<T> {
    let mut retries = 0;
    loop {
        match read_page().await {
            Err(Error::Full { .. }) if retries < RETRIES_MAX && cores.account().is_committed() => {
                retries += 1
            }
            result => return result,
        }
        cores.runtime().sleep(RETRY_INTERVAL).await;
    }
}
