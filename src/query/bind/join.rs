//! Recognizes a join, and assigns its functions and conditions to its members, the measurements in FROM.
//!
//! To InfluxDB, `measurement.field` is a field with a dot in its name. A query is therefore a join, or is
//! refused as an incomplete one, only if InfluxDB would return no values for it.

use std::collections::BTreeSet;

use tidemark_engine::scan::filter::{IntegerDivision, Program, SeriesMatch};
use tidemark_influxql::ast::{BinaryOp, DataType, Expr, Field, Fill, VarRef};

use super::scan_filter::row_filter;
use super::scope::{Scope, Source};
use super::tree::{InputColumn, Node, SeriesKey, Typed};
use super::types::Type;
use crate::compile::walk::{calls_any, outermost_calls, references};
use crate::compile::{Dialect, Syntax};
use crate::error::{Result, bail};
use crate::functions::table::Function;

/// Every reference is compared with each member's name.
const MEMBERS_MAX: usize = 128;

impl Scope<'_> {
    pub(super) fn is_combined(&self) -> bool {
        self.select.is_combined || !self.joined.is_empty()
    }

    /// Sets `joined` if the query is a join. Fails if it would be one with other sources or columns.
    pub(super) async fn detect_join(&mut self, fields: &[Field]) -> Result<()> {
        let (select, mut has_dot) = (self.select, false);
        for expr in select.statement.fields.iter().map(|field| &field.expr).chain(&select.statement.having) {
            expr.walk(&mut |expr| has_dot |= matches!(expr, Expr::VarRef(var) if var.name.contains('.')));
        }
        if !has_dot || self.binder.catalog.is_none() {
            return Ok(());
        }
        let listed: Option<Vec<String>> =
            select.sources.iter().map(|it| it.name().map(str::to_owned)).collect();
        let can_join = listed.as_ref().is_some_and(|names| (2..=MEMBERS_MAX).contains(&names.len()));
        self.joined = listed.unwrap_or_else(|| {
            let relations = Vec::from_iter(self.sources.iter().map(Source::relation));
            let stored = relations.iter().flat_map(|relation| relation.measurements());
            stored.map(|it| String::from_utf8_lossy(&it.schema.measurement).into()).collect()
        });
        // Tags of stored series select no points by themselves.
        let is_tag =
            |var: &&VarRef| self.type_of(var, &var.name, None) == Type::Tag && !self.reads_subquery();
        let columns = fields.iter().map(|field| &field.expr).filter(|it| !references(it).iter().all(is_tag));
        let columns = Vec::from_iter(columns);
        if can_join && self.is_join(&columns) {
            if self.outer.is_some() {
                self.binder.has_joining_subquery.set(true);
            }
            self.dialect = Dialect::Extended;
            select.check_combined_columns()?;
            return Box::pin(self.check_qualifiers()).await;
        }
        for call in select.statement.having.iter().flat_map(outermost_calls) {
            if !self.members_in(call).is_empty() && columns.iter().any(|it| self.members_in(it).is_empty()) {
                bail!("{call} in HAVING needs a join, in which every column names its measurement");
            }
        }
        if let Some(name) = self.incomplete_join(&columns) {
            bail!(
                "cannot find {name}: the query needs a join, so list all measurements by name in FROM (at \
                 most {MEMBERS_MAX}), and write every field as measurement.field"
            );
        }
        self.joined.clear();
        Ok(())
    }

    fn type_of(&self, var: &VarRef, name: &str, member: Option<usize>) -> Type {
        Type::of_cast(var.data_type).unwrap_or_else(|| self.types(name, member).preferred())
    }

    /// Returns whether every column has a qualified name, and at least one of those exists.
    fn is_join(&self, columns: &[&Expr]) -> bool {
        let exists = |var: &VarRef| {
            let qualified = self.split_qualified(&var.name);
            qualified.is_some_and(|(member, name)| self.type_of(var, name, Some(member)) != Type::Unknown)
        };
        let needs_join = |column: &&Expr| {
            let has_plain_field = references(column).iter().any(|it| self.types(&it.name, None).has_field());
            !(self.members_in(column).is_empty() || has_plain_field && self.accepts_missing_fields(column))
        };
        columns.iter().all(needs_join) && columns.iter().flat_map(|column| references(column)).any(exists)
    }

    /// Returns the name at fault if a query was clearly meant as a join, and cannot return a value. One
    /// missing field with a dot is not enough, because it may exist in another time range.
    fn incomplete_join<'e>(&self, columns: &[&'e Expr]) -> Option<&'e str> {
        let is_stored = |name: &str| !self.types(name, None).is_empty();
        let prefixes = |names: &[&str]| {
            BTreeSet::from_iter(names.iter().filter_map(|it| Some(it.rsplit_once('.')?.0))).len()
        };
        let (mut missing, mut has_math) = (Vec::new(), false);
        for column in columns {
            let names = references(column).into_iter().map(|var| var.name.as_str());
            let names = Vec::from_iter(names.filter(|name| !is_stored(name)));
            if names.is_empty() || (self.accepts_missing_fields(column) && !self.is_math_on_members(column)) {
                return None;
            }
            has_math |= prefixes(&names) > 1;
            missing.extend(names);
        }
        let (valid, invalid): (Vec<&str>, Vec<&str>) = missing.iter().partition(|name| {
            let mut parts = name.rsplit('.');
            parts.next().is_some_and(is_stored)
                && parts.next().is_some_and(|it| self.joined.iter().any(|name| name == it))
        });
        let has_several = !self.select.is_raw && self.select.sources.len() > 1 && prefixes(&missing) > 1;
        let is_meant = !valid.is_empty() && (has_math || has_several || prefixes(&valid) > 1);
        invalid.last().or(valid.last()).copied().filter(|_| is_meant)
    }

    fn is_math_on_members(&self, column: &Expr) -> bool {
        self.members_in(column).len() > 1 && self.is_join(&[column])
    }

    /// Returns whether InfluxDB can compute values for a column although one of its fields is missing.
    fn accepts_missing_fields(&self, column: &Expr) -> bool {
        use BinaryOp::{BitAnd, BitOr, BitXor};
        let mut accepts = matches!(self.select.fill, Fill::Integer(_) | Fill::Number(_))
            || calls_any(column, |function| matches!(function, Function::Top | Function::Bottom));
        column.walk(&mut |it| {
            accepts |= matches!(it, Expr::Binary(it) if matches!(it.op, BitAnd | BitOr | BitXor))
        });
        accepts
            && !calls_any(column, |function| function.is_counter() || function == Function::Case)
            && Syntax::of_value(column) <= Syntax::Level4
    }

    /// Marks the inputs of the columns that compute with several members as
    /// [repeated](InputColumn::is_repeated). The `total` of one member would count each repetition.
    ///
    /// The hidden columns, from index `returned` on, select among such results, so they are marked too.
    pub(super) fn mark_repeated(
        &mut self,
        returned: usize,
        having: Option<&Typed>,
        keys: &mut [(SeriesKey<Typed>, bool)],
    ) {
        let keys = keys.iter_mut().filter_map(|key| match &mut key.0 {
            SeriesKey::Value(value) => Some(value),
            _ => None,
        });
        let mut compared = BTreeSet::new();
        for comparison in having
            .iter()
            .flat_map(|it| it.find(|it| matches!(it.node, Node::Binary(op) if op.is_comparison())))
        {
            if has_several_members(comparison.outputs().map(|at| &self.fields[at])) {
                compared.extend(comparison.outputs());
            }
        }
        if !compared.is_empty() || self.fields.iter().any(|it| has_several_members([it])) {
            compared.extend(returned..self.fields.len());
        }
        for (at, column) in self.fields.iter_mut().chain(keys).enumerate() {
            if !compared.contains(&at) && !has_several_members([&*column]) {
                continue;
            }
            column.replace(&mut |it| match it.as_column() {
                Some(column) => {
                    let mut column = InputColumn::clone(column);
                    column.is_repeated = true;
                    Some(Typed { kind: it.kind, ..Typed::column(column) })
                }
                None => is_total_of_one_member(it).then(|| it.clone()),
            });
        }
    }

    /// Splits a name that is not stored into a member and the rest. The longest measurement name wins.
    pub(super) fn split_qualified<'n>(&self, name: &'n str) -> Option<(usize, &'n str)> {
        let members = self.joined.iter().enumerate();
        let splits = members.filter_map(|(at, it)| Some((at, name.strip_prefix(it)?.strip_prefix('.')?)));
        splits.min_by_key(|(_, rest)| rest.len()).filter(|_| self.types(name, None).is_empty())
    }

    pub(super) fn unqualified<'n>(&self, name: &'n str) -> &'n str {
        self.split_qualified(name).map_or(name, |it| it.1)
    }

    fn members_in(&self, expr: &Expr) -> BTreeSet<usize> {
        references(expr).iter().filter_map(|var| Some(self.split_qualified(&var.name)?.0)).collect()
    }

    /// Returns the one member that an expression on points names, if any.
    pub(super) fn member_in(&self, expr: &Expr) -> Result<Option<usize>> {
        let members = self.members_in(expr);
        if members.len() > 1 {
            bail!(
                "points of different measurements cannot be combined, only the results of functions: {expr}"
            );
        }
        Ok(members.first().copied())
    }

    /// Returns the member whose points a call reads, or `None` if the query is not a join.
    pub(super) fn member_of_call(&self, call: &Expr) -> Result<Option<usize>> {
        if self.joined.is_empty() {
            return Ok(None);
        }
        match self.member_in(call)? {
            None => {
                bail!("{call} has a name without a measurement of FROM; in a join, write measurement.field")
            }
            member => Ok(member),
        }
    }

    /// Returns the members that any function reads. Fails if WHERE filters another one.
    pub(super) fn members_read(&self) -> Result<BTreeSet<usize>> {
        if self.joined.is_empty() {
            return Ok(BTreeSet::new());
        }
        let read = BTreeSet::from_iter(self.select.results().flat_map(|column| self.members_in(column)));
        match self.select.condition.iter().flat_map(|it| self.members_in(it)).find(|it| !read.contains(it)) {
            Some(member) => {
                bail!("WHERE filters {}, but no function reads it; use HAVING", self.joined[member])
            }
            None => Ok(read),
        }
    }

    /// Finds an unqualified term that excludes all points of a member, because only others have its names.
    /// Returns the message, and whether it is an error.
    pub(super) async fn check_shared_term(
        &mut self,
        term: &Expr,
        bound: &Typed,
        member: usize,
    ) -> Result<Option<(String, bool)>> {
        let Some((source, _)) = self.sources_of(Some(member)).next() else { return Ok(None) };
        let (mut owner, mut is_certain) = (None, true);
        for VarRef { name, data_type } in references(term) {
            if self.split_qualified(name).is_some() || !self.types(name, Some(member)).is_empty() {
                return Ok(None);
            }
            is_certain &= data_type.is_none() && self.is_unknown(name, Some(member)).await?;
            let has_name = |other: &usize| !self.types(name, Some(*other)).is_empty();
            owner = owner.or_else(|| (0..self.joined.len()).find(has_name).zip(Some(name)));
        }
        let Some((owner, name)) = owner else { return Ok(None) };
        let program = Program::compile(&row_filter(bound, source)?, IntegerDivision::Integer)?;
        if matches!(program.match_series(&|_| None), SeriesMatch::None) {
            let (lacking, owner) = (&self.joined[member], &self.joined[owner]);
            let problem = format!("{lacking}, which has no {name}; write {owner}.{name}");
            return Ok(Some((format!("{term} can never match in {problem}"), is_certain)));
        }
        Ok(None)
    }

    /// Fails if WHERE or GROUP BY has a name with a dot that the join would ignore.
    async fn check_qualifiers(&mut self) -> Result<()> {
        if let Some(tag) =
            self.levels().flat_map(|it| &it.dimensions).find(|it| self.split_qualified(it).is_some())
        {
            bail!("GROUP BY {tag}: a join needs unqualified tags");
        }
        let select = self.select;
        let names = select.condition.iter().flat_map(|it| references(it)).chain(select.named_tags());
        for VarRef { name, data_type } in names.filter(|var| var.name.contains('.')) {
            self.consume(self.joined.len()).await?;
            match self.split_qualified(name) {
                Some((_, rest)) if rest.eq_ignore_ascii_case("time") => {
                    bail!("WHERE {name}: a join has one time range; use time")
                }
                None if *data_type != Some(DataType::Tag) && self.is_unknown(name, None).await? => bail!(
                    "cannot find {name}: it does not start with a measurement in FROM, and is not a stored \
                     tag or field; for a tag that may be absent, add ::tag"
                ),
                _ => {}
            }
        }
        Ok(())
    }
}

fn is_total_of_one_member(expr: &Typed) -> bool {
    expr.function() == Some(Function::Total) && !has_several_members(&expr.args)
}

fn has_several_members<'a>(exprs: impl IntoIterator<Item = &'a Typed>) -> bool {
    let is_leaf = |it: &Typed| it.as_column().is_some() || is_total_of_one_member(it);
    let mut members =
        exprs.into_iter().flat_map(|it| it.find(is_leaf)).filter_map(|it| it.as_column()?.member);
    members.next().is_some_and(|first| members.any(|it| it != first))
}
