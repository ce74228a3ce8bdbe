//! The `[[collectd]]` listener, which receives collectd's binary network protocol over UDP.
//!
//! A datagram is a sequence of parts. Each has a type (u16), a length (u16, including the 4-byte header) and
//! a body. A host, plugin, type or time part stays in effect until the next part of the same type. A values
//! part produces points from the identifier and time currently in effect:
//!
//!     0 host   1 time (s)   2 plugin   3 plugin instance
//!     4 type   5 type instance   6 values   8 time (2^-30 s)
//!
//! A signature covers the rest of the datagram. An encrypted part contains nested parts, and the parts after
//! it are plaintext again. Identifiers do not cross a security boundary, so unsigned parts cannot relabel
//! authenticated values. See [`protection`] for the keys.
//!
//! `types.db` gives the data source names for each type. Each value becomes a point with the measurement
//! `<plugin>_<name>` and the field `value`. If `parse-multivalue-plugin` is "join", the measurement is
//! `<plugin>` and each value is a field.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_line_protocol::Points;
use tidemark_model::{TIME_MAX, Value};
use tidemark_net::budget::Usage;
use tidemark_net::socket::Peer;
use tidemark_net::socket::system::UdpSocket;
use tidemark_net::socket::udp::Datagrams;
use tidemark_runtime::Runtime;

use self::auth_file::AuthFile;
use self::protection::{SecurityLevel, SecurityPolicy};
use super::batch::Batcher;
use super::shutdown::Shutdown;
use crate::cores::counters::add;

pub(crate) mod auth_file;
pub(crate) mod protection;

/// The delay after a failed receive, so that a broken socket does not keep a core busy.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// The maximum expanded size of one datagram's points. The identifier is repeated for every value, so a small
/// datagram could expand a thousandfold. collectd's largest datagrams expand to a few hundred KiB.
const POINTS_BYTES_MAX: usize = 1 << 20;

/// The maximum number of values in a part. Real types have far fewer.
const VALUES_MAX: usize = 256;

/// The maximum number of unknown types to log, because a sender can invent any number of them.
const LOGGED_TYPES_MAX: usize = 100;

/// collectd's own limit on the length of a type's name.
const LOGGED_TYPE_BYTES_MAX: usize = 128;

/// The data source names of each type, from `types.db`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TypesDb(HashMap<ByteString, Vec<ByteString>>);

impl TypesDb {
    /// Adds the entries of a `types.db` file: `type  name:KIND:min:max, name:KIND:min:max`.
    pub(crate) fn add(&mut self, text: &str) {
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let Some((name, sources)) = line.split_once(char::is_whitespace) else { continue };
            let names = sources.split([',', ' ', '\t']).filter(|source| !source.is_empty());
            let names = names.map(|source| source.split(':').next().unwrap_or_default().into());
            self.0.insert(name.into(), names.collect());
        }
    }

    /// Returns the data source names of a type, or an empty slice if the type is unknown.
    fn names(&self, type_name: &[u8]) -> &[ByteString] {
        self.0.get(type_name).map_or(&[], Vec::as_slice)
    }
}

/// Returns a fallback name for the value at `index` among `count` values. Used when `types.db` lists too few
/// names.
fn name_by_position(index: usize, count: usize) -> ByteString {
    if count == 1 { b"value".to_vec() } else { index.to_string().into_bytes() }
}

/// Counters for one listener on one core.
#[derive(Debug, Default)]
pub(crate) struct CollectdCounters {
    pub points: Cell<u64>,
    pub bytes: Cell<u64>,
    pub datagrams_invalid: Cell<u64>,
    pub receive_errors: Cell<u64>,
    pub points_invalid: Cell<u64>,
}

/// The parsing and security settings of a listener.
#[derive(Clone, Default)]
pub(crate) struct Settings {
    pub types: TypesDb,
    /// If true, all values of a part become fields of a single point.
    pub join_values: bool,
    pub security: SecurityPolicy,
}

