//! Looks up time zones by name, in the built-in database or in the system's zone files if those are newer.
//!
//! Operating systems usually get rule changes months before a Tidemark release does. The files are read once
//! at startup ([`load_system_zones`]), so an update takes effect after a restart.

mod tzif;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use chrono::{DateTime, NaiveDateTime, Offset, TimeDelta, TimeZone};
use chrono_tz::{IANA_TZDB_VERSION, Tz};

use self::tzif::ZoneRules;

/// The standard locations of zone files. As in InfluxDB, `ZONEINFO` can name another directory.
const ZONEINFO_DIRS: [&str; 3] = ["/usr/share/zoneinfo", "/usr/lib/zoneinfo", "/usr/share/lib/zoneinfo"];

/// Larger files are ignored. Real zone files are a few KiB.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The maximum depth of subdirectories such as `America/Argentina`.
const DEPTH_MAX: usize = 3;

/// The system's zones by name. Set only if they are newer than the built-in ones.
static SYSTEM_ZONES: OnceLock<HashMap<String, ZoneRules>> = OnceLock::new();

/// A time zone from the built-in or the system database.
#[derive(Debug, Clone, Copy)]
pub enum Zone {
    BuiltIn(Tz),
    System(&'static ZoneRules),
}

impl PartialEq for Zone {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::BuiltIn(a), Self::BuiltIn(b)) => a == b,
            // Each zone is loaded once, and its rules are too long to compare.
            (Self::System(a), Self::System(b)) => std::ptr::eq(*a, *b),
            _ => false,
        }
    }
}

impl Zone {
    pub fn from_name(name: &str) -> Option<Self> {
        let system_zone = SYSTEM_ZONES.get().and_then(|zones| zones.get(name)).map(Self::System);
        system_zone.or_else(|| name.parse().ok().map(Self::BuiltIn))
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::BuiltIn(zone) => zone.name(),
            Self::System(rules) => {
                let mut zones = SYSTEM_ZONES.get().into_iter().flatten();
                zones.find(|(_, other)| std::ptr::eq(*other, rules)).map_or("", |(name, _)| name)
            }
        }
    }

    /// Returns the UTC offset in seconds at `time`, a Unix time in seconds.
    #[inline]
    pub fn offset_at(self, time: i64) -> i64 {
        match self {
            Self::BuiltIn(zone) => {
                let utc = DateTime::from_timestamp(time, 0).unwrap_or_default().naive_utc();
                i64::from(zone.offset_from_utc_datetime(&utc).fix().local_minus_utc())
            }
            Self::System(rules) => rules.offset_at(time),
        }
    }

    /// Converts a local time to UTC. An ambiguous time resolves to its first occurrence. A nonexistent time
    /// uses the offset from before the transition.
    pub fn to_utc(self, local: NaiveDateTime) -> NaiveDateTime {
        const DAY: i64 = 86_400;
        let seconds = local.and_utc().timestamp();
        let (before, after) = (self.offset_at(seconds - DAY), self.offset_at(seconds + DAY));
        let is_valid = |offset: &i64| self.offset_at(seconds - offset) == *offset;
        let offset = [before, after].into_iter().find(is_valid).unwrap_or(before);
        local - TimeDelta::seconds(offset)
    }
}

/// Loads the system's zones and returns their version, if they are newer than the built-in ones.
/// `override_dir` is searched before the standard locations.
pub fn load_system_zones(override_dir: Option<PathBuf>) -> Option<String> {
    let dirs = override_dir.into_iter().chain(ZONEINFO_DIRS.map(PathBuf::from));
    let (dir, version) = dirs.into_iter().find_map(|dir| read_version(&dir).map(|version| (dir, version)))?;
    if version.as_str() <= IANA_TZDB_VERSION {
        return None;
    }
    let mut zones = HashMap::new();
    load_zone_dir(&dir, "", DEPTH_MAX, &mut zones);
    let _ = SYSTEM_ZONES.set(zones);
    Some(version)
}

