//! The RPC server: accepts connections, performs the handshake, and dispatches requests to a [`Service`].
//!
//! A rejected peer receives the reason, which is also logged at most once a minute. It never reaches the
//! service.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::model::NodeId;
use tidemark_net::pool::Pool;
use tidemark_net::rpc::server::{self, Request};
use tidemark_net::socket::{BoxStream, Listener, Stream};
use tidemark_runtime::Priority;

use super::handshake::{Greeter, ROOM};
use crate::cluster::{Answer, Call, CallError, Service};

/// Limit on connections that have not completed the handshake. Further ones are closed.
const STRANGERS_MAX: usize = 64;

/// Delay after a failed accept, because the process may be out of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// One core's RPC server.
pub struct Server {
    greeter: Greeter,
    /// The memory budget for inbound requests.
    memory: Pool,
    service: Rc<dyn Service>,
    strangers: Cell<usize>,
    /// Dropping this sender stops the accept loops.
    accepting: RefCell<Option<flume::Sender<()>>>,
    ended: flume::Receiver<()>,
    open: RefCell<Vec<Weak<server::Server>>>,
}

impl Server {
    pub fn start(greeter: Greeter, memory_bytes: u64, service: Rc<dyn Service>) -> Rc<Self> {
        let (strangers, open) = Default::default();
        let (accepting, ended) = flume::bounded(0);
        let accepting = RefCell::new(Some(accepting));
        let runtime = greeter.runtime.clone();
        let server = Rc::new(Self {
            greeter,
            memory: Pool::new(memory_bytes),
            service,
            strangers,
            accepting,
            ended,
            open,
        });
        let ticking = Rc::downgrade(&server);
        runtime.clone().spawn(Priority::Control, async move {
            loop {
                runtime.beat().await;
                let Some(server) = ticking.upgrade() else { return };
                server.each(server::Server::tick);
            }
        });
        server
    }

    /// Accepts connections until [`Self::finish`] is called.
    pub async fn accept<L: Listener>(self: Rc<Self>, listener: L) {
        let ended = async {
            let _ = self.ended.recv_async().await;
        };
        or(self.accept_all(&listener), ended).await;
    }

    async fn accept_all<L: Listener>(self: &Rc<Self>, listener: &L) {
        loop {
            let accepted = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.tell("accept", &error.to_string());
                    self.greeter.runtime.sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };
            if let Ok(stream) = listener.open(accepted)
                && self.strangers.get() < STRANGERS_MAX
            {
                self.strangers.set(self.strangers.get() + 1);
                self.greeter.runtime.spawn(Priority::Ingest, Rc::clone(self).greet(stream));
            }
        }
    }

    /// Stops accepting connections and signals peers to send no new requests. In-flight requests complete.
    pub fn finish(&self) {
        self.accepting.take();
        self.each(server::Server::finish);
    }

    fn each(&self, act: impl Fn(&server::Server)) {
        self.open.borrow_mut().retain(|open| open.strong_count() > 0);
        let open: Vec<_> = self.open.borrow().iter().filter_map(Weak::upgrade).collect();
        open.iter().for_each(|server| act(server));
    }

    fn tell(&self, who: &str, why: &str) {
        // Limit by reason only, because each retry comes from a different port.
        if self.greeter.access.told.is_new(why, self.greeter.runtime.wall_ns()) {
            tracing::warn!(peer = who, reason = why, "rejected a connection to the RPC port");
        }
    }

    async fn greet(self: Rc<Self>, stream: BoxStream) {
        let peer = stream.peer();
        let welcomed = self.greeter.welcome(stream).await;
        self.strangers.set(self.strangers.get() - 1);
        match welcomed {
            Ok((stream, agreed)) => {
                let served = Rc::clone(&self).serve(stream, NodeId(agreed.peer.node));
                self.greeter.spawn(agreed.lane, served);
            }
            Err(error) => self.tell(&peer.to_string(), &error.to_string()),
        }
    }

    async fn serve(self: Rc<Self>, stream: BoxStream, from: NodeId) {
        let (clock, memory, server) = (self.greeter.clock(), self.memory.clone(), Rc::clone(&self));
        let serve = move |request| server.answer(from, request);
        let (connection, moving) = server::Server::new(stream, ROOM, memory, clock, serve);
        let connection = Rc::new(connection);
        self.open.borrow_mut().push(Rc::downgrade(&connection));
        if let Err(error) = moving.await {
            tracing::debug!(node = from.0, %error, "inbound RPC connection failed");
        }
    }

    /// Spawns the handler for a request.
    fn answer(&self, from: NodeId, request: Request) {
        let Request { call, body, answer, memory } = request;
        let Some(call) = Call::from_number(call) else {
            return answer.pieces().refuse();
        };
        let served = self.service.serve(from, call, body, Box::new(Given(answer.pieces())));
        let runtime = self.greeter.runtime.clone();
        self.greeter.runtime.spawn(call.priority(), async move {
            let served = async {
                served.await;
                true
            };
            let is_whole = match call.is_question() {
                true => {
                    let given_up = answer.given_up();
                    or(served, async {
                        given_up.await;
                        false
                    })
                    .await
                }
                false => served.await,
            };
            if is_whole {
                answer.end();
            }
            drop(memory);
            if call.priority() == Priority::Query {
                runtime.rest();
            }
        });
    }
}

/// Adapts a response stream to the interface that a [`Service`] uses.
struct Given(server::Pieces);

impl Answer for Given {
    fn send(&mut self, piece: Vec<u8>) -> Pin<Box<dyn Future<Output = Result<(), CallError>> + '_>> {
        Box::pin(async move {
            let gone = || CallError::Unknown("the caller is no longer waiting for the response".to_owned());
            self.0.send(piece).await.then_some(()).ok_or_else(gone)
        })
    }

    fn unsupported(&mut self) {
        self.0.refuse();
    }
}
