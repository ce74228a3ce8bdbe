//! Connection handshake: identifies the nodes, negotiates the protocol version and verifies the shared
//! secret.
//!
//! Both sides send a hello message with this layout. Integers are little-endian.
//!
//! ```text
//!  0   8  "TIDEMARK"
//!  8  u16 lowest protocol version; in the reply, the negotiated version
//! 10  u16 highest protocol version; in the reply, the negotiated version
//! 12  u8  lane: 0 = low latency, 1 = bulk
//! 13  u8  1 if proofs follow
//! 14  u16 rejection code, or 0 if the connection is accepted
//! 16  u64 cluster ID, or 0 if not assigned yet
//! 24  u64 sender's node ID, or 0 if not assigned yet
//! 32  u64 node ID that the sender expects to reach, or 0 for any
//! 40  u64 feature bits (none defined yet); in the reply, those that both sides support
//! 48  i64 sender's wall clock, in nanoseconds since the Unix epoch
//! 56  16  random nonce
//! 72  u32 request window, in bytes
//! 76  u32 urgent request window, in bytes
//! 80  u32 n: length of the extension, at most 1,024
//! 84  n   extension, reserved for later versions
//! 84+n u32 crc32c of all preceding bytes
//! ```
//!
//! A proof is the HMAC-SHA-256 of the role string ("dialler " for the client, "acceptor" for the server) and
//! both hello messages. It authenticates the peer. Only TLS protects against tampering in transit.

use std::fmt;

use ring::hmac;

/// Protocol versions that this build supports.
const VERSIONS: std::ops::RangeInclusive<u16> = 1..=1;

const MAGIC: &[u8; 8] = b"TIDEMARK";
const FIXED_BYTES: usize = 84;
const LATER_BYTES_MAX: usize = 1024;
const CHECKSUM_BYTES: usize = 4;
const PROOF_BYTES: usize = 32;

/// Nodes with a larger clock skew reject each other, because clocks determine which write wins.
const CLOCKS_APART_MAX_NS: u64 = 300_000_000_000;

/// The traffic class of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Latency-sensitive calls.
    Prompt,
    /// Large transfers that may saturate the connection.
    Bulk,
}

/// Limits on the total size of in-flight requests that a node accepts on one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    pub request_bytes: u32,
    pub urgent_bytes: u32,
}

/// The information that a node sends about itself in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// 0 if the node has not joined a cluster yet.
    pub cluster: u64,
    /// 0 if the node has no ID yet.
    pub node: u64,
    pub wall_ns: i64,
    pub room: Room,
    pub nonce: [u8; 16],
}

/// The secret shared by all nodes of a cluster.
#[derive(Clone)]
pub struct Secret(hmac::Key);

impl Secret {
    pub fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }
}

/// The reason that a handshake failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Refused {
    Version,
    Cluster,
    Node,
    Clock,
    /// Only one side has a shared secret.
    Unproven,
    Secret,
    /// The peer does not speak this protocol.
    Foreign,
    Damaged,
    /// A rejection code from a later protocol version.
    Other(u16),
}

impl Refused {
    const TOLD: [Self; 6] =
        [Self::Version, Self::Cluster, Self::Node, Self::Clock, Self::Unproven, Self::Secret];

    /// Returns the rejection code sent to the peer, or 0 if this error is never sent.
    fn number(self) -> u16 {
        match self {
            Self::Other(number) => number,
            told => Self::TOLD.iter().position(|one| *one == told).map_or(0, |at| at as u16 + 1),
        }
    }

