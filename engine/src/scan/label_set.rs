//! Groups series by their Prometheus labels.
//!
//! The *label set* of a series is its tags, with the measurement as `__name__` in place of any stored tag of
//! that name. It is encoded as a [`tuple`](mod@tuple) of names and values, sorted by name, so its byte order
//! is Prometheus's order of series. Values have their [edits](label) applied. Invalid UTF-8 is replaced,
//! because Protobuf strings cannot hold it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use smallvec::SmallVec;
use tidemark_model::{label, series_key};

use super::page::tuple;
use crate::data::TagFilter;

/// As the only dimension of a scan, groups by label set. Other nodes accept it from feature level 6. No tag
/// key ends with a backslash, and InfluxQL cannot name anything that is not UTF-8.
pub const DIMENSION: &[u8] = b"labels\xff\\";

pub const METRIC_NAME: &[u8] = b"__name__";

/// Names and values, sorted. Lists compare as in Prometheus.
pub type Labels = Vec<(Vec<u8>, Vec<u8>)>;

type Label<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

pub(super) fn is_grouped_by(dimensions: &[Vec<u8>]) -> bool {
    matches!(dimensions, [only] if only == DIMENSION)
}

/// Replaces `out` with the label set of a measurement and its unescaped tags.
pub fn encode<'a>(measurement: Cow<'a, [u8]>, tags: impl Iterator<Item = Label<'a>>, out: &mut Vec<u8>) {
    let valid = |text: Cow<'a, [u8]>| match text.is_ascii() {
        true => text,
        false => Cow::Owned(String::from_utf8_lossy(&text).into_owned().into_bytes()),
    };
    let tags = tags.filter(|(name, value)| !value.is_empty() && **name != *METRIC_NAME);
    let labels = std::iter::once((Cow::Borrowed(METRIC_NAME), measurement)).chain(tags);
    let mut labels: SmallVec<Label, 16> = labels.map(|(name, value)| (valid(name), valid(value))).collect();
    labels.sort_unstable();
    if labels.iter().any(|(name, _)| name.starts_with(label::EDITS_PREFIX)) {
        apply_edits(&mut labels);
    }
    out.clear();
    for (name, value) in &labels {
        tuple::put(out, name);
        tuple::put(out, value);
    }
}

/// Returns the label whose edits a tag may hold. A metric name has none, nor have other edits.
pub fn edited_label(tag_key: &[u8]) -> Option<&[u8]> {
    let name = tag_key.strip_prefix(label::EDITS_PREFIX)?;
    (!name.is_empty() && name != METRIC_NAME && !name.starts_with(label::EDITS_PREFIX)).then_some(name)
}

/// Applies and removes the edits among sorted labels. Those that do not fit stay as labels.
#[cold]
fn apply_edits(labels: &mut SmallVec<Label<'_>, 16>) {
    let mut values = BTreeMap::from_iter(labels.iter().cloned());
    for (key, edits) in labels.drain(..) {
        if let Some(name) = edited_label(&key)
            && let Some(value) = label::restore(values.get(name).map_or(&[], |it| it), &edits)
        {
            values.insert(name.to_vec().into(), value.into());
            values.remove(&*key);
        }
    }
    labels.extend(values);
}

/// Replaces `out` with the label set of a canonical series key.
pub(super) fn encode_key(key: &[u8], out: &mut Vec<u8>) {
    encode(series_key::measurement(key), series_key::tags(key), out);
}

pub fn decode(mut label_set: &[u8]) -> Labels {
    let mut labels = Labels::new();
    while !label_set.is_empty() {
        labels.push((tuple::take(&mut label_set).into_owned(), tuple::take(&mut label_set).into_owned()));
    }
    labels
}

/// Returns filters that all series of a label set pass. So do those with further tags.
pub(super) fn filters(label_set: &[u8]) -> impl Iterator<Item = TagFilter> {
    let is_valid = |text: &[u8]| !String::from_utf8_lossy(text).contains(char::REPLACEMENT_CHARACTER);
    decode(label_set).into_iter().filter_map(move |(name, value)| {
        let is_tag = name != METRIC_NAME && name != TagFilter::MEASUREMENT;
        (is_tag && is_valid(&name) && is_valid(&value))
            .then(|| TagFilter::Equal { name, value: label::stored_form(&value).into_owned() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_sets_sort_as_in_prometheus() {
        let cases: [(&[u8], &str); 10] = [
            (b"z,__tidemark_Dir=b", "Dir=\\ __name__=z"),
            (b"z,Host=a", "Host=a __name__=z"),
            (b"m", "__name__=m"),
            (b"m,__tidemark_A=web", "__name__=m __tidemark_A=web"),
            (b"m,__name__=other,a=1", "__name__=m a=1"),
            (b"m,a=1,b=1", "__name__=m a=1 b=1"),
            (b"m,a=1\\ 1", "__name__=m a=1 1"),
            (b"m,a!=\xff,a\\ =1", "__name__=m a =1 a!=\u{fffd}"),
            (b"m,b=0", "__name__=m b=0"),
            (b"m,__tidemark_b=nb,b=0\\n", "__name__=m b=0\n\\"),
        ];
        let (mut previous, mut label_set) = (Vec::new(), Vec::new());
        for (key, expected) in cases {
            encode_key(key, &mut label_set);
            let pairs = decode(&label_set).into_iter().map(|(name, value)| [name, value].join(&b'='));
            assert_eq!(Vec::from_iter(pairs).join(&b' '), expected.as_bytes());
            assert!(previous < label_set, "{expected}");
            previous.clone_from(&label_set);
        }
    }
}