/// The per-core state of a collectd listener.
pub(crate) struct CollectdInput {
    pub settings: RefCell<Settings>,
    /// The source of the users in `settings`.
    pub auth_file: AuthFile,
    pub batcher: Rc<Batcher>,
    pub runtime: Runtime,
    pub shutdown: Rc<Shutdown>,
    pub counters: CollectdCounters,
    /// Types already logged as missing from `types.db`.
    pub logged_types: RefCell<Vec<Vec<u8>>>,
}

impl CollectdInput {
    /// Receives datagrams until shutdown.
    pub(crate) async fn receive(&self, socket: UdpSocket) {
        let (mut guard, mut datagrams) = (self.shutdown.guard(), Datagrams::default());
        let mut kernel_drops = 0;
        while let Some(received) = guard.run_until_shutdown(socket.receive_many(&mut datagrams)).await {
            match received {
                Ok(_) => {
                    self.batcher.counters.errors.record_kernel_drops(&datagrams, &mut kernel_drops);
                    for (from, datagram) in datagrams.iter() {
                        self.handle_datagram(from, datagram).await;
                        // Yield, because the largest datagrams take almost a millisecond to process.
                        futures_lite::future::yield_now().await;
                    }
                }
                Err(error) => {
                    add(&self.counters.receive_errors, 1);
                    tracing::warn!(%error, "failed to receive a collectd datagram");
                    self.runtime.sleep(ERROR_BACKOFF).await;
                }
            }
        }
    }

    async fn handle_datagram(&self, from: Peer, datagram: &[u8]) {
        add(&self.counters.bytes, datagram.len() as u64);
        if let Some(users) = self.auth_file.reload_if_changed(&self.runtime).await {
            self.settings.borrow_mut().security.users = users;
        }
        let mut decoder = Decoder { now: self.runtime.wall_ns(), ..Decoder::default() };
        if decoder.read(datagram, &self.settings.borrow(), SecurityLevel::None).is_none() {
            add(&self.counters.datagrams_invalid, 1);
            self.batcher.counters.errors.record();
            return;
        }
        add(&self.counters.points, decoder.points.len() as u64);
        add(&self.counters.points_invalid, decoder.invalid_count);
        if decoder.points.is_empty() && decoder.invalid_count > 0 {
            self.batcher.counters.errors.record();
        }
        if let Some(type_name) = decoder.unknown_type {
            self.warn_unknown_type(type_name);
        }
        let bytes = decoder.bytes + decoder.points.capacity() * size_of::<DecodedPoint>();
        let _charge = self.batcher.budget.charge(Usage::Buffer, bytes);
        for point in &decoder.points {
            self.batcher.add(from, |points| point.add_to(points));
            self.batcher.make_room().await;
        }
    }

    /// Warns once about a type with too few source names. Its values are stored under fallback names, so
    /// fixing `types.db` later starts new series.
    fn warn_unknown_type(&self, type_name: ByteString) {
        let type_name = type_name[..type_name.len().min(LOGGED_TYPE_BYTES_MAX)].to_vec();
        let mut logged_types = self.logged_types.borrow_mut();
        if logged_types.len() < LOGGED_TYPES_MAX && !logged_types.contains(&type_name) {
            let name = String::from_utf8_lossy(&type_name);
            tracing::warn!(
                r#type = %name,
                "types.db is missing names for a collectd type; using fallback names (logged once per type)"
            );
            logged_types.push(type_name);
        }
    }
}

/// Raw bytes from the wire, not necessarily UTF-8.
type ByteString = Vec<u8>;

/// A collectd identifier, set by the parts that precede a values part.
#[derive(Clone, Default)]
struct Identifier {
    host: ByteString,
    plugin: ByteString,
    plugin_instance: ByteString,
    type_name: ByteString,
    type_instance: ByteString,
}

/// A decoded point that has not been added to a batch yet.
struct DecodedPoint {
    identifier: Rc<Identifier>,
    measurement: ByteString,
    fields: Vec<(ByteString, f64)>,
    timestamp: i64,
}

impl DecodedPoint {
    fn tags(&self) -> [(&[u8], &[u8]); 4] {
        let identifier = &self.identifier;
        [
            (b"host", &identifier.host),
            (b"instance", &identifier.plugin_instance),
            (b"type", &identifier.type_name),
            (b"type_instance", &identifier.type_instance),
        ]
    }

