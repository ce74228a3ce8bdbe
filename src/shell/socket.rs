//! TCP and Unix socket transports with interruptible reads. A read blocks for a short interval at a time,
//! then checks for Ctrl-C and the timeout. Ctrl-C closes the connection, which makes the server cancel the
//! query.

use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};

use super::interrupt::Interrupt;

/// How often a blocked read checks for Ctrl-C and the timeout.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a socket may make no progress before its [`Watchdog`] pings the node.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time to wait for a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The error kind of a read after Ctrl-C. `ErrorKind::Interrupted` would make readers retry.
const INTERRUPTED: ErrorKind = ErrorKind::ConnectionAborted;

/// The interrupt flag and progress callback that a connection's sockets poll while they wait.
#[derive(Clone, Default)]
pub struct WaitHooks {
    pub interrupt: Interrupt,
    on_poll: Arc<Mutex<Option<Box<dyn FnMut() + Send>>>>,
}

impl WaitHooks {
    pub(crate) fn new(interrupt: Interrupt) -> Self {
        Self { interrupt, on_poll: Arc::default() }
    }

    /// Sets or clears the callback that runs at every poll.
    pub(crate) fn set_poll_callback(&self, callback: Option<Box<dyn FnMut() + Send>>) {
        if let Ok(mut on_poll) = self.on_poll.lock() {
            *on_poll = callback;
        }
    }

    /// Fails if the user pressed Ctrl-C. Otherwise runs the progress callback.
    fn poll(&self) -> io::Result<()> {
        if self.interrupt.is_set() {
            return Err(io::Error::new(INTERRUPTED, "interrupted"));
        }
        if let Ok(mut on_poll) = self.on_poll.lock()
            && let Some(callback) = on_poll.as_mut()
        {
            callback();
        }
        Ok(())
    }
}

impl fmt::Debug for WaitHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WaitHooks")
    }
}

/// The payload of the I/O error with which a [`Watchdog`] abandons a request.
#[derive(Debug)]
pub(crate) struct NodeHung;

impl fmt::Display for NodeHung {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the node has stopped responding")
    }
}

impl std::error::Error for NodeHung {}

/// Tells a hung node from a slow request, by pinging the node while a socket makes no progress.
#[derive(Debug, Clone)]
pub(crate) struct Watchdog {
    pub agent: ureq::Agent,
    pub url: String,
    pub timeout: Duration,
}

impl Watchdog {
    /// Fails if the node hangs. `last_seen` is when the node last made progress or responded to a ping.
    fn check(&self, last_seen: &mut Instant) -> io::Result<()> {
        if last_seen.elapsed() < WATCHDOG_INTERVAL {
            return Ok(());
        }
        let is_hung =
            match self.agent.get(&self.url).config().timeout_global(Some(self.timeout)).build().call() {
                Err(ureq::Error::Timeout(_)) => true,
                // A node that is shutting down refuses connections, but still finishes its requests.
                Err(ureq::Error::Io(error)) => matches!(
                    error.kind(),
                    ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable
                ),
                _ => false,
            };
        *last_seen = Instant::now();
        if is_hung { Err(io::Error::other(NodeHung)) } else { Ok(()) }
    }
}

/// Opens TCP or Unix sockets for the HTTP client.
#[derive(Debug)]
pub(crate) struct SocketConnector {
    /// If set, connect to this Unix socket instead of the URL's host.
    pub unix: Option<PathBuf>,
    pub wait_hooks: WaitHooks,
    pub watchdog: Option<Watchdog>,
}

impl Connector<()> for SocketConnector {
    type Out = SocketTransport;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        _: Option<()>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        let socket = match &self.unix {
            Some(path) => Socket::Unix(UnixStream::connect(path)?),
            None => connect_tcp(details)?,
        };
        socket.set_read_timeout(POLL_INTERVAL)?;
        if let (Socket::Tcp(stream), Some(_)) = (&socket, &self.watchdog) {
            stream.set_write_timeout(Some(POLL_INTERVAL))?;
        }
        let buffers =
            LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(SocketTransport {
            socket,
            buffers,
            wait_hooks: self.wait_hooks.clone(),
            watchdog: self.watchdog.clone(),
        }))
    }
}

/// Connects to the first resolved address that accepts the connection.
fn connect_tcp(details: &ConnectionDetails<'_>) -> Result<Socket, ureq::Error> {
    let timeout = details.timeout.not_zero().map_or(CONNECT_TIMEOUT, |after| (*after).min(CONNECT_TIMEOUT));
    let mut last_error = io::Error::new(ErrorKind::NotFound, "the host name did not resolve to any address");
    for address in &details.addrs {
        match TcpStream::connect_timeout(address, timeout) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                return Ok(Socket::Tcp(stream));
            }
            Err(error) => last_error = error,
        }
    }
    Err(ureq::Error::Io(last_error))
}

enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Socket {
    fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.set_read_timeout(Some(timeout)),
            Self::Unix(stream) => stream.set_read_timeout(Some(timeout)),
        }
    }

    fn set_nonblocking(&self, nonblocking: bool) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.set_nonblocking(nonblocking),
            Self::Unix(stream) => stream.set_nonblocking(nonblocking),
        }
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.read(buffer),
            Self::Unix(stream) => stream.read(buffer),
        }
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.write_all(bytes),
            Self::Unix(stream) => stream.write_all(bytes),
        }
    }
}

pub(crate) struct SocketTransport {
    socket: Socket,
    buffers: LazyBuffers,
    wait_hooks: WaitHooks,
    watchdog: Option<Watchdog>,
}

impl fmt::Debug for SocketTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SocketTransport")
    }
}

impl Transport for SocketTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, _: NextTimeout) -> Result<(), ureq::Error> {
        self.wait_hooks.poll()?;
        let mut output = &self.buffers.output()[..amount];
        let (Socket::Tcp(stream), Some(watchdog)) = (&mut self.socket, &self.watchdog) else {
            return Ok(self.socket.write_all(output)?);
        };
        let mut last_seen = Instant::now();
        while !output.is_empty() {
            match stream.write(output) {
                Ok(0) => return Err(io::Error::from(ErrorKind::WriteZero).into()),
                Ok(count) => (output, last_seen) = (&output[count..], Instant::now()),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    self.wait_hooks.poll()?;
                    watchdog.check(&mut last_seen)?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        let limit = timeout.not_zero().map(|after| *after);
        let started = Instant::now();
        let mut last_seen = started;
        loop {
            self.wait_hooks.poll()?;
            match self.socket.read(self.buffers.input_append_buf()) {
                Ok(count) => {
                    self.buffers.input_appended(count);
                    return Ok(count > 0);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    if limit.is_some_and(|limit| started.elapsed() >= limit) {
                        return Err(ureq::Error::Timeout(timeout.reason));
                    }
                    // A short limit, such as that of a probe, expires before a ping would.
                    if let Some(watchdog) = &self.watchdog
                        && limit.is_none_or(|limit| limit > watchdog.timeout)
                    {
                        watchdog.check(&mut last_seen)?;
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns whether the socket can be reused. Unexpected data or end of file makes it unusable.
    fn is_open(&mut self) -> bool {
        let probe = |socket: &mut Socket| -> io::Result<bool> {
            socket.set_nonblocking(true)?;
            let is_idle = match socket.read(&mut [0]) {
                Err(error) => error.kind() == ErrorKind::WouldBlock,
                Ok(_) => false,
            };
            socket.set_nonblocking(false)?;
            Ok(is_idle)
        };
        probe(&mut self.socket).unwrap_or(false)
    }
}
