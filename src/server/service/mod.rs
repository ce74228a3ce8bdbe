//! Background services, one per module. Unless noted otherwise, a service runs on core 0, computes the due
//! work as a pure function of the cluster metadata, and proposes commands. It holds no state that must
//! survive a restart.

pub(crate) mod continuous_query;
pub(crate) mod monitor;
pub(crate) mod precreate;
pub(crate) mod rejects;
pub(crate) mod retention;
pub(crate) mod series_limit;
pub(crate) mod subscriber;
