//! Runs a program in a pseudo-terminal.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use super::wait_until;

/// A line editor sends this, and waits for the position of the cursor.
const CURSOR_REQUEST: &str = "\x1b[6n";

/// Kills the program when dropped.
pub struct Terminal {
    master: File,
    child: Child,
    unread: String,
}

impl Terminal {
    pub fn start(command: &mut Command) -> Self {
        let flags = libc::O_NOCTTY | libc::O_NONBLOCK;
        let master = File::options().read(true).write(true).custom_flags(flags).open("/dev/ptmx");
        let master = master.expect("failed to open a terminal");
        let size = libc::winsize { ws_row: 50, ws_col: 200, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: `master` and `size` outlive the calls, and nothing else owns the new descriptor.
        let peer = unsafe {
            libc::unlockpt(master.as_raw_fd());
            libc::ioctl(master.as_raw_fd(), libc::TIOCSWINSZ, &size);
            let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
            let peer = libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags);
            assert!(peer >= 0, "failed to open the terminal's peer: {}", std::io::Error::last_os_error());
            File::from_raw_fd(peer)
        };
        // SAFETY: both calls are async-signal-safe. They make `/dev/tty` the new terminal.
        unsafe {
            command.pre_exec(|| match libc::setsid() < 0 || libc::ioctl(0, libc::TIOCSCTTY, 0) < 0 {
                true => Err(std::io::Error::last_os_error()),
                false => Ok(()),
            });
        }
        let stream = || peer.try_clone().expect("failed to duplicate the terminal");
        let child = command.stdin(stream()).stdout(stream()).stderr(stream()).spawn();
        Self { master, child: child.expect("failed to start the program"), unread: String::new() }
    }

    pub fn send(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).expect("failed to write to the terminal");
    }

    /// Waits until the program prints `text`, and returns the output before it.
    pub fn read_until(&mut self, text: &str) -> String {
        wait_until(&format!("the terminal shows {text:?}"), || {
            let mut bytes = Vec::new();
            // A terminal has no end, so this fails once it has read what is there.
            let _ = self.master.read_to_end(&mut bytes);
            self.unread += &String::from_utf8_lossy(&bytes);
            while self.unread.contains(CURSOR_REQUEST) {
                self.unread = self.unread.replacen(CURSOR_REQUEST, "", 1);
                self.send("\x1b[1;1R");
            }
            self.unread.contains(text)
        });
        let output = std::mem::take(&mut self.unread);
        let (before, after) = output.split_once(text).expect("the text is missing");
        self.unread = after.to_owned();
        before.to_owned()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