    fn from_number(number: u16) -> Self {
        Self::TOLD.get(usize::from(number).wrapping_sub(1)).copied().unwrap_or(Self::Other(number))
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Version => "the two nodes have no protocol version in common",
            Self::Cluster => "the peer belongs to a different cluster",
            Self::Node => "a different node now uses this address",
            Self::Clock => "the clocks of the two nodes differ by more than five minutes",
            Self::Unproven => "only one of the two nodes has a shared secret (nodes.shared-secret)",
            Self::Secret => "the two nodes have different secrets (nodes.shared-secret)",
            Self::Foreign => {
                "the peer does not speak the RPC protocol; check that TLS is enabled on both nodes or \
                 on neither"
            }
            Self::Damaged => "the handshake message was corrupted in transit",
            Self::Other(number) => {
                return write!(f, "the peer rejected the handshake with unknown code {number}");
            }
        })
    }
}

impl std::error::Error for Refused {}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Greeting {
    versions: (u16, u16),
    lane: Lane,
    has_proof: bool,
    refused: u16,
    expected: u64,
    identity: Identity,
}

impl Greeting {
    fn bytes(&self) -> Vec<u8> {
        let Self { versions, lane, has_proof, refused, expected, identity } = self;
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&versions.0.to_le_bytes());
        out.extend_from_slice(&versions.1.to_le_bytes());
        out.extend_from_slice(&[u8::from(*lane == Lane::Bulk), u8::from(*has_proof)]);
        out.extend_from_slice(&refused.to_le_bytes());
        for number in [identity.cluster, identity.node, *expected, 0, identity.wall_ns as u64] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&identity.nonce);
        for number in [identity.room.request_bytes, identity.room.urgent_bytes, 0] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let checksum = crc32c::crc32c(&out);
        out.extend_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Decodes a hello message. `bytes` must have the length that the message declares.
    fn read(bytes: &[u8]) -> Result<Self, Refused> {
        let (said, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(Refused::Damaged)?;
        if crc32c::crc32c(said) != u32::from_le_bytes(*checksum) {
            return Err(Refused::Damaged);
        }
        let mut rest = said.get(MAGIC.len()..).unwrap_or_default();
        let mut number = |bytes: usize| -> Result<u64, Refused> {
            let (taken, after) = rest.split_at_checked(bytes).ok_or(Refused::Damaged)?;
            rest = after;
            Ok(taken.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
        };
        let versions = (number(2)? as u16, number(2)? as u16);
        let lane = if number(1)? == 1 { Lane::Bulk } else { Lane::Prompt };
        let (has_proof, refused) = (number(1)? == 1, number(2)? as u16);
        let (cluster, node, expected, _features) = (number(8)?, number(8)?, number(8)?, number(8)?);
        let wall_ns = number(8)? as i64;
        let mut nonce = [0; 16];
        nonce[..8].copy_from_slice(&number(8)?.to_le_bytes());
        nonce[8..].copy_from_slice(&number(8)?.to_le_bytes());
        let room = Room { request_bytes: number(4)? as u32, urgent_bytes: number(4)? as u32 };
        let identity = Identity { cluster, node, wall_ns, room, nonce };
        Ok(Self { versions, lane, has_proof, refused, expected, identity })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Dialler,
    Acceptor,
}

/// The input that the handshake expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Greeting,
    /// The extension and checksum that follow the fixed part, with their total length.
    RestOfGreeting(usize),
    Proof,
    Nothing,
}

/// Handshake state machine for one side of a connection. The caller alternates between sending
/// [`output`](Self::output) and reading exactly [`bytes_needed`](Self::bytes_needed) bytes.
pub struct Handshake {
    role: Role,
    own: Greeting,
    secret: Option<Secret>,
    awaited: Awaited,
    output: Vec<u8>,
    /// Both encoded hello messages, the client's first.
    said: Vec<u8>,
    heard: Vec<u8>,
    peer: Option<Greeting>,
}

/// The result of a successful handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Agreed {
    pub lane: Lane,
    pub peer: Identity,
}

