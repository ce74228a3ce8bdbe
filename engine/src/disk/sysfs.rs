//! Predicts whether glommio can read a block device's attributes in `/sys`.
//!
//! glommio reads them when it opens a file for direct I/O, and panics if one is missing. It assumes that
//! minor number 0 is the whole disk, but with dynamic numbers (major 259), it can be a partition.

use std::path::Path;
use std::{fs, io};

/// The numbers that glommio 0.9 reads in `BlockDevice::new`.
const NUMERIC_ATTRIBUTES: [&str; 7] = [
    "rotational",
    "minimum_io_size",
    "optimal_io_size",
    "logical_block_size",
    "physical_block_size",
    "max_sectors_kb",
    "max_segment_size",
];

/// Returns whether glommio can open files on `device` for direct I/O without a panic. This call blocks.
pub(super) fn is_device_readable(device: u64) -> bool {
    is_readable(Path::new(&format!("/sys/dev/block/{}:0", libc::major(device))))
}

fn is_readable(dir: &Path) -> bool {
    if let Err(error) = fs::canonicalize(dir) {
        // glommio has defaults for a device that is not listed.
        return error.kind() == io::ErrorKind::NotFound;
    }
    let read = |name: &str| fs::read_to_string(dir.join("queue").join(name)).unwrap_or_default();
    NUMERIC_ATTRIBUTES.iter().all(|name| read(name).trim_matches('\n').parse::<isize>().is_ok())
        && matches!(read("write_cache").trim_matches('\n'), "write back" | "write through")
        && fs::read_dir(dir.join("slaves")).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_must_be_unlisted_or_have_all_attributes() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("259:0");
        assert!(is_readable(&dir));
        fs::create_dir_all(dir.join("queue")).unwrap();
        fs::create_dir(dir.join("slaves")).unwrap();
        fs::write(dir.join("queue/write_cache"), "write back\n").unwrap();
        for name in NUMERIC_ATTRIBUTES {
            assert!(!is_readable(&dir), "{name} is missing");
            fs::write(dir.join("queue").join(name), "512\n").unwrap();
        }
        assert!(is_readable(&dir));
    }
}
