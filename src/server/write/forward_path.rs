//! The clusters that a write has passed through by way of subscriptions.
//!
//! A subscription sends the path in the header [`FORWARDED_BY`], with the id of its own cluster appended. A
//! cluster that finds its id in the path has already stored the write, and discards it. This ends every loop.
//!
//! A durable subscription also sends [`DURABLE`]. If it reaches its own cluster directly, or a copy that has
//! the same id, it gets an error instead, because it would take the discarded points for delivered.

use std::fmt;

use tidemark_runtime::PlainError;

/// The header's value is a comma-separated list of hexadecimal cluster ids, oldest first.
pub(crate) const FORWARDED_BY: &str = "x-tidemark-forwarded-by";

/// Only the presence of this header counts.
pub(crate) const DURABLE: &str = "x-tidemark-durable";

/// Limits the size of the header. Real chains have two or three clusters.
const CLUSTERS_MAX: usize = 16;

/// Cluster ids, oldest first. The path of a write from a client is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForwardPath(Vec<u64>);

impl ForwardPath {
    /// Parses the value of the header. Fails if it is malformed or lists too many clusters.
    pub(crate) fn parse(value: &[u8]) -> Result<Self, PlainError> {
        let parse_id = |id| u64::from_str_radix(str::from_utf8(id).ok()?.trim(), 16).ok();
        let ids = value.split(|byte| *byte == b',').take(CLUSTERS_MAX + 1).map(parse_id);
        match ids.collect::<Option<Vec<u64>>>() {
            Some(ids) if ids.len() <= CLUSTERS_MAX => Ok(Self(ids)),
            Some(_) => {
                Err(format!("subscriptions forwarded the write through more than {CLUSTERS_MAX} clusters")
                    .into())
            }
            None => Err(format!("invalid {FORWARDED_BY} header").into()),
        }
    }

    pub(crate) fn ids(&self) -> &[u64] {
        &self.0
    }

    pub(crate) fn contains(&self, cluster_id: u64) -> bool {
        self.0.contains(&cluster_id)
    }

    /// Returns the cluster that has sent the write.
    pub(crate) fn sender(&self) -> Option<u64> {
        self.0.last().copied()
    }

    /// Returns whether no cluster would accept the path with another id appended.
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= CLUSTERS_MAX
    }

    /// Returns the path with `cluster_id` appended.
    pub(crate) fn through(&self, cluster_id: u64) -> Self {
        Self([&self.0[..], &[cluster_id]].concat())
    }
}

impl From<Vec<u64>> for ForwardPath {
    fn from(ids: Vec<u64>) -> Self {
        Self(ids)
    }
}

/// Formats the value of the header.
impl fmt::Display for ForwardPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<String> = self.0.iter().map(|id| format!("{id:x}")).collect();
        f.write_str(&ids.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_up_to_the_limit() {
        let mut path = ForwardPath::default();
        for hop in 0..CLUSTERS_MAX as u64 {
            path = path.through(u64::MAX - hop);
            assert_eq!(ForwardPath::parse(path.to_string().as_bytes()).as_ref(), Ok(&path));
        }
        let too_long = path.through(1).to_string();
        for invalid in [too_long.as_bytes(), b"", b"1,,2", b"x", b"\xff", b"10000000000000000"] {
            assert!(ForwardPath::parse(invalid).is_err(), "{invalid:?}");
        }
    }
}
