//! Builds candidates and filters them by the typed prefix.

use std::ops::Range;

use tidemark_influxql::quote_ident;

use super::vocabulary::FUNCTIONS;
use crate::catalog::{Catalog, NameList};

/// Maximum number of candidates to offer. The user can type more characters to narrow the list.
const CANDIDATES_MAX: usize = 200;

/// A completion and the description that the menu shows next to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub text: String,
    pub description: String,
}

/// The candidates that can replace `range` of the line.
#[derive(Debug, PartialEq)]
pub(crate) struct Completion {
    pub range: Range<usize>,
    pub candidates: Vec<Candidate>,
}

pub(super) fn candidate(text: impl Into<String>, kind: &str) -> Candidate {
    Candidate { text: text.into(), description: kind.to_owned() }
}

pub(super) fn name_candidates(catalog: &Catalog, list: NameList, kind: &str) -> Vec<Candidate> {
    catalog.names(list).iter().map(|name| candidate(quote_ident(&name.text), kind)).collect()
}

pub(super) fn keyword_candidates(words: &[&str]) -> Vec<Candidate> {
    words.iter().map(|word| candidate(*word, "keyword")).collect()
}

pub(super) fn function_candidates(include: impl Fn(&str) -> bool) -> Vec<Candidate> {
    let fill_options = ["null", "none", "previous", "linear", "carry"];
    FUNCTIONS
        .iter()
        .filter(|(_, kind)| include(kind))
        .map(|(name, kind)| {
            candidate(if fill_options.contains(name) { (*name).to_owned() } else { format!("{name}(") }, kind)
        })
        .collect()
}

/// Returns the candidates that start with `prefix`, followed by the non-keywords that contain it. Keywords
/// are lowercased if the prefix starts with a lowercase letter.
pub(super) fn matching(prefix: &str, candidates: Vec<Candidate>) -> Vec<Candidate> {
    let needle = prefix.trim_start_matches(['"', '\'']).to_lowercase();
    let starts_lowercase = prefix.starts_with(|first: char| first.is_lowercase());
    let (mut matches, mut substring_matches) = (Vec::new(), Vec::new());
    for mut candidate in candidates {
        let text = candidate.text.trim_start_matches(['"', '\'']).to_lowercase();
        if starts_lowercase && candidate.description == "keyword" {
            candidate.text = candidate.text.to_lowercase();
        }
        if text.starts_with(&needle) {
            matches.push(candidate);
        } else if !needle.is_empty() && text.contains(&needle) && candidate.description != "keyword" {
            substring_matches.push(candidate);
        }
    }
    matches.extend(substring_matches);
    let mut seen = std::collections::HashSet::new();
    matches.retain(|candidate| seen.insert(candidate.text.clone()));
    matches.truncate(CANDIDATES_MAX);
    matches
}
