//! The engine on a simulated disk. One program: each further one would compile the whole store again.

mod corruption;
mod crash;
mod damage;
mod faults;
mod formats;
mod idle;
mod oracle;
mod overwrites;
mod removal;
mod start;
mod support;
mod tsm_sample;
mod wear;
