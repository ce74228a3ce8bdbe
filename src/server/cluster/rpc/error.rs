//! The ways in which an RPC can fail, and whether the request may have taken effect.

/// The reason why an RPC has no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RpcError {
    /// The request was not sent and had no effect. It is safe to try another node.
    NotSent(String),
    /// The node has no room for the request now. It had no effect, and a retry may succeed.
    Busy,
    /// The request was sent but no response arrived. It may have taken effect.
    Unknown(String),
    /// The node does not support the request, probably because it runs a different release.
    Unsupported,
    /// The request exceeds the node's memory limit for inbound requests. It had no effect, and a retry cannot
    /// succeed.
    TooLarge,
}

impl std::fmt::Display for RpcError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotSent(reason) | Self::Unknown(reason) => f.write_str(reason),
            Self::Busy => f.write_str("the node has no memory available for the request"),
            Self::TooLarge => f.write_str("the request exceeds the node's request pool"),
            Self::Unsupported => {
                f.write_str("the node does not support this RPC; it may run a different release")
            }
        }
    }
}

impl std::error::Error for RpcError {}
