//! The guard that holds memory.

use std::convert::Infallible;

use crate::pool::Pool;

/// A handle to something that counts the bytes of reservations.
pub trait Account {
    type Error;

    /// Counts `more` bytes for a reservation that already holds `held`. Changes nothing if it fails.
    fn grow(&self, held: u64, more: u64) -> Result<(), Self::Error>;

    /// Releases `less` bytes of a reservation that holds `held`.
    fn shrink(&self, held: u64, less: u64);
}

/// Bytes that count in an account until this is dropped.
#[derive(Debug, Default)]
pub struct Reservation<A: Account = Pool> {
    pub(crate) account: A,
    pub(crate) bytes: u64,
}

impl<A: Account> From<A> for Reservation<A> {
    /// Creates an empty reservation.
    #[inline]
    fn from(account: A) -> Self {
        Self { account, bytes: 0 }
    }
}

impl<A: Account + Clone> Reservation<A> {
    /// Creates an empty reservation.
    #[inline]
    pub fn new(account: &A) -> Self {
        account.clone().into()
    }

    /// Returns an empty reservation in the same account.
    #[inline]
    pub fn sibling(&self) -> Self {
        Self::new(&self.account)
    }
}

impl<A: Account> Reservation<A> {
    #[inline]
    pub fn account(&self) -> &A {
        &self.account
    }

    #[inline]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reserves `bytes` more without waiting. Changes nothing if the account refuses.
    #[inline]
    pub fn grow(&mut self, bytes: u64) -> Result<(), A::Error> {
        self.account.grow(self.bytes, bytes)?;
        self.bytes += bytes;
        Ok(())
    }

    /// Releases `bytes`, or everything if it holds less.
    #[inline]
    pub fn shrink(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        if bytes > 0 {
            self.account.shrink(self.bytes, bytes);
            self.bytes -= bytes;
        }
    }

    /// Grows or shrinks to `bytes`. Only growing can fail.
    #[inline]
    pub fn resize(&mut self, bytes: u64) -> Result<(), A::Error> {
        if bytes > self.bytes {
            return self.grow(bytes - self.bytes);
        }
        self.shrink(self.bytes - bytes);
        Ok(())
    }
}

impl<A: Account<Error = Infallible>> Reservation<A> {
    /// Sets the size, in an account that refuses nothing.
    #[inline]
    pub fn set(&mut self, bytes: u64) {
        let Ok(()) = self.resize(bytes);
    }
}

impl<A: Account> Drop for Reservation<A> {
    #[inline]
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}
