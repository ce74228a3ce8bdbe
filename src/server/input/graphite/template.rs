//! Graphite templates, which map the segments of a dotted path to a measurement, tags and a field.
//!
//!     servers.* .host.measurement*  region=eu
//!     filter    template            tags
//!
//! A filter matches a path prefix, segment by segment. An exact match takes precedence over `*`, and matching
//! never backtracks. When no filter matches the next segment, the template whose filter ends there applies.
//! If there is none, the default template (the one without a filter) applies.
//!
//! Each template segment gives the role of the path segment at the same position: ignored (empty),
//! `measurement`, `field` or a tag key. `measurement*` and `field*` consume the rest of the path.

use std::collections::BTreeMap;

use tidemark_runtime::PlainError;

/// One entry of the `templates` setting.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Template {
    /// Empty for the default template.
    filter: Vec<String>,
    segments: Vec<String>,
    tags: Tags,
}

/// All templates of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Templates {
    templates: Vec<Template>,
    filters: FilterNode,
    /// The index of the template without a filter.
    default_index: Option<usize>,
    separator: String,
    default_tags: Tags,
}

/// Tag keys and values as raw bytes, not necessarily UTF-8.
type Tags = BTreeMap<Vec<u8>, Vec<u8>>;

/// A node in the trie of filter segments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct FilterNode {
    children: BTreeMap<Vec<u8>, FilterNode>,
    /// The index of the template whose filter ends at this node.
    template: Option<usize>,
}

/// The measurement, field and tags extracted from a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ParsedPath {
    pub measurement: Vec<u8>,
    pub field: Vec<u8>,
    pub tags: Tags,
}

fn parse_tags(text: &str) -> Option<Tags> {
    let pairs = text.split(',').map(|pair| {
        let (key, value) = pair.split_once('=')?;
        (!key.is_empty() && !value.is_empty() && !value.contains('='))
            .then(|| (key.as_bytes().to_vec(), value.as_bytes().to_vec()))
    });
    pairs.collect()
}

impl Templates {
    /// Parses the `templates`, `tags` and `separator` settings. The error is a message for the user.
    pub(crate) fn new(templates: &[String], tags: &[String], separator: &str) -> Result<Self, PlainError> {
        let mut parsed: Vec<Template> = Vec::new();
        for (position, text) in templates.iter().enumerate() {
            let template = Template::parse(text)?;
            if parsed.iter().any(|existing| existing.filter == template.filter) {
                let filter = template.filter.join(".");
                return Err(format!("duplicate filter '{filter}' found at position: {position}").into());
            }
            parsed.push(template);
        }
        let mut filters = FilterNode::default();
        for (position, template) in
            parsed.iter().enumerate().filter(|(_, template)| !template.filter.is_empty())
        {
            filters.insert(&template.filter, position);
        }
        let default = parsed.iter().position(|template| template.filter.is_empty());
        let mut default_tags = BTreeMap::new();
        for tag in tags {
            default_tags.extend(parse_tags(tag).ok_or_else(|| format!("invalid tag format: '{tag}'"))?);
        }
        Ok(Self {
            templates: parsed,
            filters,
            default_index: default,
            separator: separator.to_owned(),
            default_tags,
        })
    }

    /// Applies the matching template to a path.
    pub(crate) fn apply(&self, path: &[u8]) -> ParsedPath {
        let segments: Vec<&[u8]> = path.split(|byte| *byte == b'.').collect();
        let mut parsed =
            ParsedPath { measurement: Vec::new(), field: Vec::new(), tags: self.default_tags.clone() };
        if let Some(position) = self.filters.find(&segments).or(self.default_index) {
            self.templates[position].apply(&segments, self.separator.as_bytes(), &mut parsed);
        }
        if parsed.measurement.is_empty() {
            parsed.measurement = path.to_vec();
        }
        if parsed.field.is_empty() {
            parsed.field = b"value".to_vec();
        }
        parsed
    }
}

impl FilterNode {
    fn insert(&mut self, filter: &[String], template: usize) {
        let Some((first, rest)) = filter.split_first() else {
            self.template = Some(template);
            return;
        };
        // A wildcard child inherits the template of a filter that ends just before it.
        let inherited = self.template.filter(|_| first == "*");
        let new = || Self { template: inherited, ..Self::default() };
        self.children.entry(first.clone().into_bytes()).or_insert_with(new).insert(rest, template);
    }

    /// Returns the index of the template that matches `path`.
    fn find(&self, path: &[&[u8]]) -> Option<usize> {
        let Some((first, rest)) = path.split_first() else { return self.template };
        match self.children.get(*first).or_else(|| self.children.get(&b"*"[..])) {
            Some(next) => next.find(rest),
            None => self.template,
        }
    }
}