    /// Returns the approximate size of the point as line protocol.
    fn bytes(&self) -> usize {
        let tags: usize = self.tags().iter().map(|(name, value)| name.len() + value.len() + 2).sum();
        let fields: usize = self.fields.iter().map(|(name, _)| name.len() + 10).sum();
        self.measurement.len() + tags + fields + 20
    }

    fn add_to(&self, points: &mut Points) {
        let series = points.series(&self.measurement, self.tags());
        let fields = self.fields.iter().map(|(name, value)| (name.as_slice(), Value::Float(*value)));
        points.add(series, self.timestamp, fields);
    }
}

/// The decoding state for one datagram.
#[derive(Default)]
struct Decoder {
    /// The receive time in nanoseconds, used for values that no time part precedes.
    now: i64,
    identifier: Rc<Identifier>,
    /// The value of the last time part, in nanoseconds.
    time: Option<i64>,
    points: Vec<DecodedPoint>,
    /// The approximate size of `points` as line protocol.
    bytes: usize,
    /// Dropped values and points: not finite, out of the time range, or below the required security level.
    invalid_count: u64,
    /// The first type seen with more values than data source names.
    unknown_type: Option<ByteString>,
}

impl Decoder {
    /// Decodes the parts of a datagram, or of a signed or encrypted section. `level` is the protection that
    /// `bytes` had.
    ///
    /// Returns `None` if the input is truncated, malformed or fails authentication, or if its points exceed
    /// [`POINTS_BYTES_MAX`]. The caller must then discard the whole datagram.
    fn read(&mut self, mut bytes: &[u8], settings: &Settings, level: SecurityLevel) -> Option<()> {
        let security = &settings.security;
        while !bytes.is_empty() {
            let (part_type, rest) = bytes.split_first_chunk::<2>()?;
            let (length, _) = rest.split_first_chunk::<2>()?;
            let length = usize::from(u16::from_be_bytes(*length));
            let body = bytes.get(4..length)?;
            bytes = &bytes[length..];
            match u16::from_be_bytes(*part_type) {
                0 => Rc::make_mut(&mut self.identifier).host = parse_string(body)?,
                1 => self.time = parse_u64(body)?.checked_mul(1_000_000_000)?.try_into().ok(),
                2 => Rc::make_mut(&mut self.identifier).plugin = parse_string(body)?,
                3 => Rc::make_mut(&mut self.identifier).plugin_instance = parse_string(body)?,
                4 => Rc::make_mut(&mut self.identifier).type_name = parse_string(body)?,
                5 => Rc::make_mut(&mut self.identifier).type_instance = parse_string(body)?,
                6 => {
                    let values = parse_values(body)?;
                    if level >= security.level {
                        self.add_values(&values, &settings.types, settings.join_values);
                    } else {
                        self.invalid_count += values.len() as u64;
                    }
                    if self.bytes > POINTS_BYTES_MAX {
                        return None;
                    }
                }
                8 => {
                    let time = (u128::from(parse_u64(body)?) * 1_000_000_000) >> 30;
                    self.time = Some(i64::try_from(time).ok()?);
                }
                // Allow only one signature per datagram, so that its bytes are not hashed repeatedly.
                0x0200 if level == SecurityLevel::None && security.users.verify_signature(body, bytes) => {
                    return self.read_protected(bytes, settings, SecurityLevel::Sign);
                }
                // Encrypted parts cannot be nested.
                0x0210 if level < SecurityLevel::Encrypt => {
                    let parts = security.users.decrypt(body)?;
                    self.read_protected(&parts, settings, SecurityLevel::Encrypt)?;
                }
                0x0200 | 0x0210 => return None,
                _ => {}
            }
        }
        Some(())
    }

    /// Decodes a signed or encrypted section with fresh state, so that identifiers do not leak in or out.
    fn read_protected(&mut self, bytes: &[u8], settings: &Settings, level: SecurityLevel) -> Option<()> {
        let mut inner = Self { now: self.now, bytes: self.bytes, ..Self::default() };
        inner.read(bytes, settings, level)?;
        self.bytes = inner.bytes;
        self.points.append(&mut inner.points);
        self.invalid_count += inner.invalid_count;
        self.unknown_type = self.unknown_type.take().or(inner.unknown_type);
        Some(())
    }

