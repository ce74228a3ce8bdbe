//! Connections that still read the response after sending the request has failed.
//!
//! A server that rejects a request (401, 404, 413) may close the connection without reading a large body.
//! ureq would report the broken pipe, which looks retryable, instead of the rejection.

use std::io::ErrorKind;

use tidemark_trust::TlsConnector;
use ureq::Error;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, NextTimeout, TcpConnector, Transport,
};

pub(crate) fn connector(tls: TlsConnector) -> impl Connector {
    ().chain(TcpConnector::default()).chain(EarlyResponseConnector).chain(tls)
}

#[derive(Debug)]
struct EarlyResponseConnector;

impl<T: Transport> Connector<T> for EarlyResponseConnector {
    type Out = EarlyResponseTransport<T>;

    fn connect(&self, _: &ConnectionDetails, socket: Option<T>) -> Result<Option<Self::Out>, Error> {
        Ok(socket.map(|socket| EarlyResponseTransport { socket, is_closed: false }))
    }
}

/// Discards output once the server has closed the connection. The next read returns the server's response,
/// or fails if there is none.
#[derive(Debug)]
struct EarlyResponseTransport<T> {
    socket: T,
    is_closed: bool,
}

impl<T: Transport> Transport for EarlyResponseTransport<T> {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.socket.buffers()
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        if self.is_closed {
            return Ok(());
        }
        match self.socket.transmit_output(amount, timeout) {
            Err(Error::Io(error))
                if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) =>
            {
                self.is_closed = true;
                Ok(())
            }
            result => result,
        }
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.socket.await_input(timeout)
    }

    fn is_open(&mut self) -> bool {
        !self.is_closed && self.socket.is_open()
    }
}
