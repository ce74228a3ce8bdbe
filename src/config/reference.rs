//! Generates `docs/reference/configuration.md` from `defaults.toml` and `ignored.toml`, and checks that the
//! page is current.

use std::path::Path;

use toml::Value;

use super::EffectiveConfig;
use super::layers::{self, DEFAULTS, IGNORED};
use super::outline::{self, Section};

/// The width of prose in the manual.
const COLUMNS: usize = 110;

const INTRODUCTION: &str = r#"# Configuration

<!-- Generated from src/config. To update it, run the tests with TIDEMARK_REGENERATE=1. -->

This page lists every key of the configuration file. [Installation](../install.md#configuration) says where
the server looks for the file. Section and key names are case-insensitive.

A section in double brackets is a [listener](inputs.md), and can be repeated. In a listener's section, an
empty string or 0 selects the default.

## Units

| Type | Format | Examples |
|---|---|---|
| size | Bytes, or a string with the suffix `k`, `m` or `g` (powers of 1024) | `25000000`, `"400m"` |
| duration | 0, or a string with the units `ns`, `us`, `ms`, `s`, `m`, `h`, `d` or `w` | `"1h30m"` |
| path | A string. A relative path starts at the server's working directory. | `"/var/lib/tidemark"` |

An address is a string of the form `host:port`. Without a host, as in `":8086"`, it means all interfaces.

## Environment variables

A variable overrides the file. Its name is `TIDEMARK_`, the section and the key, in uppercase and with
underscores for hyphens. The prefix `INFLUXDB_` also works, but `TIDEMARK_` takes precedence.

| Variable | Sets |
|---|---|
| `TIDEMARK_HOSTNAME` | The top-level key `hostname` |
| `TIDEMARK_ENGINE_SHARDS_PER_NODE` | `shards-per-node` in `[engine]` |
| `TIDEMARK_UDP_DATABASE` | `database` in every `[[udp]]` section, or in a default one if there is none |
| `TIDEMARK_UDP_0_DATABASE` | `database` in the first `[[udp]]` section, overriding the previous form |

Empty variables are ignored. Separate the elements of a list with commas. A boolean is `true`, `t`, `1`, `yes`
or `on`, or else `false`, `f`, `0`, `no` or `off`. Variables cannot set `[http.headers]`.
"#;

const IGNORED_INTRODUCTION: &str = "
## InfluxDB keys that have no effect

These keys from various releases and editions of InfluxDB are accepted, so that existing files keep working.
At startup, the server logs those whose value is neither InfluxDB's default nor zero, false or empty.

| Section | Keys | Reason |
|---|---|---|
";

/// Returns the default of a key in `defaults.toml`.
fn default_value(header: &str, key: &str) -> Value {
    let defaults = layers::defaults();
    let Some(section) = defaults.get(header.trim_matches(['[', ']'])) else { return defaults[key].clone() };
    layers::listener_template(section).map_or_else(|| section[key].clone(), |listener| listener[key].clone())
}

/// Returns the type of a key. A default does not reveal whether it is a size, a duration or a path, so this
/// sets the key to a float, which no key accepts, and reads the expected type from the error.
fn type_name(header: &str, key: &str, default: &Value) -> &'static str {
    let loaded = EffectiveConfig::from_text(&format!("{header}\n{key} = 0.5"), |_| None);
    let error = loaded.and_then(|keys| keys.config()).expect_err("no key accepts a float").0;
    match default {
        _ if error.contains("expected a size") => "size",
        _ if error.contains("expected a duration") => "duration",
        _ if error.contains("expected path") => "path",
        Value::Array(_) => "list of strings",
        other => other.type_str(),
    }
}

/// Joins the lines of a comment and wraps them to `COLUMNS`.
fn wrap(comment: &[&str]) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in comment.iter().flat_map(|line| line.split(' ')) {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < COLUMNS => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

fn section_text(Section { header, comment, keys }: Section) -> String {
    let mut text = match header {
        "" => "\n## Top-level keys\n\nThese keys go above the first section.\n".to_owned(),
        _ => format!("\n## `{header}`\n\n{}\n", wrap(&comment)),
    };
    if !keys.is_empty() {
        text += "\n| Key | Type | Default | Meaning |\n|---|---|---|---|\n";
    }
    for (key, comment) in keys {
        let default = default_value(header, key);
        let kind = type_name(header, key, &default);
        text += &format!("| `{key}` | {kind} | `{default}` | {} |\n", comment.join(" "));
    }
    text
}

/// Returns the table rows for one section of `ignored.toml`. A key's comment says why it is ignored, and also
/// covers the uncommented keys below it. Each such group of keys gets one row.
fn ignored_rows(Section { header, comment, keys }: Section) -> String {
    let section = if header.is_empty() { "Top level".to_owned() } else { format!("`{header}`") };
    if keys.is_empty() {
        return format!("| {section} | All | {} |\n", comment.join(" "));
    }
    let rows = keys.chunk_by(|_, (_, comment)| comment.is_empty()).map(|group| {
        let names: Vec<_> = group.iter().map(|(key, _)| format!("`{key}`")).collect();
        format!("| {section} | {} | {} |\n", names.join(", "), group[0].1.join(" "))
    });
    rows.collect()
}

#[test]
fn every_key_is_explained() {
    let sections = outline::parse(DEFAULTS);
    for Section { header, comment, keys } in &sections {
        assert!(header.is_empty() || !comment.is_empty(), "{header} needs a comment in defaults.toml");
        for (key, comment) in keys {
            assert!(!comment.is_empty(), "{header} {key} needs a comment in defaults.toml");
        }
    }
    let listed: usize = sections.iter().map(|section| section.keys.len()).sum();
    assert_eq!(listed, count_keys(&layers::defaults()), "write each key as `key = value` on its own line");
    for Section { header, comment, keys } in outline::parse(IGNORED) {
        let reason = keys.first().map_or(&comment, |(_, comment)| comment);
        assert!(!reason.is_empty(), "{header} needs a reason in ignored.toml");
    }
}

fn count_keys(table: &toml::Table) -> usize {
    let count = |value: &Value| value.as_table().or(layers::listener_template(value)).map_or(1, count_keys);
    table.values().map(count).sum()
}

#[test]
fn reference_page_is_current() {
    let mut page = INTRODUCTION.to_owned();
    page.extend(outline::parse(DEFAULTS).into_iter().map(section_text));
    page += IGNORED_INTRODUCTION;
    page.extend(outline::parse(IGNORED).into_iter().map(ignored_rows));
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/configuration.md");
    if std::env::var_os("TIDEMARK_REGENERATE").is_some_and(|value| value == "1") {
        std::fs::write(&path, &page).expect("failed to write the configuration reference");
    }
    assert!(
        std::fs::read_to_string(&path).is_ok_and(|text| text == page),
        "docs/reference/configuration.md is stale: run this test with TIDEMARK_REGENERATE=1"
    );
}
