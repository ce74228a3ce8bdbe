//! Checks Cargo's settings. `dist` inherits the exceptions that make `release` quick to build.

fn settings(section: &str) -> Vec<(&'static str, &'static str)> {
    let lines = include_str!("../../Cargo.toml").lines().skip_while(|line| *line != section).skip(1);
    lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once(" = ")).collect()
}

#[test]
fn packaged_build_fully_optimizes_every_crate() {
    let (release, dist) = (settings("[profile.release.package]"), settings("[profile.dist.package]"));
    assert!(!release.is_empty());
    for (key, level) in release {
        assert!(level == "3" || dist.contains(&(key, "3")), "add `{key} = 3` to [profile.dist.package]");
    }
}

#[test]
fn documented_install_from_git_sets_the_configured_variables() {
    let mut manual = include_str!("../../docs/install.md").lines();
    let command = manual.find(|line| line.contains("--git URL")).expect("the manual lacks the command");
    let lines = include_str!("../../.cargo/config.toml").lines();
    let variables = lines.filter_map(|line| line.split_once(" = { value = \""));
    let assignments =
        variables.filter_map(|(name, rest)| Some(format!("{name}={} ", rest.split_once('"')?.0)));
    assert_eq!(
        command.split_once("cargo install").map(|parts| parts.0),
        Some(&*String::from_iter(assignments))
    );
}
