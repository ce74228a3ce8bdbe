//! The interface between the RPC server and the code that handles requests.

use std::future::Future;
use std::pin::Pin;

use tidemark_engine::data::NodeId;
use tidemark_runtime::LocalFuture;

use super::error::RpcError;
use super::method::RpcMethod;

/// Handles inbound RPCs on one core.
pub(crate) trait Service: 'static {
    /// Handles one RPC, and completes after sending the last chunk. For a read-only method, the future is
    /// dropped if the caller cancels.
    fn serve(
        &self,
        from: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        responder: Box<dyn Responder>,
    ) -> LocalFuture<()>;

    /// Returns the size of a request once it is decompressed, for which it is charged before it is served.
    fn plain_len(&self, _: RpcMethod, body: &[u8]) -> usize {
        body.len()
    }
}

/// Sends the response to an RPC.
pub trait Responder {
    /// Sends a chunk, waiting for flow control credit. Fails if the caller has canceled. An empty chunk is
    /// ignored.
    fn send(&mut self, chunk: Vec<u8>) -> Pin<Box<dyn Future<Output = Result<(), RpcError>> + '_>>;

    /// Responds that this node does not support the method or cannot decode the request.
    fn unsupported(&mut self);

    /// Reports that a batch of a `Write` has been stored.
    fn record_stored(&mut self) {}
}
