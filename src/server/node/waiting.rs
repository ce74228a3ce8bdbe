//! Serves HTTP on core 0 while the startup waits for other nodes, so that an operator can ask for the reason.
//!
//! A node that does not wait refuses connections until it has replayed its WAL.

use std::cell::RefCell;
use std::future::{pending, ready};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_config::Config;
use tidemark_net::budget::Budget;
use tidemark_net::http1::Connections;
use tidemark_net::socket::Listener;
use tidemark_net::socket::system::SocketListener;
use tidemark_runtime::{Priority, Runtime};

use super::accept::{self, ACCEPT_RETRY_DELAY};
use crate::http::waiting;

/// Most joins take less than this, and so never listen here.
const INITIAL_DELAY: Duration = Duration::from_secs(1);

/// How often the reason is checked afterwards.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Enough for probes and operators. Further connections are closed.
const CONNECTIONS_MAX: usize = 32;
const MEMORY_BYTES: u64 = 8 << 20;

/// Each connection gets one response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves `socket` once there is a reason for waiting. Never completes, and leaves the socket open when it is
/// dropped.
pub(super) async fn serve<T>(
    runtime: Runtime,
    config: &Config,
    socket: Option<&OwnedFd>,
    tls: Option<Arc<rustls::ServerConfig>>,
    address: String,
    waiting_for: Option<Rc<RefCell<Option<String>>>>,
) -> T {
    let Some((socket, waiting_for)) = socket.zip(waiting_for) else { return pending().await };
    runtime.sleep(INITIAL_DELAY).await;
    while waiting_for.borrow().is_none() {
        runtime.sleep(POLL_INTERVAL).await;
    }
    // The regular listener reports the error, should it persist.
    let Ok(listener) = socket.try_clone().and_then(SocketListener::tcp) else { return pending().await };
    let is_private = config.http.auth_enabled && config.http.ping_auth_enabled;
    let clock = runtime.clone();
    let budget = Budget::new(MEMORY_BYTES, u64::MAX);
    let server = Rc::new((Connections::new(budget, move || clock.monotonic_ms()), address, waiting_for));
    loop {
        let accepted = match listener.accept().await {
            Ok(accepted) if Rc::strong_count(&server) <= CONNECTIONS_MAX => accepted,
            refused => {
                drop(refused);
                runtime.sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let (server, tls, task_runtime) = (Rc::clone(&server), tls.clone(), runtime.clone());
        runtime.spawn(Priority::Ingest, async move {
            let (connections, address, waiting_for) = &*server;
            let served = async {
                let stream = accept::open(accepted, tls, connections.budget(), &task_runtime).await.ok()?;
                let served = connections.serve(stream, |_, request| {
                    let reason = waiting_for.borrow();
                    let reason =
                        reason.as_deref().map(|reason| if is_private { "see its log" } else { reason });
                    ready(waiting::respond(request.uri().path(), address, reason))
                });
                served.await.ok()
            };
            task_runtime.timeout(CONNECTION_TIMEOUT, served).await;
        });
    }
}
