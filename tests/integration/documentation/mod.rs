//! The manual's examples, runbooks and deployment manifests.

mod edge;
mod manifests;
mod manual;
mod runbooks;
mod sizing;
mod tutorial;
