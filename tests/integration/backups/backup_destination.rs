//! A backup does not guess where it should go, or what it should contain.

use std::fs;

use crate::support::points::node_with;
use crate::support::repository::{Repository, Run};

#[test]
fn new_repository_is_noted_if_the_parent_of_earlier_ones_was_deleted() {
    let (node, mut repository) = (node_with(&["m v=1 1"]), Repository::new());
    for (flags, parent) in [("", "native/backups"), ("-portable", "portable/backups")] {
        let parent = repository.sibling(parent);
        repository.path = parent.join("monday");
        repository.backup(&node, flags).succeeds();
        fs::remove_dir_all(&repository.path).expect("failed to remove the repository");
        repository.backup(&node, flags).succeeds();

        for name in ["monday", "tuesday"] {
            fs::remove_dir_all(&parent).expect("failed to remove the directory");
            repository.path = parent.join(name);
            repository.backup(&node, flags).succeeds().prints("no longer holds the earlier backups");
        }
    }
}

#[test]
fn remote_location_is_refused_unless_it_is_a_directory() {
    let (node, mut repository) = (node_with(&["m v=1 1"]), Repository::new());
    repository.path = "user@host:/backups".into();
    for flags in ["", "-portable"] {
        repository.backup(&node, flags).fails_with("looks like a remote location");
    }
    assert!(!repository.sibling("user@host:").exists());
    fs::create_dir_all(repository.sibling("user@host:/backups")).expect("failed to create the directory");
    repository.snapshot(&node, "");
    let cluster = repository.list()[0]["cluster"].as_str().expect("no cluster").to_owned();
    repository.run("backup list").succeeds().prints("CLUSTER").prints(&cluster);
}

#[test]
fn second_database_is_refused() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    let Run { code, text } = repository.backup(&node, "-database other -database d");
    assert!(code != Some(0) && text.contains("-database"), "{text}");
    assert!(!repository.path.exists());
}

#[test]
fn finder_file_does_not_prevent_a_backup() {
    let node = node_with(&["m v=1 1"]);
    for flags in ["", "-portable"] {
        let repository = Repository::new();
        let file = repository.path.join(".DS_Store");
        std::fs::create_dir(&repository.path).unwrap();
        std::fs::write(&file, "x").unwrap();
        repository.backup(&node, flags).succeeds();
        assert!(file.exists());
    }
}
