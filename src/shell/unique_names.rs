//! Gives columns names that differ in more than ASCII case, which SQL engines ignore.

use std::collections::HashSet;

/// The names that a column would like to have.
pub(crate) struct Wanted {
    own: Option<String>,
    /// Is used, with a number if needed, unless the column gets its own name.
    fallback: String,
}

impl Wanted {
    pub(crate) fn column(name: &str) -> Self {
        Self { own: Some(name.to_owned()), fallback: name.to_owned() }
    }

    pub(crate) fn tag(key: &str) -> Self {
        Self { own: Some(key.to_owned()), fallback: format!("{key}_tag") }
    }

    /// A made-up name, which yields to every column's own.
    pub(crate) fn derived(name: String) -> Self {
        Self { own: None, fallback: name }
    }
}

/// Returns a name for each column. Of those that want the same name, the first gets it.
pub(crate) fn unique_names(columns: impl IntoIterator<Item = Wanted>) -> Vec<String> {
    let mut taken = HashSet::new();
    let mut claim = |name: &String| taken.insert(name.to_ascii_lowercase());
    let columns = Vec::from_iter(columns.into_iter().map(|it| (it.own.filter(&mut claim), it.fallback)));
    let names = columns.into_iter().map(|(own, fallback)| {
        own.unwrap_or_else(|| {
            let (mut name, mut number) = (fallback.clone(), 1);
            while !claim(&name) {
                number += 1;
                name = format!("{fallback}_{number}");
            }
            name
        })
    });
    names.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clashing_names_change() {
        let check = |columns: &str, expected: &str| {
            let wanted = columns.split(' ').map(|name| match name.split_once(':') {
                Some(("tag", key)) => Wanted::tag(key),
                Some((_, name)) => Wanted::derived(name.to_owned()),
                None => Wanted::column(name),
            });
            assert_eq!(unique_names(wanted).join(" "), expected);
        };
        check("time v tag:host", "time v host");
        check("time Time TIME", "time Time_2 TIME_3");
        check("a tag:a", "a a_tag");
        check("a tag:a tag:a_tag", "a a_tag_2 a_tag");
        check("A a a_2", "A a_3 a_2");
        check("derived:v_float v_float", "v_float_2 v_float");
        check("É é", "É é");
    }
}
