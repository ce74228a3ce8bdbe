//! Builds a shard group and a failing server for unit tests.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener};

use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};
use tidemark_meta::{OwnerState, ShardGroupInfo, ShardInfo, ShardOwner};
use tidemark_shell::connection::{Address, Connection};

use super::login::anonymous;

/// The extra headers and the message of a response, and whether it reports a corrupt file.
pub(crate) const ERROR_RESPONSES: [(&str, &str, bool); 4] = [
    ("X-Tidemark-Error-Kind: corrupt\r\n", "a new wording", true),
    ("X-Tidemark-Error-Kind: from-a-later-release\r\n", "corrupted: f at byte 0: checksum", true),
    ("", "corrupted: f at byte 0: checksum", true),
    ("", "a new wording", false),
];

/// Returns group 1, whose only shard is on node 1.
pub(crate) fn group() -> ShardGroupInfo {
    let owner = ShardOwner { node: NodeId(1), slot: 0, state: OwnerState::Serving };
    ShardGroupInfo {
        id: ShardGroupId(1),
        start: 0,
        end: 1,
        deleted_at: None,
        type_authority: owner.node,
        shards: vec![ShardInfo { id: ShardId(1), epoch: 0, owners: vec![owner] }],
        last_delete: Default::default(),
        fingerprint: 0,
    }
}

/// Starts a server that fails every request with status 500, and returns a connection to it.
pub(crate) fn failing_server(headers: &str, message: &str) -> Connection {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind");
    let address = listener.local_addr().expect("no address").to_string();
    let body = serde_json::json!({ "error": message });
    let response = format!("HTTP/1.1 500 X\r\n{headers}Connection: close\r\n\r\n{body}");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read_exact(&mut [0]);
            let _ = stream.write_all(response.as_bytes());
            let _ = stream.shutdown(Shutdown::Write);
            let _ = io::copy(&mut stream, &mut io::sink());
        }
    });
    anonymous(Address::parse(&address, false).expect("invalid address"), None)
}
