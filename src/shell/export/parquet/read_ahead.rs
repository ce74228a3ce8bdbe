//! Sends the queries of several measurements in one request. For a small measurement, the round trip takes
//! longer than the rows, and the server can run the next query while the shell writes a file.
//!
//! Nothing is buffered: the results are read one after the other from the open response. After an error, the
//! response is dropped, and the statements that it has not answered are sent again.

use std::collections::VecDeque;

use crate::connection::{Results, RowVisitor};
use crate::error::Result;
use crate::export::server::Server;

/// No further statement joins a request of this size, which stays far below any limit on its body.
const REQUEST_BYTES: usize = 16 << 10;

pub(super) struct ReadAhead<'a> {
    server: &'a Server<'a>,
    /// The statements that are expected next, in order. All use the same chunk size.
    expected: VecDeque<String>,
    /// The unread results of the first expected statements.
    results: Option<Results>,
}

impl<'a> ReadAhead<'a> {
    pub(super) fn new(server: &'a Server<'a>, expected: VecDeque<String>) -> Self {
        Self { server, expected, results: None }
    }

    /// Like [`Server::stream_exact`]. An unexpected statement gets a request of its own.
    pub(super) fn stream(
        &mut self,
        statement: &str,
        chunk_rows: u64,
        visitor: &mut impl RowVisitor,
    ) -> Result {
        let results = self.results.take();
        if self.expected.pop_front_if(|next| next == statement).is_none() {
            return self.server.stream_exact(statement, chunk_rows, visitor);
        }
        let mut results = match results {
            Some(results) => results,
            None => self.server.send_exact(&self.request(statement), chunk_rows)?,
        };
        self.server.read_exact(&mut results, visitor)?;
        self.results = results.has_next().then_some(results);
        Ok(())
    }

    fn request<'s>(&'s self, first: &'s str) -> Vec<&'s str> {
        let mut bytes = first.len();
        let further = self.expected.iter().map(String::as_str).take_while(|statement| {
            bytes += statement.len();
            bytes <= REQUEST_BYTES
        });
        [first].into_iter().chain(further).collect()
    }
}
