//! Compresses the console's files so that no core has to at run time.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;

const CONSOLE_DIR: &str = "http/console/dist";

fn main() {
    println!("cargo::rerun-if-changed={CONSOLE_DIR}");
    let out = std::env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR");
    for file in fs::read_dir(CONSOLE_DIR).expect("failed to list the console's files").flatten() {
        let bytes = fs::read(file.path()).expect("failed to read a console file");
        let mut gzip = GzEncoder::new(Vec::new(), Compression::best());
        gzip.write_all(&bytes).expect("writing to a Vec cannot fail");
        let mut hasher = DefaultHasher::new();
        bytes.hash(&mut hasher);
        let name = file.file_name().into_string().expect("console file names are UTF-8");
        let path = Path::new(&out).join(name);
        fs::write(path.with_added_extension("gz"), gzip.finish().expect("writing to a Vec cannot fail"))
            .expect("failed to write to OUT_DIR");
        fs::write(path.with_added_extension("etag"), format!("\"{:016x}\"", hasher.finish()))
            .expect("failed to write to OUT_DIR");
    }
}
