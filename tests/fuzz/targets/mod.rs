//! The fuzz targets, each named after the code that it exercises.

mod consensus;
mod files;
mod influxdb2;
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
    /// The number of inputs in a run without `--seconds`, chosen to take a few seconds.
    pub inputs: u64,
}

pub const TARGETS: [Target; 18] = [
    Target {
        name: "line_protocol",
        run: tidemark_line_protocol::fuzz,
        seeds: texts::line_protocol_seeds,
        inputs: 100_000,
    },
    Target { name: "influxql", run: texts::influxql, seeds: texts::influxql_seeds, inputs: 50_000 },
    Target { name: "csv", run: texts::csv, seeds: texts::csv_seeds, inputs: 5_000 },
    Target { name: "http1", run: wire::http1, seeds: wire::http1_seeds, inputs: 100_000 },
    Target { name: "requests", run: requests::run, seeds: requests::seeds, inputs: 2_500 },
    Target {
        name: "responses",
        run: tidemark_shell::connection::fuzz,
        seeds: texts::response_seeds,
        inputs: 100_000,
    },
    Target { name: "batch", run: wire::batch, seeds: wire::batch_seeds, inputs: 1_000_000 },
    Target { name: "scan", run: wire::scan, seeds: wire::scan_seeds, inputs: 1_000_000 },
    Target { name: "meta", run: files::meta, seeds: files::meta_seeds, inputs: 1_000_000 },
    Target { name: "wal", run: files::wal, seeds: files::wal_seeds, inputs: 100_000 },
    Target { name: "tsm", run: files::tsm, seeds: files::tsm_seeds, inputs: 100_000 },
    Target { name: "manifest", run: files::manifest, seeds: files::manifest_seeds, inputs: 1_000_000 },
    Target { name: "codec", run: files::codec, seeds: files::codec_seeds, inputs: 1_000_000 },
    Target { name: "bolt", run: influxdb2::bolt, seeds: influxdb2::bolt_seeds, inputs: 50_000 },
    Target { name: "greeting", run: nodes::handshake, seeds: nodes::handshake_seeds, inputs: 1_000_000 },
    Target { name: "frames", run: nodes::frames, seeds: nodes::frames_seeds, inputs: 500_000 },
    Target { name: "calls", run: nodes::calls, seeds: nodes::calls_seeds, inputs: 400_000 },
    Target { name: "raft", run: consensus::raft, seeds: consensus::raft_seeds, inputs: 10_000 },
];
