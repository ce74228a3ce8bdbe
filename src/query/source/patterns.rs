//! Lets the decoded reads of a batch share their regular expressions, as they did on the coordinator.

use std::sync::Arc;

use hashbrown::HashMap;
use tidemark_engine::data::{SharedPattern, TagFilter};
use tidemark_engine::scan::request::{Expr, SchemaQueryKind};

use super::batch::{Read, Reads};

/// Replaces each pattern with a clone of the first that has its text. Skips reads that have other owners.
pub fn share_patterns(reads: &mut Reads) {
    let Some(reads) = Arc::get_mut(reads) else { return };
    let mut patterns = Patterns::default();
    for read in reads.iter_mut().filter_map(Arc::get_mut) {
        patterns.share_in_read(read);
    }
}

#[derive(Default)]
struct Patterns(HashMap<String, SharedPattern>);

impl Patterns {
    fn share(&mut self, pattern: &mut SharedPattern) {
        let text: &str = pattern;
        *pattern = self.0.entry(text.to_owned()).or_insert_with(|| pattern.clone()).clone();
    }

    fn share_in_read(&mut self, read: &mut Read) {
        match read {
            Read::Scan(scan) => {
                let derived = scan
                    .derivations
                    .iter_mut()
                    .flat_map(|it| it.expressions.iter_mut().chain(&mut it.filter));
                derived.chain(&mut scan.rows).for_each(|expr| self.share_in_expr(expr));
                scan.series.iter_mut().for_each(|filter| self.share_in_filter(filter));
            }
            Read::Lookup(query) => {
                if let SchemaQueryKind::TopSeries { rows: Some(rows), .. } = &mut query.kind {
                    self.share_in_expr(rows);
                }
                query.series.iter_mut().for_each(|filter| self.share_in_filter(filter));
            }
        }
    }

    fn share_in_filter(&mut self, filter: &mut TagFilter) {
        match filter {
            TagFilter::Matches { pattern, .. } | TagFilter::NotMatches { pattern, .. } => self.share(pattern),
            TagFilter::And(parts) | TagFilter::Or(parts) => {
                parts.iter_mut().for_each(|part| self.share_in_filter(part));
            }
            TagFilter::Equal { .. } | TagFilter::NotEqual { .. } | TagFilter::Constant(_) => {}
        }
    }

    fn share_in_expr(&mut self, expr: &mut Expr) {
        match expr {
            Expr::Matches { left, pattern, .. } => {
                self.share_in_expr(left);
                self.share(pattern);
            }
            Expr::Binary { left, right, .. } => {
                self.share_in_expr(left);
                self.share_in_expr(right);
            }
            Expr::Call { arguments, .. } => arguments.iter_mut().for_each(|it| self.share_in_expr(it)),
            Expr::Field(_) | Expr::Tag(_) | Expr::Time | Expr::Literal(_) => {}
        }
    }
}
