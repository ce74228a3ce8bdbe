//! A system clock that a test can step while a server runs.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;

pub struct Clock {
    dir: tempfile::TempDir,
    offset: File,
}

impl Clock {
    /// Returns a clock that shows the true time. Needs a C compiler.
    pub fn new() -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        std::fs::write(dir.path().join("clock.c"), include_str!("clock.c"))
            .expect("failed to write the file");
        let arguments = ["-shared", "-fPIC", "-o", "clock.so", "clock.c", "-ldl"];
        assert!(
            Command::new("cc")
                .args(arguments)
                .current_dir(&dir)
                .status()
                .expect("failed to run cc")
                .success()
        );
        Self { offset: File::create(dir.path().join("offset")).expect("failed to create the file"), dir }
    }

    /// Returns a function that makes a command use this clock.
    pub fn preload(&self) -> impl Fn(&mut Command) + Send + Sync + 'static {
        let dir = self.dir.path().to_owned();
        move |command| {
            _ = command.env("LD_PRELOAD", dir.join("clock.so")).env("CLOCK_OFFSET_FILE", dir.join("offset"))
        }
    }

    pub fn set_ahead(&self, seconds: i64) {
        self.offset.write_all_at(&seconds.to_ne_bytes(), 0).expect("failed to write the file");
    }
}
