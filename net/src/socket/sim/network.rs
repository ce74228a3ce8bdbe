//! The hosts and addresses of a simulation, and the links between them.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::{Connecting, Connector, Faults, PipeListener, Wire};

/// A network of simulated nodes. Cheap to clone.
#[derive(Clone)]
pub struct Network(Rc<Inner>);

struct Inner {
    /// The seed of the next connection.
    seed: Cell<u64>,
    faults: Faults,
    listeners: RefCell<HashMap<SocketAddr, PipeListener>>,
    links: RefCell<HashMap<(IpAddr, IpAddr), Rc<Link>>>,
}

/// A one-way link between two hosts. While it is closed, traffic stalls without an error.
#[derive(Default)]
pub(crate) struct Link {
    is_closed: Cell<bool>,
    waiting: RefCell<Vec<Waker>>,
    wire: RefCell<Option<Wire>>,
}

impl Link {
    /// Returns whether the link is open. If not, the task is woken when it opens.
    pub(crate) fn is_open(&self, cx: &Context<'_>) -> bool {
        if self.is_closed.get() {
            self.waiting.borrow_mut().push(cx.waker().clone());
        }
        !self.is_closed.get()
    }

    pub(crate) fn wire(&self) -> Option<Wire> {
        self.wire.borrow().clone()
    }

    /// Waits until the link is open, and an empty packet has crossed it.
    async fn cross(&self) {
        poll_fn(|cx| if self.is_open(cx) { Poll::Ready(()) } else { Poll::Pending }).await;
        if let Some(wire) = self.wire() {
            wire.cross().await;
        }
    }
}

impl Network {
    pub fn new(seed: u64, faults: Faults) -> Self {
        let (listeners, links) = Default::default();
        Self(Rc::new(Inner { seed: Cell::new(seed), faults, listeners, links }))
    }

    /// Listens on `address`. Clones of the listener share incoming connections, as with `SO_REUSEPORT`.
    pub fn listen(&self, address: SocketAddr) -> PipeListener {
        let listener = PipeListener::default();
        self.0.listeners.borrow_mut().insert(address, listener.clone());
        listener
    }

    /// Removes the listener at `address`.
    pub fn stop_listening(&self, address: SocketAddr) {
        self.0.listeners.borrow_mut().remove(&address);
    }

    /// Returns a connector for connections from `host`.
    pub fn connector(&self, host: IpAddr) -> HostConnector {
        HostConnector { network: self.clone(), host }
    }

    /// Opens or closes the link from one host to another. The reverse direction is unaffected.
    pub fn set_link_open(&self, from: IpAddr, to: IpAddr, is_open: bool) {
        let link = self.link(from, to);
        link.is_closed.set(!is_open);
        link.waiting.take().into_iter().for_each(Waker::wake);
    }

    /// Routes what one host sends to another through `wire`, also on open connections. With `None`, bytes
    /// arrive at once. The reverse direction is unaffected.
    pub fn set_wire(&self, from: IpAddr, to: IpAddr, wire: Option<&Wire>) {
        self.link(from, to).wire.replace(wire.cloned());
    }

    fn link(&self, from: IpAddr, to: IpAddr) -> Rc<Link> {
        Rc::clone(self.0.links.borrow_mut().entry((from, to)).or_default())
    }
}

/// Opens connections from one host of a [`Network`].
pub struct HostConnector {
    network: Network,
    host: IpAddr,
}

impl Connector for HostConnector {
    fn connect(&self, address: SocketAddr) -> Connecting {
        let (network, host) = (self.network.clone(), self.host);
        Box::pin(async move {
            let links = [network.link(host, address.ip()), network.link(address.ip(), host)];
            for link in &links {
                link.cross().await;
            }
            let listener = network.0.listeners.borrow().get(&address).cloned();
            let listener = listener.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionRefused))?;
            let seed = network.0.seed.replace(network.0.seed.get() + 1);
            Ok(Box::new(listener.connect_over(seed, network.0.faults, Some(links))) as _)
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use futures_lite::future::{block_on, poll_once, zip};
    use futures_lite::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::socket::Listener;

    #[test]
    fn closed_link_delays_bytes_until_reopened() {
        block_on(async {
            let network = Network::new(1, Faults { delay_percent: 0, ..Faults::default() });
            let [client_host, server_host] = [1, 2].map(|host| IpAddr::from([10, 0, 0, host]));
            let address = SocketAddr::new(server_host, 8088);
            let connector = network.connector(client_host);
            assert_eq!(
                connector.connect(address).await.err().unwrap().kind(),
                io::ErrorKind::ConnectionRefused
            );
            let listener = network.listen(address);
            let (client, server) = zip(connector.connect(address), listener.accept()).await;
            let (mut client, mut server) = (client.unwrap(), server.unwrap());

            network.set_link_open(client_host, server_host, false);
            client.write_all(b"x").await.unwrap();
            let mut byte = [0];
            assert!(poll_once(server.read(&mut byte)).await.is_none());
            assert!(poll_once(connector.connect(address)).await.is_none());
            server.write_all(b"y").await.unwrap();
            assert_eq!(client.read(&mut byte).await.unwrap(), 1, "the reverse link is open");
            network.set_link_open(client_host, server_host, true);
            assert_eq!((server.read(&mut byte).await.unwrap(), byte), (1, *b"x"));
        });
    }
}