impl Handshake {
    /// Starts the client side. `expected` is the ID of the node to reach, or 0 for any node.
    pub fn dial(identity: Identity, secret: Option<Secret>, lane: Lane, expected: u64) -> Self {
        let mut handshake = Self::new(Role::Dialler, identity, secret, lane, expected);
        handshake.output = handshake.own.bytes();
        handshake.said = handshake.output.clone();
        handshake
    }

    /// Starts the server side.
    pub fn accept(identity: Identity, secret: Option<Secret>) -> Self {
        Self::new(Role::Acceptor, identity, secret, Lane::Prompt, 0)
    }

    fn new(role: Role, identity: Identity, secret: Option<Secret>, lane: Lane, expected: u64) -> Self {
        let versions = (*VERSIONS.start(), *VERSIONS.end());
        let own = Greeting { versions, lane, has_proof: secret.is_some(), refused: 0, expected, identity };
        let (output, said, heard, peer) = Default::default();
        Self { role, own, secret, awaited: Awaited::Greeting, output, said, heard, peer }
    }

    /// Takes the bytes to send now. They must be sent even after an error, because they may hold the
    /// rejection.
    pub fn output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// Returns the number of bytes to read next, or 0 if the handshake is complete.
    pub fn needs(&self) -> usize {
        match self.awaited {
            Awaited::Greeting => FIXED_BYTES,
            Awaited::RestOfGreeting(bytes) => bytes,
            Awaited::Proof => PROOF_BYTES,
            Awaited::Nothing => 0,
        }
    }

    pub fn awaits_proof(&self) -> bool {
        self.awaited == Awaited::Proof
    }

    /// Processes input, which must be exactly [`bytes_needed`](Self::bytes_needed) bytes long.
    pub fn hear(&mut self, bytes: &[u8]) -> Result<(), Refused> {
        match self.awaited {
            Awaited::Greeting => {
                if !bytes.starts_with(MAGIC) {
                    return Err(Refused::Foreign);
                }
                let later = bytes.last_chunk::<4>().map_or(0, |bytes| u32::from_le_bytes(*bytes) as usize);
                if later > LATER_BYTES_MAX {
                    return Err(Refused::Damaged);
                }
                self.heard = bytes.to_vec();
                self.awaited = Awaited::RestOfGreeting(later + CHECKSUM_BYTES);
                Ok(())
            }
            Awaited::RestOfGreeting(_) => {
                self.heard.extend_from_slice(bytes);
                let peer = Greeting::read(&self.heard)?;
                match self.role {
                    Role::Dialler => self.greeted(peer),
                    Role::Acceptor => self.greet(peer),
                }
            }
            Awaited::Proof => self.proven(bytes),
            Awaited::Nothing => Err(Refused::Foreign),
        }
    }

    /// Validates the client's hello and queues the server's reply.
    fn greet(&mut self, peer: Greeting) -> Result<(), Refused> {
        let judged = self.judge(&peer);
        self.own.refused = judged.err().map_or(0, Refused::number);
        if let Ok(version) = judged {
            self.own.versions = (version, version);
        }
        self.own.lane = peer.lane;
        self.output = self.own.bytes();
        judged?;
        self.said = [std::mem::take(&mut self.heard), self.output.clone()].concat();
        self.peer = Some(peer);
        self.awaited = Awaited::Nothing;
        if let Some(secret) = &self.secret {
            self.output.extend_from_slice(proof(secret, Role::Acceptor, &self.said).as_ref());
            self.awaited = Awaited::Proof;
        }
        Ok(())
    }

    /// Checks that the peer is compatible and returns the protocol version to use.
    fn judge(&self, peer: &Greeting) -> Result<u16, Refused> {
        let own = &self.own;
        let version = own.versions.1.min(peer.versions.1);
        let differ = |one: u64, other: u64| one != 0 && other != 0 && one != other;
        if version < own.versions.0.max(peer.versions.0) {
            Err(Refused::Version)
        } else if differ(own.identity.cluster, peer.identity.cluster) {
            Err(Refused::Cluster)
        } else if peer.expected != 0 && peer.expected != own.identity.node {
            Err(Refused::Node)
        } else if own.has_proof != peer.has_proof {
            Err(Refused::Unproven)
        } else if own.identity.wall_ns.abs_diff(peer.identity.wall_ns) > CLOCKS_APART_MAX_NS {
            Err(Refused::Clock)
        } else {
            Ok(version)
        }
    }

