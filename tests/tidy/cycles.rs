//! Finds import cycles between the files of a crate.
//!
//! A file depends on the file that defines each item it names. Declaring a module or re-exporting an item is
//! not a dependency, so a `mod.rs` that does only that is never part of a cycle.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::{assert_none, product_files};

const CYCLE_FILES_MAX: usize = 3;

/// The segments of a path such as `super::batch::Batch`.
type RustPath = Vec<String>;

/// For each file, the files that it depends on and the items that it uses from them.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, BTreeSet<String>>>;

#[derive(Default)]
struct Module {
    file: String,
    /// The path of each name that a `use` statement brings into scope.
    imports: BTreeMap<String, RustPath>,
    /// Private imports and qualified paths in the code.
    references: Vec<RustPath>,
}

/// All modules by their file path without `.rs`, `/mod.rs` or `/lib.rs`.
struct Modules(BTreeMap<String, Module>);

impl Module {
    fn parse(file: &str, code: &str) -> Self {
        let mut module = Self { file: file.to_owned(), ..Self::default() };
        let mut lines = code.lines().map(str::trim);
        while let Some(line) = lines.next() {
            let prefixes = ["use ", "pub use ", "pub(crate) use ", "pub(super) use "];
            let Some(tree) = prefixes.iter().find_map(|prefix| line.strip_prefix(prefix)) else {
                let tokens = line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
                module.references.extend(tokens.filter(|token| token.contains("::")).map(segments));
                continue;
            };
            let mut tree = tree.to_owned();
            while !tree.contains(';') {
                tree.push_str(lines.next().expect("a use statement ends with a semicolon"));
            }
            for (name, path) in flatten(tree.split(';').next().unwrap_or_default()) {
                if line.starts_with("use ") {
                    module.references.push(path.clone());
                }
                module.imports.insert(name, path);
            }
        }
        module
    }
}

fn segments(path: &str) -> RustPath {
    path.split("::").filter(|segment| !segment.is_empty()).map(str::to_owned).collect()
}

/// Expands a `use` tree into the names that it imports and their paths.
fn flatten(tree: &str) -> Vec<(String, RustPath)> {
    let (mut imports, mut prefixes) = (Vec::new(), Vec::new());
    for part in tree.split_inclusive(['{', '}', ',']) {
        let text = part.trim_end_matches(['{', '}', ',']).trim();
        if part.ends_with('{') {
            prefixes.push(text);
        } else if !text.is_empty() {
            let (path, alias) = text.split_once(" as ").map_or((text, None), |(a, b)| (a, Some(b)));
            let mut path = segments(&(prefixes.concat() + path));
            path.pop_if(|last| last == "self");
            let name = alias.map_or_else(|| path[path.len() - 1].clone(), str::to_owned);
            imports.push((name, path));
        }
        if part.ends_with('}') {
            prefixes.pop();
        }
    }
    imports
}

fn parent(module: &str) -> &str {
    module.rsplit_once('/').map_or("", |(parent, _)| parent)
}

impl Modules {
    fn new(files: &[(String, String)]) -> Self {
        let key = |file: &str| {
            let suffixes = ["/mod.rs", "/lib.rs", "/main.rs", ".rs"];
            suffixes.iter().find_map(|suffix| file.strip_suffix(suffix)).unwrap_or(file).to_owned()
        };
        Self(files.iter().map(|(file, code)| (key(file), Module::parse(file, code))).collect())
    }

    fn crate_root<'a>(&self, mut module: &'a str) -> &'a str {
        while self
            .0
            .get(module)
            .is_some_and(|m| !m.file.ends_with("/lib.rs") && !m.file.ends_with("/main.rs"))
        {
            module = parent(module);
        }
        module
    }

    /// Returns the file that defines the item at `path`, as seen from the module `start`, following imports.
    /// `is_import` is true if `path` comes from an import that is being followed. Returns `None` if the path
    /// leaves the crate or names a module.
    fn resolve(&self, start: &str, path: &[String], is_import: bool) -> Option<&str> {
        let mut current = start.to_owned();
        for (index, segment) in path.iter().enumerate() {
            let child = format!("{current}/{segment}");
            current = match segment.as_str() {
                "self" => current,
                "super" => parent(&current).to_owned(),
                "crate" => self.crate_root(&current).to_owned(),
                _ if self.0.contains_key(&child) => child,
                _ => {
                    let module = self.0.get(&current)?;
                    // The first segment of an import cannot refer to that import itself.
                    return match module.imports.get(segment).filter(|_| index > 0 || !is_import) {
                        Some(import) if segment != "*" => {
                            self.resolve(&current, &[import, &path[index + 1..]].concat(), true)
                        }
                        _ => (index > 0).then_some(module.file.as_str()),
                    };
                }
            };
        }
        None
    }

    fn graph(&self) -> Graph<'_> {
        let mut graph = Graph::new();
        for (key, module) in &self.0 {
            let edges = graph.entry(&module.file).or_default();
            for path in &module.references {
                if let Some(target) = self.resolve(key, path, false).filter(|file| *file != module.file) {
                    edges.entry(target).or_default().extend(path.last().cloned());
                }
            }
        }
        graph
    }
}

/// Returns the strongly connected components that have more than one file.
fn cycles<'a>(graph: &Graph<'a>) -> BTreeSet<Vec<&'a str>> {
    let reachable = |start: &'a str| {
        let (mut seen, mut pending) = (BTreeSet::new(), vec![start]);
        while let Some(file) = pending.pop() {
            pending.extend(graph[file].keys().filter(|next| seen.insert(**next)));
        }
        seen
    };
    let closure: BTreeMap<_, _> = graph.keys().map(|file| (*file, reachable(file))).collect();
    let component = |(file, targets): (&&str, &BTreeSet<&'a str>)| {
        targets.iter().copied().filter(|target| closure[target].contains(file)).collect::<Vec<_>>()
    };
    closure.iter().map(component).filter(|files| !files.is_empty()).collect()
}

#[test]
fn cycles_are_found_through_reexports_and_qualified_paths() {
    let files = [
        ("src/lib.rs", "pub use a::A;"),
        ("src/a.rs", "use super::b::{self};\nfn f() { b::g() }"),
        ("src/b/mod.rs", "fn g() { c::h() }"),
        ("src/b/c.rs", "use crate::{\nA,\n};"),
        ("src/d.rs", "use crate::A;\nuse std::fmt;"),
    ];
    let modules = Modules::new(&files.map(|(file, code)| (file.to_owned(), code.to_owned())));
    assert_eq!(cycles(&modules.graph()), BTreeSet::from([vec!["src/a.rs", "src/b/c.rs", "src/b/mod.rs"]]));
}

#[test]
fn import_cycles_span_at_most_three_files() {
    let modules = Modules::new(&product_files(&["bench/src/", "engine/src/", "net/src/", "src/"]));
    let graph = modules.graph();
    let mut violations = Vec::new();
    for cycle in cycles(&graph).iter().filter(|cycle| cycle.len() > CYCLE_FILES_MAX) {
        violations.push(format!("cycle of {} files:", cycle.len()));
        for file in cycle {
            let edges = graph[file].iter().filter(|(target, _)| cycle.contains(target));
            violations.extend(edges.map(|(target, items)| format!("  {file} uses {target}: {items:?}")));
        }
    }
    assert_none(&violations, "move the shared items into a file that the others depend on");
}
