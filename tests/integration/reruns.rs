//! Tests commands that run again over the files of an earlier run, which may be edited, corrupt or in use.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;

use tidemark_shell::export_file::ExportFile;

use crate::backup::stdout_of_success;
use crate::foreign_files::{
    backup, export_commands, node_with_point, path_str, read_tree, run_script, stderr_of_failure,
};
use crate::shell::{import, shell};

#[test]
fn redirection_keeps_a_copy_of_anything_but_its_unchanged_output() {
    let node = node_with_point();
    let [path, link] = ["out/data", "link"].map(|name| node.data_root().join(name));
    let directory = node.data_root().join("out");
    fs::create_dir(&directory).expect("failed to create the directory");
    symlink(&path, &link).expect("failed to create the symlink");
    let script = format!("\\o {}\nSHOW DATABASES\nSHOW DATABASES", path_str(&link));
    let redirect = || shell(&node, &["-format", "csv", "-execute", &script]);
    assert_eq!([redirect().err, redirect().err], ["", ""]);
    let results = fs::read_to_string(&path).expect("failed to read the file");
    let contents = ["m v=1 1\n", "name,time,place\nAnn,9,home\n", &format!("{results}my notes\n")];
    for (at, content) in contents.into_iter().enumerate() {
        fs::write(&path, content).expect("failed to write the file");
        let (run, copy) = (redirect(), format!("data.{}", at + 1));
        assert!(run.status == 0 && run.err.contains(&copy), "{content}: {}", run.err);
        assert_eq!(fs::read_to_string(directory.join(copy)).expect("failed to read the copy"), content);
        assert_eq!(fs::read_to_string(&path).expect("failed to read the file"), results);
    }
    assert_eq!(redirect().err, "");
    assert_eq!(read_tree(&directory).len(), contents.len() + 1);
}

#[test]
fn an_import_keeps_a_copy_of_corrected_rejects() {
    let node = node_with_point();
    let [lines, rejects, copy] = ["lines", "rejects", "rejects.1"].map(|name| node.data_root().join(name));
    fs::write(&lines, "m v=2 2\nm v=x 3\n").expect("failed to write the file");
    let run = || import(&node, &lines, &["-database", "d", "-rejects", path_str(&rejects)]);
    run();
    run();
    assert!(!copy.exists());
    let corrected =
        fs::read_to_string(&rejects).expect("failed to read the file").replace("\nm v=x", "\nm v=7");
    fs::write(&rejects, &corrected).expect("failed to write the file");
    assert!(run().err.contains("rejects.1"));
    assert_eq!(fs::read_to_string(copy).expect("failed to read the copy"), corrected);
}

#[test]
fn an_export_removes_only_the_partial_file_of_a_killed_export() {
    let node = node_with_point();
    for (at, export) in export_commands(&node).iter().enumerate() {
        let directory = node.data_root().join(at.to_string());
        let run = || stdout_of_success(&run_script(&directory, &format!("{export} export")));
        run();
        for name in ["0123456789abcdef", "0123456789abcdef-01234567"] {
            fs::write(directory.join(format!("tidemark-export-{name}.partial")), "keep")
                .expect("failed to write the file");
        }
        let start = || ExportFile::create(&directory.join("export")).expect("failed to start an export");
        let (mut incomplete, running) = (start(), start());
        incomplete.write_all(b"readable data").expect("failed to write the export");
        incomplete.commit_incomplete().expect("failed to commit the export");
        let before = read_tree(&directory);
        assert_eq!(before.len(), 5);
        // The first write raises SIGXFSZ, which ends the process as abruptly as Ctrl-C.
        run_script(&directory, &format!("ulimit -c 0; ulimit -f 0; {export} export"));
        assert_eq!(read_tree(&directory).len(), before.len() + 1, "{export}");
        run();
        assert_eq!(read_tree(&directory), before, "{export}");
        drop(running);
    }
}

#[test]
fn backup_does_not_replace_metadata_that_it_cannot_read() {
    let node = node_with_point();
    let directory = node.data_root().join("backup");
    stdout_of_success(&backup(&node, &[], &directory));
    fs::write(directory.join("catalogue"), "corrupt").expect("failed to write the file");
    let before = read_tree(&directory);
    assert!(stderr_of_failure(&backup(&node, &[], &directory)).contains("failed to decode"));
    assert_eq!(read_tree(&directory), before);
    fs::remove_file(directory.join("catalogue")).expect("failed to remove the file");
    stdout_of_success(&backup(&node, &[], &directory));
}

#[test]
fn backup_of_one_database_does_not_drop_the_users_of_a_full_backup() {
    let node = node_with_point();
    node.client().query("", "CREATE USER u WITH PASSWORD 'secret'");
    let directory = node.data_root().join("backup");
    stdout_of_success(&backup(&node, &[], &directory));
    assert!(stderr_of_failure(&backup(&node, &["-db", "d"], &directory)).contains("filters exclude (users)"));
}

#[test]
fn backup_rejects_a_directory_that_another_backup_is_writing() {
    let node = node_with_point();
    let directory = node.data_root().join("backup");
    stdout_of_success(&backup(&node, &[], &directory));
    let marker = File::open(directory.join(".tidemark-backup")).expect("failed to open the marker");
    marker.lock().expect("failed to lock the marker");
    assert!(stderr_of_failure(&backup(&node, &[], &directory)).contains("in use"));
    marker.unlock().expect("failed to unlock the marker");
    stdout_of_success(&backup(&node, &[], &directory));
}
