//! Startup in different environments, and signal handling during and after startup.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::receiver::LOCALHOST_PEM;
use crate::support::repository::Run;
use crate::support::tls::tls_client;
use crate::support::{Node, free_port, wait_until};

/// A second certificate for 127.0.0.1.
const RENEWED_CERTIFICATE: &str = include_str!("../support/renewed.pem");

/// The UID of the unprivileged user `nobody`.
const NOBODY: u32 = 65_534;

/// The default `RLIMIT_MEMLOCK` on most systems.
const MEMLOCK_BYTES: u64 = 8 << 20;

/// Makes the command run with a locked-memory limit. If the test runs as root, which is exempt from that
/// limit, the command runs as `user`.
fn as_unprivileged_user(command: &mut Command, user: u32, memlock_bytes: u64) {
    let limit = libc::rlimit { rlim_cur: memlock_bytes, rlim_max: memlock_bytes };
    // SAFETY: `getuid` has no preconditions, and `setrlimit` is safe to call between fork and exec.
    unsafe {
        if libc::getuid() == 0 {
            command.uid(user).gid(user);
        }
        command.pre_exec(move || match libc::setrlimit(libc::RLIMIT_MEMLOCK, &limit) {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        });
    }
}

#[test]
fn unreadable_configuration_is_explained() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let [program, file] = ["tidemarkd", "tidemark.conf"].map(|name| dir.path().join(name));
    // The user may have no access to the build directory.
    Run::of(Command::new("cp").arg(env!("CARGO_BIN_EXE_tidemarkd")).arg(&program)).succeeds();
    fs::write(&file, "").expect("failed to write the file");
    for (path, mode) in [(dir.path(), 0o755), (program.as_path(), 0o755), (file.as_path(), 0o000)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("failed to set permissions");
    }
    for arguments in ["run", "config", "inspect verify", "cluster recover"] {
        let mut command = Command::new(&program);
        command.args(arguments.split(' ')).env("TIDEMARK_CONFIG_PATH", &file).current_dir(dir.path());
        as_unprivileged_user(&mut command, NOBODY, 0);
        let run = Run::of(&mut command)
            .fails_with(&format!("{}: Permission denied", file.display()))
            .prints("with sudo")
            .prints("-config /dev/null");
        assert!(!run.text.contains("To generate"), "{}", run.text);
    }
}

/// Each core's io_uring uses locked memory. Startup must not hang if the first cores exhaust the limit.
#[test]
fn unprivileged_user_can_run_sixteen_cores() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).expect("failed to set permissions");
    let configuration = "[engine]\ncores = 16\nmemory = \"1g\"\n";
    let data_root = dir.path().to_owned();
    let mut node = Node::start_copied(configuration, move |command| {
        as_unprivileged_user(command, NOBODY, MEMLOCK_BYTES);
        for (name, subdir) in [("META_DIR", "meta"), ("DATA_DIR", "data"), ("DATA_WAL_DIR", "wal")] {
            command.env(format!("TIDEMARK_{name}"), data_root.join(subdir));
        }
    });
    node.client().query("", "CREATE DATABASE db");
    assert_eq!(node.client().write("db=db", "m v=1 1").status, 204);
    node.stop();
}

/// The limit applies to all processes of a user, so this test has a user of its own.
#[test]
#[ignore = "needs root"]
fn io_uring_starts_with_the_least_locked_memory() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).expect("failed to set permissions");
    let data_root = dir.path().to_owned();
    let mut node = Node::start_copied("[engine]\ncores = 2\nio = \"io_uring\"\n", move |command| {
        as_unprivileged_user(command, NOBODY - 1, 512 << 10);
        for (name, subdir) in [("META_DIR", "meta"), ("DATA_DIR", "data"), ("DATA_WAL_DIR", "wal")] {
            command.env(format!("TIDEMARK_{name}"), data_root.join(subdir));
        }
    });
    node.client().query("", "CREATE DATABASE db");
    assert_eq!(node.client().write("db=db", "m v=1 1").status, 204);
    node.stop();
}

