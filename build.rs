//! Compresses the console's files, once and for all: a core that takes writes has no time for it.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;

const FOLDER: &str = "src/http/console/dist";

fn main() {
    println!("cargo::rerun-if-changed={FOLDER}");
    println!("cargo::rerun-if-changed=build.rs");
    let out = std::env::var_os("OUT_DIR").expect("cargo names the folder");
    for file in fs::read_dir(FOLDER).expect("the console's files are committed").flatten() {
        let bytes = fs::read(file.path()).expect("a file of the console");
        let mut gzip = GzEncoder::new(Vec::new(), Compression::best());
        gzip.write_all(&bytes).expect("into memory");
        let mut hasher = DefaultHasher::new();
        bytes.hash(&mut hasher);
        let name = file.file_name().into_string().expect("a plain name");
        let path = Path::new(&out).join(name);
        fs::write(path.with_added_extension("gz"), gzip.finish().expect("into memory"))
            .expect("it can be written");
        fs::write(path.with_added_extension("etag"), format!("\"{:016x}\"", hasher.finish()))
            .expect("it can be written");
    }
}