    fn add_values(&mut self, values: &[f64], types: &TypesDb, join_values: bool) {
        let names = types.names(&self.identifier.type_name);
        if names.len() < values.len() && self.unknown_type.is_none() {
            self.unknown_type = Some(self.identifier.type_name.clone());
        }
        let name = |at| names.get(at).cloned().unwrap_or_else(|| name_by_position(at, values.len()));
        let is_finite = |(_, value): &(usize, &f64)| value.is_finite();
        let fields: Vec<(ByteString, f64)> =
            values.iter().enumerate().filter(is_finite).map(|(at, value)| (name(at), *value)).collect();
        self.invalid_count += (values.len() - fields.len()) as u64;
        if join_values {
            self.add_point(self.identifier.plugin.clone(), fields);
            return;
        }
        for (name, value) in fields {
            let measurement = [&self.identifier.plugin, b"_".as_slice(), &name].concat();
            self.add_point(measurement, vec![(b"value".to_vec(), value)]);
        }
    }

    fn add_point(&mut self, measurement: ByteString, fields: Vec<(ByteString, f64)>) {
        if self.bytes > POINTS_BYTES_MAX {
            return;
        }
        let timestamp = self.time.unwrap_or(self.now);
        if fields.is_empty() || timestamp > TIME_MAX {
            self.invalid_count += 1;
            return;
        }
        let point = DecodedPoint { identifier: Rc::clone(&self.identifier), measurement, fields, timestamp };
        self.bytes += point.bytes();
        self.points.push(point);
    }
}

/// Parses a NUL-terminated string.
fn parse_string(body: &[u8]) -> Option<ByteString> {
    body.strip_suffix(&[0]).map(<[u8]>::to_vec)
}

fn parse_u64(body: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(body.try_into().ok()?))
}

/// Parses a values part: a count (u16), one type byte per value, then eight bytes per value.
fn parse_values(body: &[u8]) -> Option<Vec<f64>> {
    let (count, rest) = body.split_first_chunk::<2>()?;
    let count = usize::from(u16::from_be_bytes(*count));
    if count > VALUES_MAX {
        return None;
    }
    let (kinds, rest) = rest.split_at_checked(count)?;
    if rest.len() != 8 * count {
        return None;
    }
    let values = kinds.iter().zip(rest.as_chunks().0).map(|(kind, &bytes)| {
        Some(match kind {
            // The types are 0 COUNTER, 1 GAUGE (little-endian), 2 DERIVE and 3 ABSOLUTE.
            0 | 3 => u64::from_be_bytes(bytes) as f64,
            1 => f64::from_le_bytes(bytes),
            2 => i64::from_be_bytes(bytes) as f64,
            _ => return None,
        })
    });
    values.collect()
}

/// Fuzz target for the decoder.
#[cfg(feature = "sim")]
pub(crate) fn fuzz(datagram: &[u8]) {
    let (mut decoder, mut points) = (Decoder::default(), Points::default());
    decoder.read(datagram, &Settings::default(), SecurityLevel::None);
    decoder.points.iter().for_each(|point| point.add_to(&mut points));
}

#[cfg(test)]
mod tests {
    use ofb::cipher::{KeyIvInit, StreamCipher};
    use proptest::prelude::*;
    use ring::{digest, hmac};

    use super::super::batch::to_lines;
    use super::protection::Users;
    use super::*;

    // A load of 1.5 from host `h`, sent by user `alice` with password `w0nderl4nd`. Generated with Python's
    // hmac and hashlib and `openssl enc -aes-256-ofb`, using the bytes 0 to 15 as the IV.
    const PLAIN: &str = "0000000668000001000c0000000059682f00000200096c6f616400000400096c6f6164000006000f\
                         000101000000000000f83f";
    const SIGNED: &str = "02000029ea63387bc52ad8f76247abba6c31f83a0f7832d68f2538d54bc37847d9b7f92a616c6963\
                          650000000668000001000c0000000059682f00000200096c6f616400000400096c6f616400000600\
                          0f000101000000000000f83f";
    const ENCRYPTED: &str = "021000620005616c696365000102030405060708090a0b0c0d0e0f9e8aade0bc35ccbb2a5b145b86\
                             4bce36ffe1d5e9ee44653cff07dac443a9b4ffa8f195202c6ec4f1fce529689ad47142c7dd4ee5bc\
                             e3ac5a810cf96ef47030dc2cf5133b665b13";
    const POINT: &str = "load_value,host=h,type=load value=1.5 1500000000000000000";

