//! Looks for the files of InfluxDB 2.x around an import source.
//!
//! `influxd upgrade` copies the 1.x files and leaves them in place, where they look like a complete server
//! but lack every later write. 2.x files *beside* a source therefore stop the import until a flag chooses.
//! So do those in the upgrade's default *sibling* directory. Those in a directory further up may belong to an
//! unrelated server, and get a note.

use std::path::{Path, PathBuf};

use tidemark_cli::server::{ImportArgs, InfluxdbVersion};

use super::source::entries;
use super::v2::files::{BOLT_FILE, Files, PATH_KEYS, configured_path};
use crate::Result;
use crate::common::plan::{Line, Plan};

/// Fails if a flag for InfluxDB 2 is given, which would have no effect on a 1.x source.
pub(super) fn refuse_version_2_flags(args: &ImportArgs) -> Result<()> {
    match args.org.is_some() || args.partial_grants.is_some() {
        true => Err("-org and -partial-grants apply only to the files of InfluxDB 2.x".into()),
        false => Ok(()),
    }
}

/// Fails if 2.x files may have superseded a 1.x source, and no flag chooses. `storage` has its `meta`, `data`
/// and `wal` directories, unless it is a backup.
pub(super) fn choose(args: &ImportArgs, storage: &[&Path], plan: &mut Plan) -> Result<()> {
    let roots = roots(&args.source, storage);
    match (find_beside(&args.source, &roots).or_else(|| find_sibling(&roots)), args.influxdb_version) {
        (Some(found), None) => {
            return Err(format!(
                "nothing was changed, because {} is from InfluxDB 2.x, so the 1.x files may lack everything \
                 since an upgrade; to use them anyway, add -influxdb-version 1; {}",
                found.display(),
                advice(&found)
            )
            .into());
        }
        (Some(found), Some(InfluxdbVersion::V2)) => return Err(redirect(&found).into()),
        (None, Some(InfluxdbVersion::V2)) => {
            return Err(format!("{} has no files of InfluxDB 2.x", args.source.display()).into());
        }
        (Some(found), Some(_)) => {
            plan.push(Line::LeftOut, format!("the files of InfluxDB 2.x, such as {}", found.display()));
        }
        (None, _) => {
            let note = |found: PathBuf| {
                format!(
                    "{} is from InfluxDB 2.x; if the source was upgraded to it, later writes are only there",
                    found.display()
                )
            };
            let above = roots.iter().flat_map(|root| root.ancestors()).find_map(bolt_file);
            plan.extend(Line::Note, above.map(note));
        }
    }
    Ok(())
}

/// Fails if `source`, which has no 1.x files, is a part of InfluxDB 2.x or has its files.
pub(super) fn refuse_alone(source: &Path, storage: &[&Path]) -> Result<()> {
    let (roots, name) = (roots(source, storage), source.file_name().unwrap_or_default().to_string_lossy());
    let is_config = || PATH_KEYS.iter().any(|key| configured_path(source, key).is_some());
    let is_own_file = source.is_file() && (backup_time(&name).is_some() || is_config());
    let mut ancestors = roots.iter().flat_map(|root| root.ancestors());
    let found = (is_own_file.then(|| source.to_owned()))
        .or_else(|| find_beside(source, &roots))
        .or_else(|| ancestors.find_map(|dir| bolt_file(dir).or_else(|| engine(dir))));
    found.map_or(Ok(()), |found| {
        Err(format!("{} is not an InfluxDB 1.x server or backup, and {}", source.display(), redirect(&found))
            .into())
    })
}

/// Fails if `dir` has a 2.x backup.
pub(super) fn refuse_in(dir: &Path) -> Result<()> {
    any_bolt_file(dir).map_or(Ok(()), |found| Err(redirect(&found).into()))
}

/// Returns the time in the names of a 2.x backup's files, if `name` is its Bolt database.
pub(super) fn backup_time(name: &str) -> Option<&str> {
    name.strip_suffix(".gz").unwrap_or(name).strip_suffix(".bolt")
}

fn redirect(found: &Path) -> String {
    format!("{} is from InfluxDB 2.x; {}", found.display(), advice(found))
}

/// Returns the command that imports the 2.x server or backup of which `found` is a part.
fn advice(found: &Path) -> String {
    let found = std::path::absolute(found).unwrap_or_else(|_| found.to_owned());
    let source = found.ancestors().take(2).find(|it| Files::find(it).is_ok_and(|files| files.is_some()));
    let command = "for the 2.x data, run `tidemarkd import-influxdb -influxdb-version 2` on";
    match source {
        Some(source) => format!("{command} {}", source.display()),
        None => format!("{command} a configuration file that sets bolt-path and engine-path"),
    }
}

/// Returns the directories that hold a source's files, with symbolic links both followed and not.
fn roots(source: &Path, storage: &[&Path]) -> Vec<PathBuf> {
    let spellings = |path: &Path| [std::path::absolute(path), path.canonicalize()].into_iter().flatten();
    let parents =
        storage.iter().flat_map(|dir| spellings(dir)).filter_map(|it| Some(it.parent()?.to_owned()));
    spellings(source).chain(parents).filter(|it| it.is_dir()).collect()
}

fn find_beside(source: &Path, roots: &[PathBuf]) -> Option<PathBuf> {
    roots.iter().find_map(|root| find_in(root)).or_else(|| any_bolt_file(source)).or_else(|| {
        // The package's upgrade writes this file next to `influxdb.conf`, wherever the 1.x data is.
        let path = Some(source).filter(|it| it.is_file())?.with_file_name("config.toml");
        PATH_KEYS.iter().filter_map(|key| configured_path(&path, key)).find(|it| it.exists())
    })
}

/// `influxd upgrade` turns `.influxdb` into `.influxdbv2`, and the container `influxdb` into `influxdb2`.
fn find_sibling(roots: &[PathBuf]) -> Option<PathBuf> {
    roots.iter().find_map(|root| {
        let name = root.file_name()?.display();
        let siblings = ["2", "v2"].map(|suffix| root.with_file_name(format!("{name}{suffix}")));
        siblings.iter().find_map(|dir| bolt_file(dir))
    })
}

fn find_in(dir: &Path) -> Option<PathBuf> {
    // The default location, in the home directory of the package's user.
    let default = dir.join(".influxdbv2");
    let is_unreadable = default.is_dir() && default.join(BOLT_FILE).try_exists().is_err();
    bolt_file(dir)
        .or_else(|| engine(&dir.join("engine")))
        .or_else(|| bolt_file(&default))
        .or(is_unreadable.then_some(default))
}

/// Other programs use this extension too, so it counts only in a directory that the operator has named.
fn any_bolt_file(dir: &Path) -> Option<PathBuf> {
    let mut files = entries(dir).ok()?.into_iter().filter(|(_, path)| !path.is_dir());
    files.find_map(|(name, path)| backup_time(&name).map(|_| path))
}

fn bolt_file(dir: &Path) -> Option<PathBuf> {
    Some(dir.join(BOLT_FILE)).filter(|path| path.symlink_metadata().is_ok())
}

/// Returns `dir` if it has the data of a bucket, which is named by an ID of 16 hexadecimal digits.
fn engine(dir: &Path) -> Option<PathBuf> {
    let is_id = |name: &str| name.len() == 16 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    entries(&dir.join("data")).ok()?.iter().any(|(name, _)| is_id(name)).then(|| dir.to_owned())
}
