//! Password hashes, data and secrets are not exposed to other users of the machine.

use std::fs::{self, Permissions};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::backups::backup::{stdout_of_success, tidemarkd};
use crate::support::repository::Repository;
use crate::support::{Node, encode, wait_until};
use crate::tools::foreign_files::{ONE_CORE, node_with_point, path_str, read_tree};
use crate::tools::shell::shell;

const FORM: (&str, &str) = ("Content-Type", "application/x-www-form-urlencoded");

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("failed to stat the path").permissions().mode() & 0o777
}

#[test]
fn the_meta_directory_is_private_after_every_startup() {
    let mut node = Node::start(ONE_CORE);
    let meta = node.data_root().join("meta");
    for startups in 1..=2 {
        wait_until("startup is complete", || node.log().matches("tidemarkd is ready").count() == startups);
        assert_eq!([mode(&meta), mode(&meta.join("journal"))], [0o700; 2]);
        assert!(read_tree(&meta).keys().all(|file| mode(file) == 0o600));
        node.stop();
        for path in read_tree(&meta).into_keys().chain([meta.clone(), meta.join("journal")]) {
            fs::set_permissions(path, Permissions::from_mode(0o755)).expect("failed to set permissions");
        }
        node.restart();
    }
}

#[test]
fn backups_and_exports_are_private() {
    let node = node_with_point();
    let (path, host) = (|name: &str| node.data_root().join(name), node.client().address);
    stdout_of_success(&tidemarkd(&node, &["backup", "-host", &host, "backup"]));
    stdout_of_success(&tidemarkd(&node, &["backup", "-host", &host, "-portable", "portable"]));
    stdout_of_success(&tidemarkd(&node, &["export-influxdb", "-backup", "backup", "out"]));
    stdout_of_success(&tidemarkd(&node, &["inspect", "export", "-path", "inspected", "backup"]));
    assert_eq!(shell(&node, &["-export", "-path", path_str(&path("exported"))]).status, 0);
    for directory in ["backup", "portable", "out", "out/meta", "out/data"] {
        assert_eq!(mode(&path(directory)), 0o700, "{directory}");
    }
    let files = ["out/meta/meta.db", "inspected", "exported"].map(path);
    for file in read_tree(&path("portable")).into_keys().chain(files) {
        assert_eq!(mode(&file), 0o600, "{}", file.display());
    }
    for file in read_tree(&path("backup")).into_keys() {
        assert_eq!(mode(&file), 0o600, "{}", file.display());
        for directory in file.ancestors().skip(1).take_while(|it| *it != node.data_root()) {
            assert_eq!(mode(directory), 0o700, "{}", directory.display());
        }
    }
}

#[test]
fn backup_makes_a_released_backup_private() {
    let repository = Repository::released();
    repository.snapshot(&node_with_point(), "");
    assert_eq!(["catalogue", "data"].map(|name| mode(&repository.path.join(name))), [0o600, 0o700]);
}

#[test]
fn commands_do_not_print_secrets() {
    const SECRET: &str = "314159265358979323";
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let run = |configuration: &str, arguments: &[&str]| {
        let minimal = "[meta]\ndir = \"m\"\n[data]\ndir = \"d\"\n";
        fs::write(directory.path().join("conf"), format!("{minimal}{configuration}\n"))
            .expect("failed to write the file");
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
        let output = command
            .args(arguments)
            .current_dir(directory.path())
            .output()
            .expect("failed to run the command");
        String::from_utf8([output.stdout, output.stderr].concat()).expect("invalid UTF-8")
    };
    let valid = format!("[nodes]\nshared-secret = \"{SECRET}{SECRET}\"");
    for (configuration, expected) in [
        (valid.clone(), "shared-secret = \"[REDACTED]\""),
        (format!("{valid}\naccepted-secret = \"{SECRET}{SECRET}\""), "accepted-secret = \"[REDACTED]\""),
        (format!("{valid}\naccepted-secret = \"{SECRET}"), "line 7"),
        (valid.replace("nodes", "http"), "shared-secret = \"[REDACTED]\""),
        (format!("[nodes]\nshared-secret = \"{SECRET}"), "line 6"),
        (format!("[nodes]\nshared-secret = {SECRET}"), "must be a string"),
        ("[nodes]\nshared-secret = \"[REDACTED]\"".to_owned(), "-show-secrets"),
    ] {
        let output = run(&configuration, &["config", "-config", "conf"]);
        assert!(output.contains(expected) && !output.contains(SECRET), "{configuration}: {output}");
    }
    assert!(run(&valid, &["config", "-show-secrets", "-config", "conf"]).contains(SECRET));
    let output = run("", &["backup", "-host", &format!("me:{SECRET}@127.0.0.1"), "backup"]);
    assert!(output.contains("-password") && !output.contains(SECRET), "{output}");
}

#[test]
fn the_shell_does_not_print_a_password_in_its_host() {
    let node = Node::start(ONE_CORE);
    let run = shell(&node, &["-host", "me:hunter2@127.0.0.1", "-execute", "SHOW DATABASES"]);
    assert!(run.err.contains("-password") && !run.err.contains("hunter2"), "{}", run.err);
}

