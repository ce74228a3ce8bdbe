//! The manual's examples, runbooks and deployment manifests.

mod manifests;
mod manual;
mod runbooks;
