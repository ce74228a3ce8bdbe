//! The messages that travel through the mailboxes of the cores.

use tidemark_engine::Result;
use tidemark_engine::scan::request::ScanRequest;
use tidemark_memory::QueryAccount;
use tidemark_net::socket::system::AcceptedConnection;
use tidemark_query::encode::parallel::EncodeJob;

use super::request::{CoreReply, CoreRequest};
use super::scans::ScanBatch;

/// A message between cores.
pub(super) enum Message {
    Call {
        request: CoreRequest,
        reply: flume::Sender<CoreReply>,
        /// Cancellation signal. Set only for read-only requests.
        cancel: Option<flume::Receiver<()>>,
    },
    Scan {
        request: ScanRequest,
        account: QueryAccount,
        /// Whether the query has run long enough to be scheduled at lower priority.
        is_long: bool,
        batches: flume::Sender<Result<ScanBatch>>,
        /// A message on this channel, or its closing, cancels the scan.
        cancel: flume::Receiver<()>,
    },
    /// Rows of a large response to encode.
    Encode { jobs: flume::Receiver<EncodeJob>, is_long: bool },
    /// A scan is likely to follow. See [`super::Cores::prewake_scan_cores`].
    WakeForScan,
    /// A connection for this core to serve.
    Connection(AcceptedConnection),
}
