//! Checks Cargo's settings.

/// `dist` inherits the exceptions that make `release` quick to build. A crate that is optimized for size does
/// work that matters, unlike those that are not optimized at all.
#[test]
fn packaged_build_optimizes_no_crate_for_size() {
    let manifest = include_str!("../../Cargo.toml");
    let for_size = |line: &'static str| line.strip_suffix(" = \"z\"").or(line.strip_suffix(" = \"s\""));
    let (_, dist) = manifest.split_once("[profile.dist]").expect("there is no dist profile");
    for key in manifest.lines().filter_map(for_size) {
        let setting = format!("{}{key} = 3", if key.contains('.') { "package." } else { "" });
        assert!(dist.lines().any(|line| line == setting), "add `{setting}` to [profile.dist]");
    }
}

#[test]
fn documented_install_from_git_sets_the_configured_variables() {
    let mut manual = include_str!("../../docs/install.md").lines();
    let command = manual.find(|line| line.contains(" --git ")).expect("the manual lacks the command");
    let lines = include_str!("../../.cargo/config.toml").lines();
    let variables = lines.filter_map(|line| line.split_once(" = { value = \""));
    let assignments =
        variables.filter_map(|(name, rest)| Some(format!("{name}={} ", rest.split_once('"')?.0)));
    assert_eq!(
        command.split_once("cargo install").map(|parts| parts.0),
        Some(&*String::from_iter(assignments))
    );
}