    /// Validates the server's reply.
    fn greeted(&mut self, peer: Greeting) -> Result<(), Refused> {
        if peer.refused != 0 {
            return Err(Refused::from_number(peer.refused));
        }
        self.judge(&peer)?;
        self.said.append(&mut self.heard);
        self.peer = Some(peer);
        self.awaited = if self.secret.is_some() { Awaited::Proof } else { Awaited::Nothing };
        Ok(())
    }

    fn proven(&mut self, bytes: &[u8]) -> Result<(), Refused> {
        let secret = self.secret.as_ref().ok_or(Refused::Unproven)?;
        let other = if self.role == Role::Dialler { Role::Acceptor } else { Role::Dialler };
        hmac::verify(&secret.0, &proven_by(other, &self.said), bytes).map_err(|_| Refused::Secret)?;
        if self.role == Role::Dialler {
            self.output = proof(secret, Role::Dialler, &self.said).as_ref().to_vec();
        }
        self.awaited = Awaited::Nothing;
        Ok(())
    }

    /// Returns the result, or `None` if the handshake is not complete.
    pub fn agreed(self) -> Option<Agreed> {
        let peer = self.peer.filter(|_| self.awaited == Awaited::Nothing)?;
        Some(Agreed { lane: peer.lane, peer: peer.identity })
    }
}

fn proven_by(role: Role, said: &[u8]) -> Vec<u8> {
    let role: &[u8] = if role == Role::Dialler { b"dialler " } else { b"acceptor" };
    [role, said].concat()
}

