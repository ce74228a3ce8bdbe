//! Repository locks, as objects named `<access>-<random id>.lock`.
//!
//! A process writes its lock and then lists the others. Of two processes that start together, at least one
//! sees the other and gives up. A thread rewrites the lock periodically. All times are on the server's clock,
//! which keeps running while a client is suspended:
//!
//! ```text
//! last write         + LEASE                  + STALE_AFTER
//! |-- the lock is held --|-- the holder has lost it --|-- others ignore and delete it
//! ```
//!
//! The gap gives the requests that a holder started during its lease time to finish.

use std::fs;
use std::sync::{Arc, Mutex};
use std::thread;

use chrono::{DateTime, TimeDelta, Utc};
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};
use ureq::http::Method;

use super::client::{Client, Payload, Request, Response};
use super::config::locked;
use super::error::{S3Error, S3Result};
use super::signals::REQUEST_TIME_MAX;
use super::signature::hex;
use super::{listing, signals, upload};
use crate::storage::{Access, LOCKS_DIR, Lock};
use crate::{Error, Result};

const LEASE: TimeDelta = TimeDelta::minutes(5);
const STALE_AFTER: TimeDelta = TimeDelta::seconds(LEASE.num_seconds() + REQUEST_TIME_MAX.as_secs() as i64);

impl Access {
    fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Add => "add",
            Self::Delete => "delete",
        }
    }

    /// Returns `None` if `key` is not the key of a lock.
    fn of_key(key: &str) -> Option<Self> {
        let (name, id) =
            key.strip_prefix(LOCKS_DIR)?.strip_prefix('/')?.strip_suffix(".lock")?.split_once('-')?;
        let is_id = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        [Self::Read, Self::Add, Self::Delete].into_iter().find(|access| is_id && access.name() == name)
    }

    fn excludes(self, other: Self) -> bool {
        matches!((self, other), (Self::Delete, _) | (_, Self::Delete) | (Self::Add, Self::Add))
    }
}

/// The contents of a lock, in JSON.
#[derive(Serialize, Deserialize)]
struct Holder {
    host: String,
    pid: i32,
    /// The boot id and the PID namespace, within which `pid` has a meaning. `None` if `/proc` is missing.
    pid_scope: Option<String>,
}

impl Holder {
    fn this_process() -> Self {
        let read =
            |name| Some(fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?.trim().to_owned());
        let scope = read("random/boot_id").zip(fs::read_link("/proc/self/ns/pid").ok());
        Self {
            host: read("hostname").unwrap_or_default(),
            pid: std::process::id().cast_signed(),
            pid_scope: scope.map(|(boot_id, namespace)| format!("{boot_id} {}", namespace.display())),
        }
    }

    /// Returns true only if the holder ran on this machine and has exited.
    fn is_dead(&self) -> bool {
        let local = Self::this_process();
        if local.pid_scope.is_none()
            || self.pid_scope != local.pid_scope
            || self.host != local.host
            || self.pid <= 0
        {
            return false;
        }
        // SAFETY: `kill` takes no pointers, and signal 0 only tests whether the process exists.
        let is_gone = unsafe { libc::kill(self.pid, 0) } != 0
            && std::io::Error::last_os_error().raw_os_error() == Some(libc::ESRCH);
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        is_gone || status.contains("\nState:\tZ")
    }
}

/// This process's lock object. Dropping it deletes the object.
struct Lease {
    client: Arc<Client>,
    key: String,
    /// The time of the last write that arrived while the lock was still held.
    written: DateTime<Utc>,
}

impl Lease {
    fn create(client: &Arc<Client>, access: Access) -> S3Result<Self> {
        signals::install()?;
        let id =
            generate::<[u8; 16]>(&SystemRandom::new()).map_err(|_| "failed to generate an id".to_owned())?;
        let key = format!("{LOCKS_DIR}/{}-{}.lock", access.name(), hex(&id.expose()));
        locked(&signals::LOCKS).push((client.clone(), key.clone()));
        // A write that fails may still have created the object.
        let mut lease = Self { client: client.clone(), key, written: DateTime::UNIX_EPOCH };
        lease.written = lease.write()?;
        Ok(lease)
    }

    /// Returns the server's time.
    fn write(&self) -> S3Result<DateTime<Utc>> {
        let contents = serde_json::json!(Holder::this_process()).to_string();
        upload::put_unverified(&self.client, &self.key, &Payload::bytes(contents.as_bytes()))?.time("Date")
    }