impl Template {
    fn parse(text: &str) -> Result<Self, PlainError> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let (filter, template, tags) = match words[..] {
            [template] => ("", template, ""),
            [template, tags] if tags.contains('=') => ("", template, tags),
            [filter, template] => (filter, template, ""),
            [filter, template, tags] => (filter, template, tags),
            _ => return Err(format!("invalid template format: '{text}'").into()),
        };
        let filter: Vec<String> = match filter {
            "" => Vec::new(),
            filter => filter.split('.').map(str::to_owned).collect(),
        };
        if filter.iter().any(String::is_empty) {
            return Err(format!("filter contains blank section: {text}").into());
        }
        if filter.iter().any(|part| part.contains('*') && part != "*") {
            return Err(format!("invalid filter wildcard section: {text}").into());
        }
        let segments: Vec<String> = template.split('.').map(str::to_owned).collect();
        let count = |name: &str| segments.iter().filter(|part| *part == name).count();
        if count("measurement") == 0 && count("measurement*") == 0 {
            return Err(format!("no measurement in template: '{text}'").into());
        }
        if count("field") + count("field*") > 1 {
            return Err(format!("'field' can only be used once in each template: '{text}'").into());
        }
        if count("field*") > 0 && count("measurement*") > 0 {
            return Err(format!(
                "either 'field*' or 'measurement*' can be used in each template (but not both): '{text}'"
            )
            .into());
        }
        let tags = match tags {
            "" => BTreeMap::new(),
            tags => parse_tags(tags).ok_or_else(|| format!("invalid template tags: '{text}'"))?,
        };
        Ok(Self { filter, segments, tags })
    }

    fn apply(&self, path: &[&[u8]], separator: &[u8], parsed: &mut ParsedPath) {
        parsed.tags.extend(self.tags.clone());
        let mut measurement: Vec<&[u8]> = Vec::new();
        let mut field: Vec<&[u8]> = Vec::new();
        let mut tags: BTreeMap<&str, Vec<&[u8]>> = BTreeMap::new();
        for (at, part) in path.iter().enumerate() {
            match self.segments.get(at).map(String::as_str) {
                None => break,
                Some("") => {}
                Some("measurement") => measurement.push(part),
                Some("field") => field.push(part),
                Some("measurement*") => {
                    measurement.extend(&path[at..]);
                    break;
                }
                Some("field*") => {
                    field.extend(&path[at..]);
                    break;
                }
                Some(key) => tags.entry(key).or_default().push(part),
            }
        }
        parsed.measurement = measurement.join(separator);
        parsed.field = field.join(separator);
        let tags = tags.into_iter();
        parsed.tags.extend(tags.map(|(key, values)| (key.as_bytes().to_vec(), values.join(separator))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn templates(lines: &[&str]) -> Result<Templates, PlainError> {
        let lines: Vec<String> = lines.iter().map(|line| (*line).to_owned()).collect();
        Templates::new(&lines, &["dc=x".to_owned()], "_")
    }

    /// Checks the result of applying the templates. `expected` is `measurement field tags`.
    fn check(lines: &[&str], path: &str, expected: &str) {
        let parsed = templates(lines).expect("failed to parse the templates").apply(path.as_bytes());
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("invalid UTF-8");
        let tags = parsed.tags.iter().map(|(key, value)| format!("{}={}", text(key), text(value)));
        let tags = tags.collect::<Vec<_>>().join(",");
        assert_eq!(
            format!("{} {} {tags}", text(&parsed.measurement), text(&parsed.field)),
            expected,
            "{path}"
        );
    }

    #[test]
    fn path_segments_map_to_measurement_field_and_tags() {
        check(&[], "servers.a.cpu", "servers.a.cpu value dc=x");
        check(&["measurement.host.measurement"], "cpu.a.load", "cpu_load value dc=x,host=a");
        check(&[".host.measurement*"], "servers.a.cpu.load.short", "cpu_load_short value dc=x,host=a");
        check(&["measurement.host.field*"], "cpu.a.load.short", "cpu load_short dc=x,host=a");
        check(&["region.region.measurement.field"], "eu.west.cpu.idle", "cpu idle dc=x,region=eu_west");
        check(&["measurement dc=y,b=c"], "cpu.more", "cpu value b=c,dc=y");
    }

    #[test]
    fn most_specific_filter_wins() {
        let lines = ["measurement*", "servers.* .host.measurement*", "servers.db.* .role.measurement*"];
        check(&lines, "other.cpu", "other_cpu value dc=x");
        check(&lines, "servers.a.cpu", "cpu value dc=x,host=a");
        check(&lines, "servers.db.cpu", "cpu value dc=x,role=db");
    }

    #[test]
    fn filters_match_prefixes_without_backtracking() {
        let lines = ["*.app env.service.resource.measurement", "measurement*"];
        check(&lines, "servers.app.cpu.load", "load value dc=x,env=servers,resource=cpu,service=app");
        check(&lines, "servers.app.cpu.load.short", "load value dc=x,env=servers,resource=cpu,service=app");
        check(&lines, "servers.db.cpu", "servers_db_cpu value dc=x");
        check(&lines, "servers", "servers value dc=x");
        // An exact match beats a wildcard, even if the exact branch then fails to match.
        let lines = ["a.b measurement", "*.c .measurement", "a.*.d host.role.measurement"];
        check(&lines, "x.c", "c value dc=x");
        check(&lines, "a.c", "a.c value dc=x");
        check(&lines, "a.c.d", "d value dc=x,host=a,role=c");
        check(&lines, "a.b.d", "a value dc=x");
        // A wildcard inherits the template of a filter that ends just before it.
        let lines = ["a measurement", "a.*.d host.role.measurement"];
        check(&lines, "a.x.y", "a value dc=x");
        check(&lines, "a.x.d", "d value dc=x,host=a,role=x");
    }

    #[test]
    fn invalid_templates_are_rejected() {
        for line in [
            "host.field",
            "a..b measurement",
            "a* measurement",
            "measurement a=",
            "measurement*.field*",
            "a b c d",
        ] {
            assert!(templates(&[line]).is_err(), "{line}");
        }
        assert_eq!(
            templates(&["a.* measurement", "a.* measurement*"])
                .expect_err("a duplicate filter must be rejected")
                .to_string(),
            "duplicate filter 'a.*' found at position: 1"
        );
    }
}