/// Uses the protocol of systemd's `Type=notify`.
#[test]
fn systemd_is_notified_of_ready_and_stopping() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("notify");
    let supervisor = UnixDatagram::bind(&path).expect("failed to bind a socket");
    supervisor.set_read_timeout(Some(Duration::from_secs(30))).expect("failed to set the timeout");
    let receive = || {
        let mut bytes = [0; 64];
        let length = supervisor.recv(&mut bytes).expect("no notification received");
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    };
    let mut node = Node::start_prepared("", move |command| {
        command.env("NOTIFY_SOCKET", &path);
    });
    assert_eq!(receive(), "READY=1");
    node.stop();
    assert_eq!(receive(), "STOPPING=1");
}

/// Maximum time from SIGTERM to exit during startup.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// SIGTERM must abort startup at any stage and leave the data intact.
#[test]
fn sigterm_aborts_startup_at_any_stage() {
    let mut node = Node::start("");
    node.client().query("", "CREATE DATABASE db");
    let lines: String = (0..50_000).map(|at| format!("m,host=h{} v={at}i {at}\n", at % 1000)).collect();
    assert_eq!(node.client().write("db=db", &lines).status, 204);
    let log_counts = |node: &Node| {
        ["message=starting", "tidemarkd is ready"].map(|message| node.log().matches(message).count())
    };
    let mut was_interrupted = false;
    // `None` sends the signal as soon as the server logs that it is starting.
    for delay_ms in [0, 3, 6, 10, 15, 20, 30, 50, 80, 120, 200, 300].map(Some).into_iter().chain([None; 5]) {
        node.kill();
        let before = log_counts(&node);
        node.spawn();
        match delay_ms {
            Some(delay_ms) => std::thread::sleep(Duration::from_millis(delay_ms)),
            None => _ = wait_until("startup is logged", || log_counts(&node)[0] > before[0]),
        }
        let signaled_at = Instant::now();
        node.signal(libc::SIGTERM);
        node.wait();
        assert!(signaled_at.elapsed() < EXIT_TIMEOUT, "after {delay_ms:?} ms: {:?}", signaled_at.elapsed());
        let after = log_counts(&node);
        was_interrupted |= after[0] > before[0] && after[1] == before[1];
        node.restart();
    }
    assert!(was_interrupted, "the signal never interrupted startup");
    assert!(node.client().query("db", "SELECT count(v) FROM m").contains("[0,50000]"));
}

#[test]
fn sighup_reopens_access_log_and_reloads_certificate() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let (certificate, log) = (dir.path().join("certificate.pem"), dir.path().join("access.log"));
    fs::write(&certificate, LOCALHOST_PEM).expect("failed to write the file");
    let port = free_port();
    let mut node = Node::start(&format!(
        "log-enabled = true\naccess-log-path = {log:?}\n[[tcp]]\nenabled = true\n\
         bind-address = \"127.0.0.1:{port}\"\n\
         tls-enabled = true\ncertificate = {certificate:?}\n"
    ));
    assert!(serves_certificate(port, LOCALHOST_PEM) && !serves_certificate(port, RENEWED_CERTIFICATE));

    let renamed = dir.path().join("access.log.1");
    fs::rename(&log, &renamed).expect("failed to rename the file");
    fs::write(&certificate, RENEWED_CERTIFICATE).expect("failed to write the file");
    node.signal(libc::SIGHUP);
    wait_until("the new certificate is served", || serves_certificate(port, RENEWED_CERTIFICATE));
    node.client().request("GET", "/ping?after", &[], b"");
    wait_until("requests are in the new file", || {
        fs::read_to_string(&log).is_ok_and(|text| text.contains("/ping?after"))
    });
    assert!(!fs::read_to_string(&renamed).expect("failed to read the file").contains("/ping?after"));

    // An invalid certificate file leaves the current certificate in use.
    fs::write(&certificate, "nothing").expect("failed to write the file");
    node.signal(libc::SIGHUP);
    wait_until("the failed reload is logged", || node.log().contains("failed to reload certificates"));
    assert!(serves_certificate(port, RENEWED_CERTIFICATE));
    node.stop();
}

