//! The fuzz targets, each named after the code that it exercises.

mod consensus;
mod files;
mod nodes;
mod requests;
mod texts;
mod wire;
mod writer;

pub struct Target {
    pub name: &'static str,
    pub run: fn(&[u8]),
    /// Inputs the mutator starts from.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

pub const TARGETS: [Target; 15] = [
    Target { name: "line_protocol", run: tidemark_line_protocol::fuzz, seeds: texts::line_protocol_seeds },
    Target { name: "influxql", run: texts::influxql, seeds: texts::influxql_seeds },
    Target { name: "http1", run: wire::http1, seeds: wire::http1_seeds },
    Target { name: "requests", run: requests::run, seeds: requests::seeds },
    Target { name: "batch", run: wire::batch, seeds: wire::batch_seeds },
    Target { name: "scan", run: wire::scan, seeds: wire::scan_seeds },
    Target { name: "meta", run: files::meta, seeds: files::meta_seeds },
    Target { name: "wal", run: files::wal, seeds: files::wal_seeds },
    Target { name: "tsm", run: files::tsm, seeds: files::tsm_seeds },
    Target { name: "manifest", run: files::manifest, seeds: files::manifest_seeds },
    Target { name: "codec", run: files::codec, seeds: files::codec_seeds },
    Target { name: "greeting", run: nodes::handshake, seeds: nodes::handshake_seeds },
    Target { name: "frames", run: nodes::frames, seeds: nodes::frames_seeds },
    Target { name: "calls", run: nodes::calls, seeds: nodes::calls_seeds },
    Target { name: "raft", run: consensus::raft, seeds: consensus::raft_seeds },
];
