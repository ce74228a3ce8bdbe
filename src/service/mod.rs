//! Background services, one per module. Unless noted otherwise, a service runs on core 0, computes the due
//! work as a pure function of the cluster metadata, and proposes commands. It holds no state that must
//! survive a restart.

pub mod continuous_query;
pub mod monitor;
pub mod precreate;
pub mod rejects;
pub mod retention;
pub mod subscriber;