#[test]
fn the_access_log_hides_the_secrets_of_a_referer() {
    let node = Node::start(&format!("log-enabled = true\n{ONE_CORE}"));
    let cases = [
        ("http://me:hunter2@h/?u=me&p=hunter2&db=a", "http://me:[REDACTED]@h/?u=me&p=[REDACTED]&db=a"),
        ("http://me:12/hunter2@h/", "http://me:[REDACTED]@h/"),
        ("http://h/?%70=hunter2", "http://h/?%70=[REDACTED]"),
        ("http://h/#p=hunter2", "http://h/#p=[REDACTED]"),
        ("http://h/?a=1#/b?p=hunter2", "http://h/?a=1#/b?p=[REDACTED]"),
        ("http://h/?next=%2Fquery%3Fp%3Dhunter2", "http://h/?next=[REDACTED]"),
        ("http://h/?q=SET+PASSWORD+FOR+a+%3D+%27hunter2%27", "http://h/?q=[REDACTED]"),
        ("http://h/?params=hunter2&q=SET+PASSWORD+FOR+a+%3D+$x", "http://h/?params=[REDACTED]&q=[REDACTED]"),
        ("http://h:1/a?q=SHOW+USERS&rp=x#top", "http://h:1/a?q=SHOW+USERS&rp=x#top"),
    ];
    for (at, (referer, expected)) in cases.into_iter().enumerate() {
        let mut stream = TcpStream::connect(node.client().address).expect("failed to connect");
        write!(stream, "GET /ping?id={at} HTTP/1.0\r\nReferer: {referer}\r\n\r\n")
            .expect("failed to write to the socket");
        let line = || node.log().lines().find(|line| line.contains(&format!("?id={at} "))).map(str::to_owned);
        wait_until("the request is logged", || line().is_some());
        assert!(line().is_some_and(|line| line.contains(&format!("\"{expected}\""))), "{:?}", line());
    }
}

#[test]
fn the_access_log_shows_a_query_only_as_far_as_it_parses() {
    let node = Node::start(&format!("log-enabled = true\n{ONE_CORE}"));
    let headers = [FORM];
    let cases = [
        ("create usr a with password 'hunter2'", "create [REDACTED]"),
        ("create usr a hunter2", "create [REDACTED]"),
        ("hunter2", "[REDACTED]"),
        ("SHOW USERS; alter user a from hunter2", "SHOW USERS; alter [REDACTED]"),
        ("SELECT v FROM /m/ WERE a = 'hunter2'", "SELECT v FROM /m/ [REDACTED]"),
        ("SELECT v / 2 FROM /m/ WHERE a = $p", "SELECT v / 2 FROM /m/ WHERE a = $p"),
    ];
    for (at, (query, expected)) in cases.into_iter().enumerate() {
        let value = if query == expected { "x" } else { "hunter2" };
        let form = format!("q={}&params={}", encode(query), encode(&format!(r#"{{"p":"{value}"}}"#)));
        node.client().request("POST", &format!("/query?id={at}"), &headers, form.as_bytes());
        // The server does not parse the query of these requests.
        node.client().request("GET", &format!("/ping?{form}"), &[("Referer", &format!("/?{form}"))], b"");
        let line = || node.log().lines().find(|line| line.contains(&format!("?id={at} "))).map(str::to_owned);
        wait_until("the request is logged", || line().is_some());
        assert!(line().is_some_and(|line| line.contains(&format!("{{'q': '{expected}', "))), "{:?}", line());
    }
    wait_until("all requests are logged", || node.log().matches("GET /ping?q=").count() == cases.len());
    assert!(!node.log().contains("hunter2"), "{}", node.log());
}

#[test]
fn the_access_log_hides_misplaced_passwords() {
    let node = Node::start(&format!("log-enabled = true\n{ONE_CORE}"));
    let cases = [
        "password=hunter2",
        "P=hunter2",
        "db=d?p=hunter2",
        "db=d%26p%3Dhunter2",
        "u=me:hunter2",
        "p=a&hunter2",
        "params=hunter2",
        "query=SET+PASSWORD+FOR+a+%3D+'hunter2'",
        "CREATE+USER+a+WITH+PASSWORD+'hunter2'",
        "q=create+user+a+with+pasword+hunter2",
    ];
    for (at, parameter) in cases.into_iter().enumerate() {
        let mut stream = TcpStream::connect(node.client().address).expect("failed to connect");
        write!(stream, "GET /query?id={at}&{parameter} HTTP/1.0\r\n\r\n")
            .expect("failed to write to the socket");
        node.client().request("POST", "/query", &[FORM], parameter.as_bytes());
        wait_until("the request is logged", || node.log().contains(&format!("?id={at}&")));
    }
    node.client().request("GET", "/query&p=hunter2", &[], b"");
    wait_until("the request is logged", || node.log().contains("/query&p="));
    assert!(!node.log().contains("hunter2"), "{}", node.log());
}

#[test]
fn an_access_log_line_is_bounded() {
    let node = Node::start(&format!("log-enabled = true\n{ONE_CORE}"));
    let long = "x".repeat(20_000);
    let headers = [FORM, ("User-Agent", &long), ("Referer", &long), ("X-Forwarded-For", &long)];
    let form = format!("{long}=1&db={long}&").repeat(5);
    node.client().request("POST", &format!("/query?u={long}"), &headers, form.as_bytes());
    wait_until("the request is logged", || node.log().contains("POST /query"));
    assert!(node.log().len() < 40_000, "the log has {} bytes", node.log().len());
}
