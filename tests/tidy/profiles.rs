//! Checks the Cargo profiles. `dist` inherits the exceptions that make `release` quick to build.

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