/// Reads the database version, such as `2026a`, from the first line of `tzdata.zi` or `+VERSION`.
fn read_version(dir: &Path) -> Option<String> {
    let first_line = |name| {
        let text = std::fs::read(dir.join(name)).ok()?;
        let line = text.split(|&byte| byte == b'\n').next()?;
        std::str::from_utf8(line).ok().map(|line| line.trim_start_matches("# version ").trim().to_owned())
    };
    first_line("tzdata.zi").or_else(|| first_line("+VERSION"))
}

/// Adds the zone files in `dir` to `zones`, descending at most `depth` levels. `prefix`, such as `America/`,
/// is prepended to each file name to form the zone name. Unreadable and invalid files are skipped.
fn load_zone_dir(dir: &Path, prefix: &str, depth: usize, zones: &mut HashMap<String, ZoneRules>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let Ok(name) = entry.file_name().into_string() else { continue };
        let Ok(metadata) = std::fs::metadata(entry.path()) else { continue };
        if metadata.is_dir() {
            // `posix` and `right` duplicate the zones, the latter with leap seconds.
            if depth > 0 && !matches!(name.as_str(), "posix" | "right") {
                load_zone_dir(&entry.path(), &format!("{prefix}{name}/"), depth - 1, zones);
            }
        } else if metadata.len() <= FILE_BYTES_MAX
            && let Ok(bytes) = std::fs::read(entry.path())
            && let Some(rules) = ZoneRules::parse(&bytes)
        {
            zones.insert(format!("{prefix}{name}"), rules);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that `local` converts to `utc`.
    fn check(zone: Zone, local: &str, utc: &str) {
        let time = |text: &str| {
            NaiveDateTime::parse_from_str(text, "%Y-%m-%d %H:%M").expect("failed to parse the time")
        };
        assert_eq!(zone.to_utc(time(local)), time(utc), "{local}");
    }

    #[test]
    fn to_utc_resolves_ambiguous_and_skipped_times() {
        let built_in = Zone::from_name("America/New_York").expect("time zone not found");
        let footer = ZoneRules::from_footer("EST5EDT,M3.2.0,M11.1.0").expect("failed to parse the zone rule");
        for zone in [built_in, Zone::System(Box::leak(Box::new(footer)))] {
            check(zone, "2024-07-01 12:00", "2024-07-01 16:00");
            check(zone, "2024-12-01 12:00", "2024-12-01 17:00");
            check(zone, "2024-11-03 01:30", "2024-11-03 05:30");
            check(zone, "2024-11-03 02:30", "2024-11-03 07:30");
            check(zone, "2024-03-10 02:30", "2024-03-10 07:30");
        }
        assert_eq!(Zone::from_name("Nowhere/City"), None);
    }

    #[test]
    #[ignore = "needs the system's zone files; scripts/test runs it if they exist"]
    fn system_zone_files_match_the_built_in_rules() {
        // Times before 2000 are skipped because systems differ in how much history they include. Another
        // version may predict other rules, so it is compared only until 2018.
        let version = read_version(Path::new(ZONEINFO_DIRS[0])).expect("found no zone files; install tzdata");
        let end_week = if version == IANA_TZDB_VERSION { 3_500 } else { 2_500 };
        let mut zones = HashMap::new();
        load_zone_dir(Path::new(ZONEINFO_DIRS[0]), "", DEPTH_MAX, &mut zones);
        for name in
            ["America/New_York", "Europe/Berlin", "Australia/Sydney", "Africa/Casablanca", "Asia/Tehran"]
        {
            let built_in = Zone::BuiltIn(name.parse().expect("time zone not found"));
            for week in 1_600..end_week {
                let time = week * 7 * 86_400;
                assert_eq!(zones[name].offset_at(time), built_in.offset_at(time), "{name} at {time}");
            }
        }
    }
}
