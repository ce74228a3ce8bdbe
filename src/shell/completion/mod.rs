//! Tab completion. The tokens around the cursor determine which keywords and schema names to offer.

mod candidates;
mod command;
mod statement;
#[cfg(test)]
mod tests;
mod token;
mod vocabulary;

use self::candidates::Completion;
use self::command::{complete_command, is_in_command_arguments};
use self::statement::complete_statement;
use crate::catalog::Catalog;

/// Completes the line at the cursor.
pub(crate) fn complete(line: &str, cursor: usize, catalog: &Catalog) -> Completion {
    let before = &line[..cursor];
    if before.trim_start().starts_with('\\') || is_in_command_arguments(before) {
        return complete_command(before, catalog);
    }
    complete_statement(line, cursor, catalog)
}