/// Returns whether a TLS handshake succeeds for a client that trusts only `certificate`.
fn serves_certificate(port: u16, certificate: &str) -> bool {
    let mut client = tls_client(certificate);
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", port)).expect("failed to connect");
    while client.is_handshaking() {
        if client.complete_io(&mut stream).is_err() {
            return false;
        }
    }
    true
}

#[test]
fn access_log_falls_back_to_stderr() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let node = Node::start(&format!("log-enabled = true\naccess-log-path = {:?}\n", dir.path()));
    node.client().request("GET", "/ping?id=there", &[], b"");
    wait_until("the request is logged", || node.log().contains("/ping?id=there"));
    wait_until("the fallback is logged", || node.log().contains("failed to open the access log"));
}

#[test]
fn udp_port_in_use_prevents_startup() {
    let listener = format!("[[udp]]\nenabled = true\nbind-address = \"127.0.0.1:{}\"\n", free_port());
    let _first = Node::start(&listener);
    let log = Node::startup_error(&listener);
    assert!(log.contains("cannot listen on 127.0.0.1:") && log.contains("in use"), "{log}");
}

#[test]
fn all_configuration_errors_are_reported_together() {
    let log = Node::startup_error(
        "maxbodysize = 1\n[subsciber]\nenabled = true\n[coordinator]\nquery-timeout = 30\n",
    );
    assert!(log.contains("unknown key http.maxbodysize, did you mean http.max-body-size?"), "{log}");
    assert!(log.contains("unknown key subsciber, did you mean subscriber?"), "{log}");
}

/// The system's time zone database is newer than the built-in one, as after a rule change.
#[test]
fn newer_system_time_zones_take_precedence() {
    let zones = tempfile::tempdir().expect("failed to create a temporary directory");
    fs::create_dir(zones.path().join("America")).expect("failed to create the directory");
    fs::write(zones.path().join("tzdata.zi"), "# version 2999a\n").expect("failed to write the file");
    // A TZif file with no transitions, one local time type, and a footer rule for all years.
    let header = [b"TZif2".as_slice(), &[0; 15], &[0; 16], &[0, 0, 0, 1, 0, 0, 0, 4]].concat();
    let data_block = [header.as_slice(), &(-25_200i32).to_be_bytes(), &[0, 0], b"-07\0"].concat();
    let file = [data_block.as_slice(), &data_block, b"\n<-07>7\n"].concat();
    fs::write(zones.path().join("America/Vancouver"), file).expect("failed to write the file");
    let dir = zones.path().to_owned();
    let node = Node::start_prepared("", move |command| {
        command.env("ZONEINFO", &dir);
    });
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    // 2026-12-01 08:00 UTC.
    assert_eq!(client.write("db=db", "m v=1 1796112000000000000").status, 204);
    let path = "/query?db=db&q=SELECT+v+FROM+m+tz('America/Vancouver')";
    let reply = client.request("GET", path, &[], b"");
    assert!(reply.body.contains("2026-12-01T01:00:00-07:00"), "{}", reply.body);
    let reply = client.request("GET", &path.replace("America/Vancouver", "Europe/Oslo"), &[], b"");
    assert!(reply.body.contains("2026-12-01T09:00:00+01:00"), "{}", reply.body);
}

/// InfluxDB's configuration files use 0 for "no limit".
#[test]
fn cache_limit_of_zero_accepts_writes() {
    let node = Node::start_prepared("", |command| {
        command.env("INFLUXDB_DATA_CACHE_MAX_MEMORY_SIZE", "0");
    });
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    assert_eq!(client.write("db=db", "m v=1 1").status, 204);
}
