//! Memory accounting. Whatever holds memory owns a [`Reservation`], which releases it when dropped.
//!
//! A reservation counts in an [`Account`], which decides whether it may grow:
//!
//! | Account | Limits | When it is full |
//! |---|---|---|
//! | [`Pool`] | One use of memory on one core, such as the cache or request bodies | Fails, or waits |
//! | [`Overdraft`] | What a node's requests hold beyond the allowances of their pools | Waits |
//! | [`QueryAccount`] | One query on all cores, within the [`QueryPool`] | Fails; only admission waits |
//!
//! Other crates add accounts that apply a rule of their own. Tasks wait for an account in a [`WaitQueue`].
//! [`Pool::try_lend`] decides when one pool may lend its room to the user of another.
//!
//! This crate only counts. It must not know what the memory holds, and has no clock or runtime.

mod error;
mod overdraft;
mod pool;
mod query;
mod queue;
mod reservation;

pub use error::{Error, Result};
pub use overdraft::Overdraft;
pub use pool::{Pool, SMALL_CLAIM_BYTES, STALLED_INTERVALS_MAX, Timer};
pub use query::{Grant, QueryAccount, QueryPool, ReservedBytes, StarvationWatch, Urgency};
pub use queue::{Ticket, WaitQueue};
pub use reservation::{Account, Reservation};
