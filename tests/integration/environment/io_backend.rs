//! The choice between io_uring and epoll, and hosts that lack a feature. These tests need io_uring.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::machine::set_limit;
use crate::support::seccomp::Filter;
use crate::support::{Node, free_port, wait_until};

const FALLBACK: &str = "io_uring is unavailable; using epoll";

fn config(io: &str) -> String {
    format!("[engine]\ncores = 2\nio = \"{io}\"\n")
}

/// Checks that a node serves and survives a kill. Returns the log of its first run.
fn check_serves(io: &str, prepare: impl Fn(&mut Command) + Send + Sync + 'static) -> String {
    let mut node = Node::start_prepared(&config(io), prepare);
    node.client().query("", "CREATE DATABASE db");
    assert_eq!(node.client().write("db=db", "m v=12345 1").status, 204);
    wait_until("startup is logged", || node.log().contains("listening for HTTP"));
    let log = node.log();
    node.kill();
    node.restart();
    assert!(node.client().query("db", "SELECT v FROM m").contains("12345"));
    node.stop();
    log
}

fn check_falls_back(reason: &str, prepare: fn(&mut Command)) {
    let log = check_serves("auto", prepare);
    let lines: Vec<_> = log.lines().filter(|line| line.contains(FALLBACK)).collect();
    assert!(lines.len() == 1 && lines[0].contains(reason), "{log}");
    assert!(log.contains("io=epoll") && !log.contains("io=io_uring"), "{log}");
    let error = Node::startup_error_with_command(&config("io_uring"), prepare);
    assert!(error.contains(reason) && error.contains("[engine] io"), "{error}");
}

/// This is the lowest limit with which release 0.2.0 starts two cores.
#[test]
fn io_uring_starts_with_32_descriptors() {
    check_serves("io_uring", |command| set_limit(command, libc::RLIMIT_NOFILE, 32));
}

#[test]
fn auto_falls_back_if_io_uring_is_denied_or_missing() {
    check_falls_back("not permitted", |command| Filter::io_uring(libc::EPERM).apply_to(command));
    check_falls_back("Linux 5.11", |command| Filter::io_uring(libc::ENOSYS).apply_to(command));
}

#[test]
fn auto_falls_back_if_the_locked_memory_limit_is_low() {
    check_falls_back("ulimit -l", |command| {
        let limit = libc::rlimit { rlim_cur: 64 << 10, rlim_max: 64 << 10 };
        // SAFETY: `setrlimit` is safe to call between fork and exec.
        unsafe {
            command.pre_exec(move || match libc::setrlimit(libc::RLIMIT_MEMLOCK, &limit) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            });
        }
    });
}

/// The small ring of the startup check fits in the remaining locked memory, but the cores' rings do not.
#[test]
fn auto_falls_back_if_a_core_cannot_create_its_rings() {
    check_falls_back("failed to start core", |command| {
        Filter::argument(libc::SYS_io_uring_setup, 0, !15, libc::ENOMEM).apply_to(command);
    });
}

#[test]
fn setting_selects_the_backend() {
    for (io, expected) in [("auto", "io=io_uring"), ("epoll", "io=epoll")] {
        let log = check_serves(io, |_| {});
        assert!(log.contains(expected) && !log.contains(FALLBACK), "{log}");
    }
    assert!(Node::startup_error(&config("aio")).contains("engine.io must be"));
}

#[test]
fn both_backends_work_without_direct_io() {
    for io in ["io_uring", "epoll"] {
        check_serves(io, |command| {
            Filter::argument(libc::SYS_openat, 2, libc::O_DIRECT as u32, libc::EINVAL).apply_to(command);
        });
    }
}

