//! Connection handshake: identifies the nodes, negotiates the protocol version and verifies the shared
//! secret. It also sets the connection's traffic class: low latency or bulk.
//!
//! Both sides send a hello message with this layout. Integers are little-endian.
//!
//! ```text
//!  0   8  "TIDEMARK"
//!  8  u16 lowest protocol version; in the reply, the negotiated version
//! 10  u16 highest protocol version; in the reply, the negotiated version
//! 12  u8  traffic class: 0 = low latency, 1 = bulk
//! 13  u8  1 if the sender has a shared secret and will send a proof
//! 14  u16 rejection code, or 0 if the connection is accepted
//! 16  u64 cluster ID, or 0 if not assigned yet
//! 24  u64 sender's node ID, or 0 if not assigned yet
//! 32  u64 node ID that the sender expects to reach, or 0 for any
//! 40  u64 feature bits (none defined yet); in the reply, those that both sides support
//! 48  i64 sender's wall clock, in nanoseconds since the Unix epoch
//! 56  16  random nonce
//! 72  u32 limit on in-flight request bytes
//! 76  u32 limit on in-flight urgent request bytes
//! 80  u32 n: length of the extension, at most 1,024
//! 84  n   extension: the sender's incarnation as a u64, if it has one. Further bytes are ignored.
//! 84+n u32 crc32c of all preceding bytes
//! ```
//!
//! A proof is the HMAC-SHA-256 of the role string ("dialler " for the client, "acceptor" for the server) and
//! both hello messages. It authenticates the peer. Only TLS protects against tampering in transit.

use std::fmt;

use ring::hmac;

/// Protocol versions that this build supports. Release 0.1.1 has version 1, whose replication differs.
const VERSIONS: std::ops::RangeInclusive<u16> = 2..=2;

const MAGIC: &[u8; 8] = b"TIDEMARK";
const FIXED_BYTES: usize = 84;
const EXTENSION_BYTES_MAX: usize = 1024;
const CHECKSUM_BYTES: usize = 4;
const PROOF_BYTES: usize = 32;

/// Nodes whose clocks differ by more than this reject each other, because clocks determine which write wins.
pub const CLOCK_SKEW_MAX_NS: u64 = 300_000_000_000;

/// The traffic class of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficClass {
    /// Latency-sensitive calls.
    LowLatency,
    /// Large transfers that may saturate the connection.
    Bulk,
}

/// Limits on the total size of in-flight requests that a node accepts on one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLimits {
    /// Limit for normal requests.
    pub request_bytes: u32,
    /// Separate limit for urgent requests, so that they never wait for normal ones.
    pub urgent_bytes: u32,
}

/// The information that a node sends about itself in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandshakeInfo {
    /// 0 if the node has not joined a cluster yet.
    pub cluster: u64,
    /// 0 if the node has no ID yet.
    pub node: u64,
    /// The random ID of the sender's process, or 0 if it has none yet.
    pub incarnation: u64,
    pub wall_ns: i64,
    pub limits: RequestLimits,
    pub nonce: [u8; 16],
}

/// The secret shared by all nodes of a cluster.
#[derive(Clone)]
pub struct Secret {
    key: hmac::Key,
    /// Verifies the proofs of peers during a rotation, but never signs.
    accepted: Option<hmac::Key>,
}

impl Secret {
    pub fn new(secret: &[u8]) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, secret), accepted: None }
    }

    /// Also accepts peers that prove knowledge of `other`.
    #[must_use]
    pub fn also_accepting(self, other: &[u8]) -> Self {
        Self { accepted: Some(Self::new(other).key), ..self }
    }

    fn verifies(&self, input: &[u8], proof: &[u8]) -> bool {
        std::iter::once(&self.key).chain(&self.accepted).any(|key| hmac::verify(key, input, proof).is_ok())
    }
}

