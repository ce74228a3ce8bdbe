//! Entry points to the request decoders, for the fuzzers that compare their allocations with their charges.

use tidemark_influxql::{MemoryBudget, ResolvedStatement};

use super::form::FormKind;
pub use super::prometheus::{
    fuzz_read as prometheus_read, fuzz_write as prometheus_write, fuzz_write_v2 as prometheus_write_v2,
};
pub use super::transfer::fuzz_transfer as transfer;
pub use super::v2::fuzz_delete as delete_v2;

/// Decodes a form, which is multipart if it has a boundary. Returns the memory that the request is charged.
pub fn form(text: &[u8], boundary: Option<&str>) -> u64 {
    let kind = boundary
        .map_or(FormKind::UrlEncoded, |boundary| FormKind::Multipart { boundary: boundary.to_owned() });
    let Ok(charged) = kind.held_bytes(text) else { return 0 };
    let form = kind.parse(text);
    std::hint::black_box((form.clone(), form));
    charged
}

/// Parses and resolves a query. Returns the statements and the memory that the request is charged for them.
pub fn query(text: &str, json: &str, allowance: usize) -> Option<(Vec<ResolvedStatement>, usize)> {
    let name = "n".repeat(100);
    let (query, budget) =
        super::query_text::parse(text, json, MemoryBudget::new(allowance, 2 * name.len())).ok()?;
    let resolve = |statement| ResolvedStatement::new(statement, &name, &name);
    Some((query.statements.into_iter().map(resolve).collect(), budget.held_bytes()))
}
