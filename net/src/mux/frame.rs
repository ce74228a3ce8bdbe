//! Frame format: a 24-byte header followed by the payload. Integers are little-endian.
//!
//! ```text
//!  0  u32  payload length, at most 65,536
//!  4  u8   kind
//!  5  u8   flags: 1 = last frame of the response, 2 = the chunk continues in the next frame
//!  6  u16  RPC method number (CALL only)
//!  8  u32  stream ID: 0 is the connection, odd IDs are normal calls, even IDs are urgent calls
//! 12  u32  argument; its meaning depends on the kind
//! 16  u32  crc32c of the payload
//! 20  u32  crc32c of bytes 0..20
//! 24  ...  payload
//! ```
//!
//! The header has its own checksum so that the length can be trusted before the payload arrives.

use super::CloseReason;

pub const HEADER_BYTES: usize = 24;

/// Small enough that urgent frames do not wait long, and large enough that header overhead is negligible.
pub const PAYLOAD_BYTES_MAX: usize = 64 << 10;

/// The frame type, with its number on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Opens a stream. The argument is the client's timeout in milliseconds, or 0 for none.
    Call = 1,
    /// Carries request or response bytes.
    Data = 2,
    /// Grants response credit. The argument is the cumulative number of bytes allowed, modulo 2^32.
    Credit = 3,
    /// Cancels (client) or rejects (server) a call. The argument is the reset code.
    Reset = 4,
    /// Requests a PONG that echoes the argument.
    Ping = 5,
    Pong = 6,
    /// Asks the peer to start no new calls. The argument is the reason.
    Goaway = 7,
    /// An optional frame type from a later protocol version, which is safe to ignore.
    Ignorable = 0x80,
}

impl Kind {
    fn from_number(number: u8) -> Option<Self> {
        Some(match number {
            1 => Self::Call,
            2 => Self::Data,
            3 => Self::Credit,
            4 => Self::Reset,
            5 => Self::Ping,
            6 => Self::Pong,
            7 => Self::Goaway,
            0x80.. => Self::Ignorable,
            _ => return None,
        })
    }
}

/// Flag: this is the last frame of the response.
pub(crate) const LAST: u8 = 1;
/// Flag: the current chunk (one message of a streamed response) continues in the next frame.
pub(crate) const CONTINUES: u8 = 2;

/// A frame header without the length and checksums, which this module computes and verifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub kind: Kind,
    pub flags: u8,
    pub method: u16,
    pub stream: u32,
    pub argument: u32,
}

/// A decoded header with the length and checksum of its payload.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReceivedHeader {
    pub header: Header,
    pub length: usize,
    checksum: u32,
}

impl Header {
    pub(crate) fn new(kind: Kind, stream: u32, argument: u32) -> Self {
        Self { kind, flags: 0, method: 0, stream, argument }
    }

    /// Appends the frame to `out`. The payload is the concatenation of the two slices.
    pub(crate) fn encode(&self, payload: [&[u8]; 2], out: &mut Vec<u8>) {
        let length = payload[0].len() + payload[1].len();
        assert!(length <= PAYLOAD_BYTES_MAX, "BUG: frame payload of {length} bytes exceeds the limit");
        let checksum = payload.iter().fold(0, |sum, part| crc32c::crc32c_append(sum, part));
        let start = out.len();
        out.extend_from_slice(&(length as u32).to_le_bytes());
        out.extend_from_slice(&[self.kind as u8, self.flags]);
        out.extend_from_slice(&self.method.to_le_bytes());
        out.extend_from_slice(&self.stream.to_le_bytes());
        out.extend_from_slice(&self.argument.to_le_bytes());
        out.extend_from_slice(&checksum.to_le_bytes());
        let checksum = crc32c::crc32c(&out[start..]);
        out.extend_from_slice(&checksum.to_le_bytes());
        for part in payload {
            out.extend_from_slice(part);
        }
    }
}

impl ReceivedHeader {
    pub(crate) fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, CloseReason> {
        let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        if crc32c::crc32c(&bytes[..20]) != u32_at(20) {
            return Err(CloseReason::Corrupt);
        }
        let length = u32_at(0) as usize;
        let kind = Kind::from_number(bytes[4]).filter(|_| length <= PAYLOAD_BYTES_MAX);
        let kind = kind.ok_or(CloseReason::Malformed)?;
        let method = u16::from_le_bytes([bytes[6], bytes[7]]);
        let header = Header { kind, flags: bytes[5], method, stream: u32_at(8), argument: u32_at(12) };
        Ok(Self { header, length, checksum: u32_at(16) })
    }

    pub(crate) fn verify_payload(&self, payload: &[u8]) -> Result<(), CloseReason> {
        if crc32c::crc32c(payload) == self.checksum { Ok(()) } else { Err(CloseReason::Corrupt) }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use super::*;

    #[test]
    fn frame_encoding_is_stable() {
        let header = Header { kind: Kind::Call, flags: LAST, method: 0x0201, stream: 7, argument: 10_000 };
        let mut bytes = Vec::new();
        header.encode([b"head", b"body"], &mut bytes);
        assert_eq!(
            bytes,
            [
                &[8, 0, 0, 0, 1, 1, 1, 2, 7, 0, 0, 0, 0x10, 0x27, 0, 0][..],
                &[132, 176, 56, 149],
                &[101, 110, 202, 216],
                b"headbody"
            ]
            .concat()
        );
        let received = ReceivedHeader::decode(bytes[..HEADER_BYTES].try_into().unwrap()).unwrap();
        assert_eq!((received.header, received.length), (header, 8));
        assert!(
            received.verify_payload(b"headbody").is_ok() && received.verify_payload(b"headbodx").is_err()
        );
    }

    #[test]
    fn header_bit_flips_are_detected() {
        let mut bytes = Vec::new();
        Header::new(Kind::Data, 3, 0).encode([b"x", b""], &mut bytes);
        for bit in 0..HEADER_BYTES * 8 {
            let mut header: [u8; HEADER_BYTES] = bytes[..HEADER_BYTES].try_into().unwrap();
            header[bit / 8] ^= 1 << (bit % 8);
            assert!(ReceivedHeader::decode(&header).is_err(), "bit {bit}");
        }
    }
}