/// The reason that a handshake failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum HandshakeError {
    Version,
    Cluster,
    Node,
    /// The server has no node ID yet. Sent as `Node`; the ID in the reply tells them apart.
    Starting,
    Clock,
    /// Only one side has a shared secret.
    MissingSecret,
    Secret,
    /// The peer does not speak this protocol.
    WrongProtocol,
    Corrupt,
    /// A rejection code from a later protocol version.
    Other(u16),
}

impl HandshakeError {
    const WIRE_CODES: [Self; 6] =
        [Self::Version, Self::Cluster, Self::Node, Self::Clock, Self::MissingSecret, Self::Secret];

    /// Returns the rejection code sent to the peer, or 0 if this error is never sent.
    fn number(self) -> u16 {
        match self {
            Self::Other(number) => number,
            Self::Starting => Self::Node.number(),
            error => Self::WIRE_CODES
                .iter()
                .position(|candidate| *candidate == error)
                .map_or(0, |at| at as u16 + 1),
        }
    }

    /// Returns the error for a server that has the ID `found` instead of the expected one.
    fn unexpected_node(found: u64) -> Self {
        if found == 0 { Self::Starting } else { Self::Node }
    }

    fn from_number(number: u16) -> Self {
        Self::WIRE_CODES.get(usize::from(number).wrapping_sub(1)).copied().unwrap_or(Self::Other(number))
    }
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Version => {
                "the two nodes have no protocol version in common; to upgrade from release 7031218, stop all \
                 nodes, upgrade them, and start them again"
            }
            Self::Cluster => "the peer belongs to a different cluster",
            Self::Node => "a different node now uses this address",
            Self::Starting => "the node at this address is still starting or joining",
            Self::Clock => "the clocks of the two nodes differ by more than five minutes",
            Self::MissingSecret => "only one of the two nodes has a shared secret (nodes.shared-secret)",
            Self::Secret => "the two nodes have different secrets (nodes.shared-secret)",
            Self::WrongProtocol => {
                "the peer does not speak the RPC protocol; check that TLS is enabled on both nodes or \
                 on neither"
            }
            Self::Corrupt => "the handshake message was corrupted in transit",
            Self::Other(number) => {
                return write!(f, "the peer rejected the handshake with unknown code {number}");
            }
        })
    }
}

impl std::error::Error for HandshakeError {}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Hello {
    /// The lowest and highest supported protocol version.
    versions: (u16, u16),
    traffic_class: TrafficClass,
    has_proof: bool,
    rejection_code: u16,
    expected_node: u64,
    identity: HandshakeInfo,
}

impl Hello {
    fn encode(&self) -> Vec<u8> {
        let Self { versions, traffic_class, has_proof, rejection_code, expected_node, identity } = self;
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&versions.0.to_le_bytes());
        out.extend_from_slice(&versions.1.to_le_bytes());
        out.extend_from_slice(&[u8::from(*traffic_class == TrafficClass::Bulk), u8::from(*has_proof)]);
        out.extend_from_slice(&rejection_code.to_le_bytes());
        for number in [identity.cluster, identity.node, *expected_node, 0, identity.wall_ns as u64] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&identity.nonce);
        let extension = if identity.incarnation == 0 { &[][..] } else { &identity.incarnation.to_le_bytes() };
        for number in [identity.limits.request_bytes, identity.limits.urgent_bytes, extension.len() as u32] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(extension);
        let checksum = crc32c::crc32c(&out);
        out.extend_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Decodes a hello message. `bytes` must have the length that the message declares.
    fn decode(bytes: &[u8]) -> Result<Self, HandshakeError> {
        let (body, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(HandshakeError::Corrupt)?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
            return Err(HandshakeError::Corrupt);
        }
        let mut rest = body.get(MAGIC.len()..).unwrap_or_default();
        let mut read_int = |bytes: usize| -> Result<u64, HandshakeError> {
            let (field, after) = rest.split_at_checked(bytes).ok_or(HandshakeError::Corrupt)?;
            rest = after;
            Ok(field.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
        };
        let versions = (read_int(2)? as u16, read_int(2)? as u16);
        let traffic_class = if read_int(1)? == 1 { TrafficClass::Bulk } else { TrafficClass::LowLatency };
        let (has_proof, rejection_code) = (read_int(1)? == 1, read_int(2)? as u16);
        let (cluster, node, expected_node, _features) =
            (read_int(8)?, read_int(8)?, read_int(8)?, read_int(8)?);
        let wall_ns = read_int(8)? as i64;
        let mut nonce = [0; 16];
        nonce[..8].copy_from_slice(&read_int(8)?.to_le_bytes());
        nonce[8..].copy_from_slice(&read_int(8)?.to_le_bytes());
        let limits = RequestLimits { request_bytes: read_int(4)? as u32, urgent_bytes: read_int(4)? as u32 };
        let incarnation = if read_int(4)? >= 8 { read_int(8)? } else { 0 };
        let identity = HandshakeInfo { cluster, node, incarnation, wall_ns, limits, nonce };
        Ok(Self { versions, traffic_class, has_proof, rejection_code, expected_node, identity })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Client,
    Server,
}

/// The input that the handshake expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedInput {
    Hello,
    /// The extension and checksum that follow the fixed part, with their total length.
    HelloTail(usize),
    Proof,
    Nothing,
}

