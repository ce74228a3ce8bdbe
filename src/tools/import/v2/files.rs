//! Finds the files of InfluxDB 2 that a source names, and reads its Bolt file.

use std::fs::{File, TryLockError};
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;

use super::backups::split_name;
use crate::import::source::{entries, read_metadata_file};
use crate::{Result, failed_to};

/// The default name of the Bolt database in which 2.x keeps its metadata.
pub(crate) const BOLT_FILE: &str = "influxd.bolt";

/// The keys of a configuration file that locate the data.
pub(crate) const PATH_KEYS: [&str; 2] = ["bolt-path", "engine-path"];

/// The file is read whole. It never shrinks, and also holds dashboards and the runs of tasks.
const BOLT_BYTES_MAX: u64 = 1 << 30;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

pub(crate) enum Files {
    Server {
        bolt: PathBuf,
        engine: PathBuf,
    },
    /// A directory with the output of `influx backup`.
    Backups(PathBuf),
}

impl Files {
    /// Returns `None` unless `source` is the directory of a 2.x server or of its backups, or its
    /// configuration file. Environment variables override that file, as in influxd.
    pub(crate) fn find(source: &Path) -> Result<Option<Self>> {
        let bolt = source.join(BOLT_FILE);
        if bolt.symlink_metadata().is_ok() {
            return Ok(Some(Self::Server { bolt, engine: source.join("engine") }));
        }
        let is_bolt = |name: &str| matches!(split_name(name), Some((_, "bolt" | "bolt.gz")));
        if entries(source).is_ok_and(|entries| entries.iter().any(|(name, _)| is_bolt(name))) {
            return Ok(Some(Self::Backups(source.to_owned())));
        }
        if PATH_KEYS.iter().all(|key| configured_path(source, key).is_none()) {
            return Ok(None);
        }
        let [bolt, engine] = PATH_KEYS.map(|key| {
            let variable = format!("INFLUXD_{}", key.to_uppercase().replace('-', "_"));
            let from_env = std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from);
            from_env.or_else(|| configured_path(source, key)).ok_or_else(|| {
                format!("{} does not set {key}; specify the InfluxDB directory instead", source.display())
            })
        });
        Ok(Some(Self::Server { bolt: bolt?, engine: engine? }))
    }

    /// Returns the Bolt file if a running server has locked it. This works across containers too.
    pub(crate) fn locked_file(&self) -> Option<&Path> {
        let Self::Server { bolt, .. } = self else { return None };
        matches!(File::open(bolt).ok()?.try_lock_shared(), Err(TryLockError::WouldBlock)).then_some(bolt)
    }
}

/// Returns the value of a top-level key, if `config` is a file that sets it.
pub(crate) fn configured_path(config: &Path, key: &str) -> Option<PathBuf> {
    let bytes = read_metadata_file(Some(config).filter(|it| it.is_file())?).ok()?;
    setting(str::from_utf8(&bytes).ok()?, key).filter(|it| !it.is_empty()).map(PathBuf::from)
}

/// Reads a top-level string from TOML, JSON or YAML.
fn setting(text: &str, key: &str) -> Option<String> {
    let text = text.trim_start_matches('\u{feff}');
    if let Ok(table) = text.parse::<toml::Table>() {
        return Some(table.get(key)?.as_str()?.to_owned());
    }
    if let Ok(object) = serde_json::from_str::<serde_json::Value>(text) {
        return Some(object.get(key)?.as_str()?.to_owned());
    }
    let value = text.lines().find_map(|line| line.strip_prefix(key)?.trim_start().strip_prefix(':'))?.trim();
    let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.split(quote).next());
    unquoted.or_else(|| value.split(" #").next().map(str::trim_end)).map(str::to_owned)
}

/// Reads a Bolt file, which may be compressed.
pub(super) fn read_bolt_file(path: &Path) -> Result<Vec<u8>> {
    let mut file = BufReader::new(File::open(path).map_err(failed_to("open", path))?);
    let is_compressed = file.fill_buf().map_err(failed_to("read", path))?.starts_with(&GZIP_MAGIC);
    let reader: Box<dyn Read> = if is_compressed { Box::new(GzDecoder::new(file)) } else { Box::new(file) };
    let mut bytes = Vec::new();
    reader.take(BOLT_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed_to("read", path))?;
    if bytes.len() as u64 > BOLT_BYTES_MAX {
        let limit = format!("exceeds the size limit of {} MiB", BOLT_BYTES_MAX >> 20);
        return Err(format!("{} {limit}; shrink a copy with `bbolt compact`", path.display()).into());
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::setting;

    #[test]
    fn paths_are_read_from_toml_json_and_yaml() {
        for (text, expected) in [
            ("\u{feff}bolt-path = '/a b'", Some("/a b")),
            (r#"{"bolt-path": "/a b"}"#, Some("/a b")),
            ("---\nx: 1\nbolt-path: /a b  # why\r\n", Some("/a b")),
            ("bolt-path : \"/a #b\" # why", Some("/a #b")),
            ("# bolt-path: /a\nx:\n  bolt-path: /b", None),
            ("[meta]\nbolt-path = '/a'", None),
        ] {
            assert_eq!(setting(text, "bolt-path").as_deref(), expected, "{text}");
        }
    }
}