    fn from_hex(hex: &str) -> Vec<u8> {
        let digits = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(digits).collect()
    }

    /// Returns settings that require `level` and have the single user `alice`.
    fn settings_requiring(level: SecurityLevel) -> Settings {
        let users = Users::parse(b"alice: w0nderl4nd\n").unwrap();
        Settings { security: SecurityPolicy { level, users }, ..Settings::default() }
    }

    /// Returns the decoded lines (`None` if the datagram is rejected) and the number of dropped values.
    fn read(datagram: &[u8], settings: &Settings) -> (Option<Vec<String>>, u64) {
        let (mut decoder, mut points) = (Decoder::default(), Points::default());
        let read = decoder.read(datagram, settings, SecurityLevel::None);
        decoder.points.iter().for_each(|point| point.add_to(&mut points));
        (read.map(|()| to_lines(&points)), decoder.invalid_count)
    }

    fn signed(user: &str, password: &str, rest: &[u8]) -> Vec<u8> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, password.as_bytes());
        let mac = hmac::sign(&key, &[user.as_bytes(), rest].concat());
        [part(0x0200, &[mac.as_ref(), user.as_bytes()].concat()), rest.to_vec()].concat()
    }

    fn encrypted(user: &str, password: &str, parts: &[u8]) -> Vec<u8> {
        let key: [u8; 32] = digest::digest(&digest::SHA256, password.as_bytes()).as_ref().try_into().unwrap();
        let checksum = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, parts);
        let mut text = [checksum.as_ref(), parts].concat();
        ofb::Ofb::<aes::Aes256>::new(&key.into(), &[7; 16].into()).apply_keystream(&mut text);
        part(0x0210, &[&(user.len() as u16).to_be_bytes()[..], user.as_bytes(), &[7; 16], &text].concat())
    }

    fn part(kind: u16, body: &[u8]) -> Vec<u8> {
        let length = body.len() as u16 + 4;
        [&kind.to_be_bytes()[..], &length.to_be_bytes(), body].concat()
    }

    fn datagram() -> Vec<u8> {
        let load = [&2u16.to_be_bytes()[..], &[1, 2], &1.5f64.to_le_bytes(), &(-3i64).to_be_bytes()].concat();
        let with_nan =
            [&2u16.to_be_bytes()[..], &[0, 1], &7u64.to_be_bytes(), &f64::NAN.to_le_bytes()].concat();
        [
            part(0, b"h 1\0"),
            part(8, &((1_500_000_000u64 << 30) + (1 << 29)).to_be_bytes()),
            part(2, b"load\0"),
            part(4, b"pair\0"),
            part(6, &load),
            part(1, &1_500_000_001u64.to_be_bytes()),
            part(3, b"0\0"),
            part(5, b"x\0"),
            part(6, &with_nan),
            part(0x0100, b"a message\0"),
        ]
        .concat()
    }

    fn check(join_values: bool, expected: &[&str]) {
        let mut types = TypesDb::default();
        types.add("# comment\npair  rx:GAUGE:0:U, tx:DERIVE:0:U\n");
        let settings = Settings { types, join_values, ..Settings::default() };
        let (lines, invalid) = read(&datagram(), &settings);
        assert_eq!(lines.unwrap(), expected);
        assert_eq!(invalid, 1, "NaN should be counted as invalid");
    }

    #[test]
    fn values_become_separate_or_joined_points() {
        check(
            false,
            &[
                "load_rx,host=h\\ 1,type=pair value=1.5 1500000000500000000",
                "load_tx,host=h\\ 1,type=pair value=-3 1500000000500000000",
                "load_rx,host=h\\ 1,instance=0,type=pair,type_instance=x value=7 1500000001000000000",
            ],
        );
        check(
            true,
            &[
                "load,host=h\\ 1,type=pair rx=1.5,tx=-3 1500000000500000000",
                "load,host=h\\ 1,instance=0,type=pair,type_instance=x rx=7 1500000001000000000",
            ],
        );
    }

    #[test]
    fn datagram_that_expands_too_much_is_rejected() {
        let value = part(6, &[&[0, 1, 1][..], &2f64.to_le_bytes()].concat());
        let build = |host_len: usize, value_count: usize| {
            [part(0, &[vec![b'h'; host_len], vec![0]].concat()), part(2, b"p\0"), value.repeat(value_count)]
                .concat()
        };
        assert_eq!(read(&build(100, 2_000), &Settings::default()).0.unwrap().len(), 2_000);
        let oversized = build(20_000, 100);
        assert_eq!(read(&oversized, &Settings::default()).0, None);
        // The limit applies to the sum of all encrypted parts.
        let encrypted_part = encrypted("alice", "w0nderl4nd", &build(10_000, 60));
        assert_eq!(read(&encrypted_part, &settings_requiring(SecurityLevel::None)).0.unwrap().len(), 60);
        assert_eq!(read(&encrypted_part.repeat(2), &settings_requiring(SecurityLevel::None)).0, None);
        let mut decoder = Decoder::default();
        assert_eq!(decoder.read(&oversized, &Settings::default(), SecurityLevel::None), None);
        assert!(decoder.bytes <= POINTS_BYTES_MAX + 21_000, "decoding should stop at the limit");
    }

    #[test]
    fn truncated_datagrams_are_rejected() {
        let complete = datagram();
        assert_eq!(read(&complete[..complete.len() - 1], &Settings::default()).0, None);
        assert_eq!(read(&[0, 0, 0, 0], &Settings::default()).0, None);
    }

    #[test]
    fn signed_and_encrypted_data_is_accepted() {
        let settings = settings_requiring(SecurityLevel::None);
        for datagram in [PLAIN, SIGNED, ENCRYPTED] {
            assert_eq!(read(&from_hex(datagram), &settings), (Some(vec![POINT.to_owned()]), 0));
        }
        assert_eq!(
            signed("alice", "w0nderl4nd", &from_hex(PLAIN)),
            from_hex(SIGNED),
            "the test signer should match the reference datagram"
        );
    }

    #[test]
    fn tampered_datagrams_are_rejected() {
        let settings = settings_requiring(SecurityLevel::None);
        for valid in [from_hex(SIGNED), from_hex(ENCRYPTED)] {
            // Leave the part type intact. An unknown part is skipped, and the signed data then reads as
            // plaintext.
            for at in 2..valid.len() {
                for bit in 0..8 {
                    let mut changed = valid.clone();
                    changed[at] ^= 1 << bit;
                    assert_eq!(read(&changed, &settings).0, None, "byte {at}, bit {bit}");
                }
            }
            for length in 1..valid.len() {
                assert_eq!(read(&valid[..length], &settings).0, None, "truncated to {length}");
            }
        }
    }

    #[test]
    fn wrong_password_and_unknown_user_are_rejected() {
        let plain = from_hex(PLAIN);
        for (user, password) in
            [("alice", "wonderland"), ("alice", ""), ("bob", "w0nderl4nd"), ("", "w0nderl4nd")]
        {
            for datagram in [signed(user, password, &plain), encrypted(user, password, &plain)] {
                assert_eq!(
                    read(&datagram, &settings_requiring(SecurityLevel::None)),
                    (None, 0),
                    "{user} {password}"
                );
            }
        }
        for datagram in [SIGNED, ENCRYPTED] {
            assert_eq!(read(&from_hex(datagram), &Settings::default()), (None, 0), "no users are configured");
        }
    }

    #[test]
    fn data_below_the_security_level_is_dropped() {
        let cases = [
            (SecurityLevel::None, [1, 1, 1]),
            (SecurityLevel::Sign, [0, 1, 1]),
            (SecurityLevel::Encrypt, [0, 0, 1]),
        ];
        for (level, counts) in cases {
            for (datagram, count) in [PLAIN, SIGNED, ENCRYPTED].iter().zip(counts) {
                let (lines, dropped) = read(&from_hex(datagram), &settings_requiring(level));
                assert_eq!(
                    (lines.unwrap().len(), dropped),
                    (count, 1 - count as u64),
                    "{level:?} {datagram}"
                );
            }
        }
    }

    #[test]
    fn parts_after_an_encrypted_part_are_plaintext() {
        let datagram = [from_hex(ENCRYPTED), from_hex(PLAIN), from_hex(ENCRYPTED)].concat();
        assert_eq!(read(&datagram, &settings_requiring(SecurityLevel::None)).0.unwrap().len(), 3);
        for level in [SecurityLevel::Sign, SecurityLevel::Encrypt] {
            let (lines, dropped) = read(&datagram, &settings_requiring(level));
            assert_eq!((lines.unwrap().len(), dropped), (2, 1), "{level:?}");
        }
        let signed_datagram = signed("alice", "w0nderl4nd", &datagram);
        assert_eq!(
            read(&signed_datagram, &settings_requiring(SecurityLevel::Sign)).0.unwrap().len(),
            3,
            "the signature covers every part"
        );
        assert_eq!(read(&signed_datagram, &settings_requiring(SecurityLevel::Encrypt)).0.unwrap().len(), 2);
    }

    #[test]
    fn identifiers_do_not_cross_security_boundaries() {
        let unsigned_parts = [part(0, b"other\0"), part(3, b"0\0")].concat();
        for protected in [SIGNED, ENCRYPTED] {
            let datagram = [unsigned_parts.clone(), from_hex(protected)].concat();
            assert_eq!(read(&datagram, &settings_requiring(SecurityLevel::Sign)).0.unwrap(), [POINT]);
        }
        let value = part(6, &[&[0, 1, 1][..], &2f64.to_le_bytes()].concat());
        let datagram = [part(1, &1u64.to_be_bytes()), part(2, b"p\0"), from_hex(ENCRYPTED), value].concat();
        assert_eq!(
            read(&datagram, &settings_requiring(SecurityLevel::None)).0.unwrap(),
            [POINT, "p_value value=2 1000000000"]
        );
    }

    #[test]
    fn only_encrypted_inside_signed_may_be_nested() {
        let (user, password, plain) = ("alice", "w0nderl4nd", from_hex(PLAIN));
        let (sign, encrypt) =
            (|inner: &[u8]| signed(user, password, inner), |inner: &[u8]| encrypted(user, password, inner));
        for datagram in [sign(&sign(&plain)), encrypt(&encrypt(&plain)), encrypt(&sign(&plain))] {
            assert_eq!(read(&datagram, &settings_requiring(SecurityLevel::None)).0, None);
        }
        assert_eq!(
            read(&sign(&encrypt(&plain)), &settings_requiring(SecurityLevel::Encrypt)).0.unwrap(),
            [POINT]
        );
        assert_eq!(
            read(&encrypt(&[]), &settings_requiring(SecurityLevel::Encrypt)),
            (Some(vec![]), 0),
            "an empty encrypted part is valid"
        );
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(
            bytes in proptest::collection::vec(any::<u8>(), 0..400), framing in 0..6, cut in 0usize..500,
        ) {
            let (user, password) = ("alice", "w0nderl4nd");
            // Cover raw bytes, validly signed or encrypted bytes, and forged security parts.
            let mut datagram = match framing {
                0 => bytes,
                1 => signed(user, password, &bytes),
                2 => encrypted(user, password, &bytes),
                3 => signed(user, password, &encrypted(user, password, &bytes)),
                4 => part(0x0200, &bytes),
                _ => part(0x0210, &[&[0, 5][..], user.as_bytes(), &bytes].concat()),
            };
            let _ = Decoder::default()
                .read(&datagram, &settings_requiring(SecurityLevel::None), SecurityLevel::None);
            datagram.truncate(cut);
            let _ = Decoder::default()
                .read(&datagram, &settings_requiring(SecurityLevel::None), SecurityLevel::None);
        }
    }
}