/// Handshake state machine for one side of a connection. The caller alternates between sending the result of
/// [`take_output`](Self::take_output) and reading exactly [`bytes_needed`](Self::bytes_needed) bytes.
pub struct Handshake {
    role: Role,
    local: Hello,
    secret: Option<Secret>,
    expect: ExpectedInput,
    output: Vec<u8>,
    /// Both encoded hello messages, the client's first.
    transcript: Vec<u8>,
    /// The bytes of the peer's hello message received so far.
    received: Vec<u8>,
    peer: Option<Hello>,
}

/// The result of a successful handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandshakeOutcome {
    pub traffic_class: TrafficClass,
    pub peer: HandshakeInfo,
}

impl Handshake {
    /// Starts the client side. `expected_node` is the ID of the node to reach, or 0 for any node.
    pub fn dial(
        identity: HandshakeInfo,
        secret: Option<Secret>,
        traffic_class: TrafficClass,
        expected_node: u64,
    ) -> Self {
        let mut handshake = Self::new(Role::Client, identity, secret, traffic_class, expected_node);
        handshake.output = handshake.local.encode();
        handshake.transcript = handshake.output.clone();
        handshake
    }

    /// Starts the server side.
    pub fn accept(identity: HandshakeInfo, secret: Option<Secret>) -> Self {
        Self::new(Role::Server, identity, secret, TrafficClass::LowLatency, 0)
    }

    fn new(
        role: Role,
        identity: HandshakeInfo,
        secret: Option<Secret>,
        traffic_class: TrafficClass,
        expected_node: u64,
    ) -> Self {
        let versions = (*VERSIONS.start(), *VERSIONS.end());
        let local = Hello {
            versions,
            traffic_class,
            has_proof: secret.is_some(),
            rejection_code: 0,
            expected_node,
            identity,
        };
        let (output, transcript, received, peer) = Default::default();
        Self { role, local, secret, expect: ExpectedInput::Hello, output, transcript, received, peer }
    }

    /// Takes the bytes to send now. They must be sent even after an error, because they may hold the
    /// rejection.
    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// Returns the number of bytes to read next, or 0 if the handshake is complete.
    pub fn bytes_needed(&self) -> usize {
        match self.expect {
            ExpectedInput::Hello => FIXED_BYTES,
            ExpectedInput::HelloTail(bytes) => bytes,
            ExpectedInput::Proof => PROOF_BYTES,
            ExpectedInput::Nothing => 0,
        }
    }