fn proof(secret: &Secret, role: Role, said: &[u8]) -> hmac::Tag {
    hmac::sign(&secret.0, &proven_by(role, said))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use super::*;

    fn identity(cluster: u64, node: u64) -> Identity {
        let room = Room { request_bytes: 1 << 20, urgent_bytes: 1 << 16 };
        Identity { cluster, node, wall_ns: 1_000, room, nonce: [node as u8; 16] }
    }

    fn secret(text: &str) -> Option<Secret> {
        (!text.is_empty()).then(|| Secret::new(text.as_bytes()))
    }

    /// Runs both sides until neither makes progress and returns their results. `flipped_bit` selects a bit to
    /// corrupt in the client's input.
    fn meet(mut sides: [Handshake; 2], altered: Option<usize>) -> [Result<Agreed, Refused>; 2] {
        let mut pipes: [Vec<u8>; 2] = Default::default();
        let mut refused = [None, None];
        let mut heard = 0;
        loop {
            let mut is_moving = false;
            for side in 0..2 {
                let output = sides[side].output();
                is_moving |= !output.is_empty();
                pipes[side].extend(output);
                let needs = sides[side].needs();
                if refused[side].is_some() || needs == 0 || pipes[1 - side].len() < needs {
                    continue;
                }
                let mut bytes: Vec<u8> = pipes[1 - side].drain(..needs).collect();
                if side == 0 {
                    if let Some(bit) = altered
                        && (heard..heard + needs).contains(&(bit / 8))
                    {
                        bytes[bit / 8 - heard] ^= 1 << (bit % 8);
                    }
                    heard += needs;
                }
                refused[side] = sides[side].hear(&bytes).err();
                is_moving = true;
            }
            if !is_moving {
                let silent = Refused::Foreign;
                let [dialler, acceptor] = sides;
                let [of_dialler, of_acceptor] = refused;
                return [(dialler, of_dialler), (acceptor, of_acceptor)]
                    .map(|(side, refused)| refused.map_or_else(|| side.agreed().ok_or(silent), Err));
            }
        }
    }

    fn check(dialler: (u64, u64, &str, u64), acceptor: (u64, u64, &str), want: Option<Refused>) {
        let (cluster, node, words, expected) = dialler;
        let dial = Handshake::dial(identity(cluster, node), secret(words), Lane::Bulk, expected);
        let accept = Handshake::accept(identity(acceptor.0, acceptor.1), secret(acceptor.2));
        let [dialled, accepted] = meet([dial, accept], None);
        match want {
            None => {
                assert_eq!(dialled.unwrap().peer, identity(acceptor.0, acceptor.1));
                assert_eq!(accepted, Ok(Agreed { lane: Lane::Bulk, peer: identity(cluster, node) }));
            }
            Some(refused) => {
                assert_eq!(dialled, Err(refused));
                assert!(accepted.is_err());
            }
        }
    }

    #[test]
    fn who_belongs_together_meets_and_others_hear_why_not() {
        check((7, 1, "", 2), (7, 2, ""), None);
        check((7, 1, "secret", 2), (7, 2, "secret"), None);
        check((0, 0, "secret", 0), (7, 2, "secret"), None);
        check((7, 1, "", 0), (8, 2, ""), Some(Refused::Cluster));
        check((7, 1, "", 3), (7, 2, ""), Some(Refused::Node));
        check((7, 1, "secret", 2), (7, 2, ""), Some(Refused::Unproven));
        check((7, 1, "", 2), (7, 2, "secret"), Some(Refused::Unproven));
        check((7, 1, "secret", 2), (7, 2, "other"), Some(Refused::Secret));
    }

    #[test]
    fn clocks_that_are_far_apart_and_versions_without_overlap_are_refused() {
        let accept = || Handshake::accept(identity(7, 2), None);
        let late = Identity { wall_ns: 301_000_000_000, ..identity(7, 1) };
        let [dialled, _] = meet([Handshake::dial(late, None, Lane::Prompt, 2), accept()], None);
        assert_eq!(dialled, Err(Refused::Clock));
        let mut dial = Handshake::dial(identity(7, 1), None, Lane::Prompt, 2);
        dial.own.versions = (2, 3);
        dial.output = dial.own.bytes();
        assert_eq!(meet([dial, accept()], None)[0], Err(Refused::Version));
    }

    #[test]
    fn no_flipped_bit_of_an_answer_is_taken() {
        for bit in 0..(FIXED_BYTES + CHECKSUM_BYTES + PROOF_BYTES) * 8 {
            let dial = Handshake::dial(identity(7, 1), secret("s"), Lane::Prompt, 2);
            let accept = Handshake::accept(identity(7, 2), secret("s"));
            assert!(meet([dial, accept], Some(bit))[0].is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_greeting_has_these_bytes_and_later_ones_may_be_longer() {
        let versions = (1, 1);
        let identity = identity(0x0102, 3);
        let greeting =
            Greeting { versions, lane: Lane::Bulk, has_proof: true, refused: 0, expected: 9, identity };
        let bytes = greeting.bytes();
        let mut want = b"TIDEMARK\x01\0\x01\0\x01\x01\0\0".to_vec();
        for number in [0x0102u64, 3, 9, 0, 1_000] {
            want.extend(number.to_le_bytes());
        }
        want.extend([3; 16]);
        want.extend(b"\0\0\x10\0\0\0\x01\0\0\0\0\0");
        want.extend([225, 187, 36, 231]);
        assert_eq!(bytes, want);
        assert_eq!(Greeting::read(&bytes), Ok(greeting.clone()));

        let mut longer = bytes[..FIXED_BYTES - 4].to_vec();
        longer.extend(b"\x05\0\0\0later");
        longer.extend(crc32c::crc32c(&longer).to_le_bytes());
        assert_eq!(Greeting::read(&longer), Ok(greeting));
    }
}
