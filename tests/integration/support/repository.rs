//! A backup repository in a temporary directory, and the commands that use it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use super::Node;

/// The ID under which a backup of release 0.1.1 is listed.
pub const RELEASED_ID: &str = "00000000";

pub struct Repository {
    /// Holds the repository, and the temporary files of the commands.
    dir: tempfile::TempDir,
    pub path: PathBuf,
}

impl Repository {
    /// Returns a location that does not exist yet.
    pub fn new() -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        Self { path: dir.path().join("repository"), dir }
    }

    /// Unpacks the backup of release 0.1.1. `tests/released/backup/make` describes its data.
    pub fn released() -> Self {
        let repository = Self::new();
        unpack_released("backup/7031218", &repository.path);
        repository
    }

    /// Returns a path next to the repository.
    pub fn sibling(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Builds `tidemarkd ARGUMENTS REPOSITORY`. The arguments are separated by spaces.
    pub fn command(&self, arguments: &str) -> Command {
        let binary = std::env::var_os("TIDEMARK_BINARY");
        let mut command = Command::new(binary.unwrap_or_else(|| env!("CARGO_BIN_EXE_tidemarkd").into()));
        command.args(arguments.split_whitespace()).arg(&self.path);
        command.current_dir(&self.dir).env("TMPDIR", self.dir.path());
        command
    }

    pub fn run(&self, arguments: &str) -> Run {
        Run::of(&mut self.command(arguments))
    }

    /// Starts a command whose standard output is a pipe.
    pub fn spawn(&self, arguments: &str) -> Process {
        Process(self.command(arguments).stdout(Stdio::piped()).spawn().expect("failed to start the command"))
    }

    pub fn backup(&self, node: &Node, flags: &str) -> Run {
        self.run(&format!("backup -host {} {flags}", node.client().address))
    }

    /// Runs a backup that must succeed. Returns the ID of its snapshot.
    #[track_caller]
    pub fn snapshot(&self, node: &Node, flags: &str) -> String {
        let run = self.backup(node, flags).succeeds();
        let id = run.text.lines().find_map(|line| line.strip_prefix("snapshot ")?.get(..8));
        id.unwrap_or_else(|| panic!("no snapshot ID in: {}", run.text)).to_owned()
    }

    pub fn restore(&self, node: &Node, flags: &str) -> Run {
        self.run(&format!("restore -host {} {flags}", node.client().address))
    }

    pub fn restore_stopped(&self, node: &Node, flags: &str) -> Run {
        Run::of(&mut self.restore_stopped_command(node, flags))
    }

    pub fn restore_stopped_command(&self, node: &Node, flags: &str) -> Command {
        let (root, mut command) = (node.data_root(), self.command(&format!("restore {flags}")));
        command.arg("-config").arg(root.join("config")).env("TIDEMARK_META_DIR", root.join("meta"));
        command.env("TIDEMARK_DATA_DIR", root.join("data")).env("TIDEMARK_DATA_WAL_DIR", root.join("wal"));
        command
    }

    /// Returns the snapshots, oldest first.
    #[track_caller]
    pub fn list(&self) -> Vec<Value> {
        serde_json::from_str(&self.run("backup list -json").succeeds().text).expect("invalid JSON")
    }

    #[track_caller]
    pub fn ids(&self) -> Vec<String> {
        self.list().iter().map(|snapshot| snapshot["id"].as_str().expect("no ID").to_owned()).collect()
    }

    /// Returns every file with its content.
    pub fn tree(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        read_tree(&self.path)
    }

    pub fn files(&self, extension: &str) -> Vec<PathBuf> {
        find_files(&self.path, extension)
    }

    /// Asserts that the repository still has these files, with the same content.
    #[track_caller]
    pub fn assert_has(&self, files: &BTreeMap<PathBuf, Vec<u8>>) {
        let tree = self.tree();
        let changed = Vec::from_iter(files.keys().filter(|path| tree.get(*path) != files.get(*path)));
        assert!(changed.is_empty(), "changed or removed: {changed:?}");
    }
}

/// A running command. Dropping it sends SIGKILL.
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A finished command.
pub struct Run {
    pub code: Option<i32>,
    /// Standard output, followed by standard error.
    pub text: String,
}

impl Run {
    pub fn of(command: &mut Command) -> Self {
        let output = command.output().expect("failed to run the command");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Self { code: output.status.code(), text }
    }

    #[track_caller]
    pub fn succeeds(self) -> Self {
        assert_eq!(self.code, Some(0), "{}", self.text);
        self
    }

    /// Asserts that the exit code is 1 and that the output contains `expected`.
    #[track_caller]
    pub fn fails_with(self, expected: &str) -> Self {
        assert_eq!(self.code, Some(1), "{}", self.text);
        self.prints(expected)
    }

    #[track_caller]
    pub fn prints(self, expected: &str) -> Self {
        assert!(self.text.contains(expected), "expected {expected:?} in: {}", self.text);
        self
    }
}

/// A way to damage a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Remove,
    /// Keeps the first half.
    Truncate,
    /// Flips a byte near the start. In a TSM file, it is part of the first block.
    FlipEarly,
    /// In a TSM file, the last byte is part of the footer.
    FlipLast,
}

impl Fault {
    pub const ALL: [Self; 4] = [Self::Remove, Self::Truncate, Self::FlipEarly, Self::FlipLast];

    pub fn apply(self, path: &Path) {
        let mut bytes = fs::read(path).expect("failed to read the file");
        let length = bytes.len();
        match self {
            Self::Remove => return fs::remove_file(path).expect("failed to remove the file"),
            Self::Truncate => bytes.truncate(length / 2),
            Self::FlipEarly => bytes[16] ^= 0xff,
            Self::FlipLast => bytes[length - 1] ^= 0xff,
        }
        fs::write(path, bytes).expect("failed to write the file");
    }
}

/// Unpacks an archive in `tests/released/`. `name` has no extension.
pub fn unpack_released(name: &str, into: &Path) {
    fs::create_dir_all(into).expect("failed to create the directory");
    let archive = format!("{}/tests/released/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    Run::of(Command::new("tar").args(["-xzf", &archive, "-C"]).arg(into)).succeeds();
}

pub fn path_str(path: &Path) -> &str {
    path.to_str().expect("path is not UTF-8")
}

/// Returns every file below a directory with its content.
pub fn read_tree(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| (path.clone(), fs::read(&path).expect("failed to read the file"));
    list_tree(directory).into_iter().map(read).collect()
}

/// Returns the files below a directory that have this extension, in order. The directory may be in use.
pub fn find_files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut paths = list_tree(directory);
    paths.retain(|path| path.extension().is_some_and(|it| it == extension));
    paths.sort();
    paths
}

fn list_tree(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { list_tree(&path) } else { vec![path] }).collect()
}
