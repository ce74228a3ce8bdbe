//! Checks on the source tree: layering, import cycles, line width and vocabulary.
//!
//! The checks read source text, and rely on rustfmt's formatting.

mod cycles;
mod errors;
mod layers;
mod profiles;
mod source;
mod text;