    /// Processes input, which must be exactly [`bytes_needed`](Self::bytes_needed) bytes long.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<(), HandshakeError> {
        match self.expect {
            ExpectedInput::Hello => {
                if !bytes.starts_with(MAGIC) {
                    return Err(HandshakeError::WrongProtocol);
                }
                let extension_len =
                    bytes.last_chunk::<4>().map_or(0, |bytes| u32::from_le_bytes(*bytes) as usize);
                if extension_len > EXTENSION_BYTES_MAX {
                    return Err(HandshakeError::Corrupt);
                }
                self.received = bytes.to_vec();
                self.expect = ExpectedInput::HelloTail(extension_len + CHECKSUM_BYTES);
                Ok(())
            }
            ExpectedInput::HelloTail(_) => {
                self.received.extend_from_slice(bytes);
                let peer = Hello::decode(&self.received)?;
                match self.role {
                    Role::Client => self.on_server_hello(peer),
                    Role::Server => self.on_client_hello(peer),
                }
            }
            ExpectedInput::Proof => self.verify_proof(bytes),
            ExpectedInput::Nothing => Err(HandshakeError::WrongProtocol),
        }
    }

    /// Validates the client's hello and queues the server's reply.
    fn on_client_hello(&mut self, peer: Hello) -> Result<(), HandshakeError> {
        let validated = self.validate_peer(&peer);
        self.local.rejection_code = validated.err().map_or(0, HandshakeError::number);
        if let Ok(version) = validated {
            self.local.versions = (version, version);
        }
        self.local.traffic_class = peer.traffic_class;
        self.output = self.local.encode();
        validated?;
        self.transcript = [std::mem::take(&mut self.received), self.output.clone()].concat();
        self.peer = Some(peer);
        self.expect = ExpectedInput::Nothing;
        if let Some(secret) = &self.secret {
            self.output.extend_from_slice(proof(secret, Role::Server, &self.transcript).as_ref());
            self.expect = ExpectedInput::Proof;
        }
        Ok(())
    }

    /// Checks that the peer is compatible and returns the protocol version to use.
    fn validate_peer(&self, peer: &Hello) -> Result<u16, HandshakeError> {
        let local = &self.local;
        let version = local.versions.1.min(peer.versions.1);
        let differ = |one: u64, other: u64| one != 0 && other != 0 && one != other;
        if version < local.versions.0.max(peer.versions.0) {
            Err(HandshakeError::Version)
        } else if differ(local.identity.cluster, peer.identity.cluster) {
            Err(HandshakeError::Cluster)
        } else if peer.expected_node != 0 && peer.expected_node != local.identity.node {
            Err(HandshakeError::unexpected_node(local.identity.node))
        } else if local.has_proof != peer.has_proof {
            Err(HandshakeError::MissingSecret)
        } else if local.identity.wall_ns.abs_diff(peer.identity.wall_ns) > CLOCK_SKEW_MAX_NS {
            Err(HandshakeError::Clock)
        } else {
            Ok(version)
        }
    }

    /// Validates the server's reply.
    fn on_server_hello(&mut self, peer: Hello) -> Result<(), HandshakeError> {
        if peer.rejection_code != 0 {
            return Err(match HandshakeError::from_number(peer.rejection_code) {
                HandshakeError::Node => HandshakeError::unexpected_node(peer.identity.node),
                error => error,
            });
        }
        self.validate_peer(&peer)?;
        self.transcript.append(&mut self.received);
        self.peer = Some(peer);
        self.expect = if self.secret.is_some() { ExpectedInput::Proof } else { ExpectedInput::Nothing };
        Ok(())
    }

    fn verify_proof(&mut self, bytes: &[u8]) -> Result<(), HandshakeError> {
        let secret = self.secret.as_ref().ok_or(HandshakeError::MissingSecret)?;
        let peer_role = if self.role == Role::Client { Role::Server } else { Role::Client };
        if !secret.verifies(&proof_input(peer_role, &self.transcript), bytes) {
            if self.role == Role::Client {
                // An invalid proof lets the server tell a different secret from a client that has stopped.
                self.output = vec![0; PROOF_BYTES];
            }
            return Err(HandshakeError::Secret);
        }
        if self.role == Role::Client {
            self.output = proof(secret, Role::Client, &self.transcript).as_ref().to_vec();
        }
        self.expect = ExpectedInput::Nothing;
        Ok(())
    }

    /// Returns the result, or `None` if the handshake is not complete.
    pub fn finish(self) -> Option<HandshakeOutcome> {
        let peer = self.peer.filter(|_| self.expect == ExpectedInput::Nothing)?;
        Some(HandshakeOutcome { traffic_class: peer.traffic_class, peer: peer.identity })
    }
}

