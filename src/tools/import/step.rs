//! The steps of a migration, one of which the flags of `import-influxdb` select.

use tidemark_cli::server::ImportArgs;

use super::verify::is_url;
use crate::Result;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Creates databases, retention policies and users.
    Metadata,
    /// Also imports the points. On a stopped server, it finishes the migration too.
    Import { pass: Pass, verify: bool },
    /// Compares the source's files with the target.
    Verify,
    /// Compares a running InfluxDB with the target.
    VerifyRunning,
    /// Starts continuous queries, subscriptions and retention.
    Finish { verify: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// Adds the shard groups that an unfinished import has not completed.
    Resume,
    /// Adds all groups.
    Again,
    /// Imports all groups, and the source's values win.
    Replace,
}

impl Step {
    pub(super) fn new(args: &ImportArgs) -> Result<Self> {
        let ImportArgs { meta_only, finish, reimport, verify, replace, .. } = *args;
        let refusal = match (is_url(&args.source), finish, meta_only) {
            (true, false, false) if verify && !reimport => return Ok(Self::VerifyRunning),
            (true, ..) => {
                "a URL works only with -verify, and optionally -replace; the other steps need the directory \
                 of a stopped InfluxDB, or the output of `influxd backup -portable`"
            }
            (_, true, _) if args.host.is_empty() => {
                "-finish requires -host; an import into a stopped server finishes automatically"
            }
            _ if (finish || meta_only) && (reimport || replace) => {
                "-reimport and -replace cannot be used with -finish or -meta-only, which import no points"
            }
            (_, true, _) => return Ok(Self::Finish { verify }),
            (.., true) if verify => "-verify cannot be used with -meta-only, because it compares points",
            (.., true) => return Ok(Self::Metadata),
            _ if replace => return Ok(Self::Import { pass: Pass::Replace, verify }),
            _ if reimport => return Ok(Self::Import { pass: Pass::Again, verify }),
            _ if verify => return Ok(Self::Verify),
            _ => return Ok(Self::Import { pass: Pass::Resume, verify }),
        };
        Err(refusal.into())
    }
}
