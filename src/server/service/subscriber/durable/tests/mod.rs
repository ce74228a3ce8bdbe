//! Tests of the queues on a simulated disk. Point `n` is the line `m v=n,… n`.

mod queue;
mod service;

use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;

use crate::cores::outbox::{Chunk, Text};

/// Returns points that do not compress well, of about 100 bytes each.
fn chunk(points: std::ops::Range<u64>) -> Chunk {
    let noise = |n: u64, seed| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_le_bytes(), seed);
    let line =
        |n| format!("m v={n},a={},b={},c={},d={} {n}\n", noise(n, 0), noise(n, 1), noise(n, 2), noise(n, 3));
    let text = String::from_iter(points.clone().map(line));
    Chunk { text: Text::new(text.as_bytes()), points: (points.end - points.start) as u32, path: Vec::new() }
}

fn points_of(chunk: &Chunk) -> Vec<u64> {
    let text = chunk.text.inflate().expect("invalid chunk");
    let lines = str::from_utf8(&text).expect("the lines are not UTF-8").lines();
    lines.map(|line| line.rsplit(' ').next().and_then(|n| n.parse().ok()).expect("no timestamp")).collect()
}

/// Deletes a directory with all that it contains.
async fn delete_tree(disk: &SimDisk, dir: &str) {
    for entry in disk.list(dir).await.expect("failed to list the directory") {
        let path = format!("{dir}/{}", entry.name);
        match entry.is_dir {
            true => Box::pin(delete_tree(disk, &path)).await,
            false => disk.remove_file(&path).await.expect("failed to remove the file"),
        }
    }
    disk.remove_dir(dir).await.expect("failed to remove the directory");
}