fn proof_input(role: Role, transcript: &[u8]) -> Vec<u8> {
    let role: &[u8] = if role == Role::Client { b"dialler " } else { b"acceptor" };
    [role, transcript].concat()
}

fn proof(secret: &Secret, role: Role, transcript: &[u8]) -> hmac::Tag {
    hmac::sign(&secret.key, &proof_input(role, transcript))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use super::*;

    fn identity(cluster: u64, node: u64) -> HandshakeInfo {
        let limits = RequestLimits { request_bytes: 1 << 20, urgent_bytes: 1 << 16 };
        HandshakeInfo { cluster, node, incarnation: 0, wall_ns: 1_000, limits, nonce: [node as u8; 16] }
    }

    /// Parses `secret` or `secret+accepted`.
    fn secret(text: &str) -> Option<Secret> {
        match text.split_once('+') {
            Some((own, other)) => Some(Secret::new(own.as_bytes()).also_accepting(other.as_bytes())),
            None => (!text.is_empty()).then(|| Secret::new(text.as_bytes())),
        }
    }

    /// Runs both sides until neither makes progress and returns their results. `flipped_bit` selects a bit to
    /// corrupt in the client's input.
    fn run_handshake(
        mut sides: [Handshake; 2],
        flipped_bit: Option<usize>,
    ) -> [Result<HandshakeOutcome, HandshakeError>; 2] {
        let mut pipes: [Vec<u8>; 2] = Default::default();
        let mut errors = [None, None];
        let mut received = 0;
        loop {
            let mut made_progress = false;
            for side in 0..2 {
                let output = sides[side].take_output();
                made_progress |= !output.is_empty();
                pipes[side].extend(output);
                let needed = sides[side].bytes_needed();
                if errors[side].is_some() || needed == 0 || pipes[1 - side].len() < needed {
                    continue;
                }
                let mut bytes: Vec<u8> = pipes[1 - side].drain(..needed).collect();
                if side == 0 {
                    if let Some(bit) = flipped_bit
                        && (received..received + needed).contains(&(bit / 8))
                    {
                        bytes[bit / 8 - received] ^= 1 << (bit % 8);
                    }
                    received += needed;
                }
                errors[side] = sides[side].receive(&bytes).err();
                made_progress = true;
            }
            if !made_progress {
                let incomplete = HandshakeError::WrongProtocol;
                let [client, server] = sides;
                let [client_error, server_error] = errors;
                return [(client, client_error), (server, server_error)]
                    .map(|(side, errors)| errors.map_or_else(|| side.finish().ok_or(incomplete), Err));
            }
        }
    }

    /// Runs a handshake. `client` is (cluster ID, node ID, secret, expected server node ID), and `server` is
    /// (cluster ID, node ID, secret).
    fn check(
        client: (u64, u64, &str, u64),
        server: (u64, u64, &str),
        expected_error: Option<HandshakeError>,
    ) {
        let (cluster, node, secret_text, expected_node) = client;
        let dial =
            Handshake::dial(identity(cluster, node), secret(secret_text), TrafficClass::Bulk, expected_node);
        let accept = Handshake::accept(identity(server.0, server.1), secret(server.2));
        let [client_result, server_result] = run_handshake([dial, accept], None);
        match expected_error {
            None => {
                assert_eq!(client_result.unwrap().peer, identity(server.0, server.1));
                assert_eq!(
                    server_result,
                    Ok(HandshakeOutcome { traffic_class: TrafficClass::Bulk, peer: identity(cluster, node) })
                );
            }
            Some(error) => {
                assert_eq!(client_result, Err(error));
                assert!(server_result.is_err());
            }
        }
    }

    #[test]
    fn handshake_checks_cluster_node_and_secret() {
        check((7, 1, "", 2), (7, 2, ""), None);
        check((7, 1, "secret", 2), (7, 2, "secret"), None);
        check((0, 0, "secret", 0), (7, 2, "secret"), None);
        check((7, 1, "", 0), (8, 2, ""), Some(HandshakeError::Cluster));
        check((7, 1, "", 3), (7, 2, ""), Some(HandshakeError::Node));
        check((7, 1, "", 3), (0, 0, ""), Some(HandshakeError::Starting));
        check((7, 1, "secret", 2), (7, 2, ""), Some(HandshakeError::MissingSecret));
        check((7, 1, "", 2), (7, 2, "secret"), Some(HandshakeError::MissingSecret));
        check((7, 1, "secret", 2), (7, 2, "other"), Some(HandshakeError::Secret));
    }

    #[test]
    fn consecutive_steps_of_a_rotation_accept_each_other() {
        for steps in ["old", "old+new", "new+old", "new"].windows(2) {
            check((7, 1, steps[0], 2), (7, 2, steps[1]), None);
            check((7, 1, steps[1], 2), (7, 2, steps[0]), None);
        }
        check((7, 1, "old+new", 2), (7, 2, "other+old"), Some(HandshakeError::Secret));
    }

    #[test]
    fn clock_skew_and_version_mismatch_are_rejected() {
        let accept = || Handshake::accept(identity(7, 2), None);
        let skewed = HandshakeInfo { wall_ns: 301_000_000_000, ..identity(7, 1) };
        let [client_result, _] =
            run_handshake([Handshake::dial(skewed, None, TrafficClass::LowLatency, 2), accept()], None);
        assert_eq!(client_result, Err(HandshakeError::Clock));
        for versions in [(1, 1), (3, 4)] {
            let mut dial = Handshake::dial(identity(7, 1), None, TrafficClass::LowLatency, 2);
            dial.local.versions = versions;
            dial.output = dial.local.encode();
            assert_eq!(run_handshake([dial, accept()], None)[0], Err(HandshakeError::Version));
        }
    }

    #[test]
    fn bit_flips_in_the_server_reply_are_detected() {
        for bit in 0..(FIXED_BYTES + CHECKSUM_BYTES + PROOF_BYTES) * 8 {
            let dial = Handshake::dial(identity(7, 1), secret("s"), TrafficClass::LowLatency, 2);
            let accept = Handshake::accept(identity(7, 2), secret("s"));
            assert!(run_handshake([dial, accept], Some(bit))[0].is_err(), "bit {bit}");
        }
    }

    #[test]
    fn hello_encoding_is_stable_and_extensible() {
        let versions = (1, 1);
        let identity = identity(0x0102, 3);
        let hello = Hello {
            versions,
            traffic_class: TrafficClass::Bulk,
            has_proof: true,
            rejection_code: 0,
            expected_node: 9,
            identity,
        };
        let bytes = hello.encode();
        let mut expected = b"TIDEMARK\x01\0\x01\0\x01\x01\0\0".to_vec();
        for number in [0x0102u64, 3, 9, 0, 1_000] {
            expected.extend(number.to_le_bytes());
        }
        expected.extend([3; 16]);
        expected.extend(b"\0\0\x10\0\0\0\x01\0\0\0\0\0");
        expected.extend([225, 187, 36, 231]);
        assert_eq!(bytes, expected);
        assert_eq!(Hello::decode(&bytes), Ok(hello.clone()));

        let mut extended = bytes[..FIXED_BYTES - 4].to_vec();
        extended.extend(b"\x05\0\0\0later");
        extended.extend(crc32c::crc32c(&extended).to_le_bytes());
        assert_eq!(Hello::decode(&extended), Ok(hello));
    }
}