    fn check_age(&self, now: DateTime<Utc>) -> S3Result<()> {
        match now - self.written {
            age if age < LEASE => Ok(()),
            age => Err(S3Error::Permanent(format!(
                "it was not refreshed for {} minutes and may have been taken over; run the command again",
                age.num_minutes()
            ))),
        }
    }

    fn check(&self) -> S3Result<()> {
        let removed = "another process has removed it; run the command again";
        self.check_age(self.client.head(&self.key)?.ok_or(removed.to_owned())?.time("Date")?)
    }

    fn refresh(&mut self) -> S3Result<()> {
        self.check()?;
        let now = self.write()?;
        // A delayed write may have recreated a lock that was taken over in the meantime.
        self.check_age(now)?;
        self.written = now;
        Ok(())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        remove(&self.client, &self.key);
        locked(&signals::LOCKS).retain(|(_, key)| *key != self.key);
    }
}

/// Ignores failures, because a lock that is left behind becomes stale.
fn remove(client: &Client, key: &str) {
    let _ = client.delete(&Request::object(Method::DELETE, key).best_effort());
}

/// Fails if a live lock other than `own_key` excludes `access`. Deletes stale locks, unless `own_key` is
/// `None`.
fn check_other_locks(client: &Client, access: Access, own_key: Option<&str>) -> Result<()> {
    for entry in listing::objects(client, LOCKS_DIR).map_err(client.failed_to("list", LOCKS_DIR))? {
        let Some(other) = Access::of_key(&entry.key).filter(|_| Some(&*entry.key) != own_key) else {
            continue;
        };
        let read = |it: Response| Ok((it.time("Date")? - it.time("Last-Modified")?, it.into_bytes()?));
        let found = client.get(&entry.key, read).map_err(client.failed_to("read", &entry.key))?;
        let Some((age, contents)) = found else { continue };
        let holder = serde_json::from_slice::<Holder>(&contents).ok();
        if age >= STALE_AFTER || holder.as_ref().is_some_and(Holder::is_dead) {
            if holder.is_some() && own_key.is_some() {
                remove(client, &entry.key);
            }
        } else if access.excludes(other) {
            let holder = holder.map_or_else(String::new, |holder| {
                format!(" (pid {} on {})", holder.pid, holder.host.escape_debug())
            });
            return Err(format!(
                "{} is in use by another process{holder}; wait for it to finish. If it has died, its lock {} \
                 expires within {} minutes",
                client.config.location(""),
                entry.key,
                (STALE_AFTER - age).num_minutes() + 1,
            )
            .into());
        }
    }
    Ok(())
}

/// Shares the lease, if any, with the thread that refreshes it.
pub(super) struct S3Lock(Arc<Mutex<Option<Lease>>>);

impl S3Lock {
    /// Takes no lease if the lock is only for reading and the server does not accept writes.
    pub(super) fn acquire(client: &Arc<Client>, access: Access) -> Result<Self> {
        let lease = match Lease::create(client, access) {
            // A restore must work with read-only credentials, and from a server that is full.
            Err(S3Error::Response { .. }) if access == Access::Read => {
                return check_other_locks(client, access, None).map(|()| Self(Arc::default()));
            }
            result => result.map_err(client.failed_to("lock", ""))?,
        };
        check_other_locks(client, access, Some(&lease.key))?;
        let lock = Self(Arc::new(Mutex::new(Some(lease))));
        let (shared, interval) = (lock.0.clone(), client.config.lock_refresh);
        let refresh = move || loop {
            thread::sleep(interval);
            let Some(lease) = &mut *locked(&shared) else { return };
            // If refreshes keep failing, the lease runs out and `check` reports it.
            let _ = lease.refresh();
        };
        let thread = thread::Builder::new().name("s3-lock".to_owned()).spawn(refresh);
        thread.map(|_| lock).map_err(|error| {
            Error::other(error).context(format!("failed to lock {}", client.config.location("")))
        })
    }
}

impl Lock for S3Lock {
    /// Asks the server whether the lock is still held. Costs one request.
    fn check(&self) -> Result<()> {
        let Some(lease) = &*locked(&self.0) else { return Ok(()) };
        lease.check().map_err(lease.client.failed_to("keep the lock", &lease.key))
    }
}

impl Drop for S3Lock {
    fn drop(&mut self) {
        *locked(&self.0) = None;
    }
}
