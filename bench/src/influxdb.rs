//! `influxdb`: quickly generates an InfluxDB data directory of any size, as input for `tidemarkd
//! import-influxdb`.

use std::path::PathBuf;
use std::{fs, io};

use clap::Args;
use tidemark_engine::data::ColumnData;
use tidemark_tools::tsm1::meta::{Database, Group, InfluxMeta, Policy, Shard};
use tidemark_tools::tsm1::tsm_writer::TsmWriter;

const SECOND: i64 = 1_000_000_000;
const WEEK: i64 = 7 * 86_400 * SECOND;
/// A Monday in 2016.
const START: i64 = 1_451_865_600 * SECOND;

/// Series per TSM file, chosen to stay within the file size limit of 2 GB.
const FILE_SERIES: u64 = 4_000_000;

#[derive(Args)]
pub struct Options {
    /// A new or empty directory in which to create `meta` and `data`.
    directory: PathBuf,
    /// Number of series, each with one float field.
    #[arg(long, default_value_t = 1_000_000)]
    series: u64,
    /// Values per series, ten seconds apart.
    #[arg(long, default_value_t = 1)]
    values: u32,
}

pub fn run(options: &Options) -> Result<(), String> {
    write(options).map_err(|error| {
        format!("failed to generate InfluxDB data in {}: {error}", options.directory.display())
    })
}

fn write(options: &Options) -> io::Result<()> {
    let shard = options.directory.join("data/benchmark/autogen/1");
    fs::create_dir_all(&shard)?;
    let times: Vec<i64> = (0..i64::from(options.values)).map(|step| START + step * 10 * SECOND).collect();
    for (file, from) in (0..options.series).step_by(FILE_SERIES as usize).enumerate() {
        let mut writer = TsmWriter::create(&shard.join(format!("{:09}-000000001.tsm", file + 1)))?;
        for series in from..options.series.min(from + FILE_SERIES) {
            let key =
                format!("state,host=host_{series:09},rack={},region=r{}#!~#value", series % 100, series % 7);
            let value = |step: u32| (series.wrapping_mul(7919) % 1000 + u64::from(step)) as f64 / 4.0;
            let values = ColumnData::Float((0..options.values).map(value).collect());
            writer.add(key.as_bytes(), &times, &values)?;
        }
        writer.finish()?;
    }
    let group =
        Group { id: 1, start: START, end: START + WEEK, deleted_at: 0, shards: vec![Shard { id: 1 }] };
    let policy = Policy {
        name: "autogen".to_owned(),
        duration: 0,
        group_duration: WEEK,
        replicas: 1,
        groups: vec![group],
        subscriptions: Vec::new(),
        future_limit: None,
        past_limit: None,
    };
    let database = Database {
        name: "benchmark".to_owned(),
        default_policy: "autogen".to_owned(),
        policies: vec![policy],
        continuous_queries: Vec::new(),
    };
    let databases = vec![database];
    let metadata = InfluxMeta { databases, last_group_id: 1, last_shard_id: 1, ..InfluxMeta::default() };
    let meta = options.directory.join("meta");
    fs::create_dir_all(&meta)?;
    fs::write(meta.join("meta.db"), metadata.to_bytes())
}