/// Linux reports iowait only for the whole machine, so this test checks the call in which the cores sleep.
#[test]
fn idle_cores_do_not_sleep_in_iowait() {
    const NO_IOWAIT: u32 = 1 << 7;
    let sleeps_without_iowait = |call: &String| {
        let words: Vec<_> = call.split(' ').collect();
        let flags = words.get(4).and_then(|flags| u64::from_str_radix(&flags[2..], 16).ok());
        flags.is_some_and(|flags| {
            words[0].parse() != Ok(libc::SYS_io_uring_enter) || flags as u32 & NO_IOWAIT != 0
        })
    };
    for is_old_kernel in [false, true] {
        let node = Node::start_prepared(&config("io_uring"), move |command| {
            if is_old_kernel {
                Filter::argument(libc::SYS_io_uring_enter, 3, NO_IOWAIT, libc::EINVAL).apply_to(command);
            }
        });
        wait_until("all cores sleep without iowait", || {
            let calls = node.core_thread_files("syscall");
            !calls.is_empty() && calls.iter().all(sleeps_without_iowait)
        });
        node.client().query("", "CREATE DATABASE db");
        assert_eq!(node.client().write("db=db", "m v=1 1").status, 204);
    }
}

#[test]
fn cluster_can_mix_backends() {
    let start = |io, join: &str| Node::start_member_at("127.0.0.1", free_port(), join, &config(io), |_| {});
    let first = start("epoll", "");
    let second = start("io_uring", &first.bind_address);
    second.client().query("", "CREATE DATABASE db WITH REPLICATION 2");
    for (writer, reader, value) in [(&first, &second, "12345"), (&second, &first, "67890")] {
        let line = format!("m v={value} {value}");
        wait_until("both nodes accept the write", || {
            writer.client().write("db=db&consistency=all", &line).status == 204
        });
        assert!(reader.client().query("db", "SELECT v FROM m").contains(value));
    }
}

#[test]
#[ignore = "needs root"]
fn both_backends_work_with_parts_of_sysfs_missing() {
    let major = libc::major(std::env::temp_dir().metadata().expect("no temporary directory").dev());
    // SAFETY: the call takes no pointers. It affects only this thread and its children.
    assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNS) }, 0);
    let mount = |arguments: &[&str]| {
        assert!(Command::new("mount").args(arguments).status().is_ok_and(|status| status.success()))
    };
    mount(&["--make-rprivate", "/"]);
    mount(&["-t", "tmpfs", "none", "/sys"]);
    // Like a partition, this device has no `queue` directory.
    std::fs::create_dir_all(format!("/sys/dev/block/{major}:0")).expect("failed to create the directory");
    for io in ["io_uring", "epoll"] {
        check_serves(io, |_| {});
    }
}

/// With one CPU, pinning makes no difference, so this test needs two to fail.
#[test]
fn cores_are_pinned_only_if_they_use_the_whole_cpu_set() {
    fn allowed_cpus(status: &str) -> Vec<usize> {
        let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        let number = |text: &str| text.trim().parse::<usize>().expect("invalid CPU number");
        let ranges = list.expect("no CPU list").split(',').map(|it| it.split_once('-').unwrap_or((it, it)));
        ranges.flat_map(|(first, last)| number(first)..=number(last)).collect()
    }
    let mut cpus = allowed_cpus(&std::fs::read_to_string("/proc/self/status").expect("no process status"));
    cpus.truncate(2);
    // SAFETY: an all-zero set is valid, and the call receives its size. It affects only this thread and its
    // children.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        cpus.iter().for_each(|cpu| libc::CPU_SET(*cpu, &mut set));
        assert_eq!(libc::sched_setaffinity(0, size_of_val(&set), &set), 0);
    }
    let check = |io: &str, settings: &str, is_pinned: bool| {
        let node = Node::start(&format!("[engine]\nio = '{io}'\n{settings}\n"));
        let fewest = node.core_thread_files("status").iter().map(|status| allowed_cpus(status).len()).min();
        assert_eq!(fewest, Some(if is_pinned { 1 } else { cpus.len() }), "{io}: {settings}");
    };
    for io in ["io_uring", "epoll"] {
        check(io, "cores = 1", false);
        check(io, "cores = 2", true);
    }
    check("auto", "cores = 1\npin-cores = 'always'", true);
    check("auto", "cores = 2\npin-cores = 'never'", false);
    assert!(
        Node::startup_error("[engine]\ncores = 3\npin-cores = 'always'\n").contains("cannot pin 3 cores")
    );
}
