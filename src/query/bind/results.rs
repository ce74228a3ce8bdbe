//! Binds HAVING and ORDER BY, whose names refer to the rows of the result. What they need and the query does
//! not select becomes a hidden output column.

use tidemark_influxql::ast::{DataType, VarRef};

use super::names::{Reference, Role};
use super::scope::Scope;
use super::tree::{Node, SortKey, Typed};
use super::types::Type;
use crate::error::{Result, bail};
use crate::functions::table::Function;

impl Scope<'_> {
    fn hide(&mut self, field: Typed) -> usize {
        *self.hidden_fields.entry(field).or_insert_with_key(|field| {
            self.fields.push(field.clone());
            self.fields.len() - 1
        })
    }

    /// Returns a reference to a hidden column that holds `field`.
    pub(super) fn hidden_output(&mut self, field: Typed) -> Typed {
        let kind = field.kind;
        Typed::leaf(Node::Output(self.hide(field)), kind)
    }

    /// Returns the output column, or else the GROUP BY tag, that a name refers to.
    fn find_result(&mut self, var: &VarRef, clause: &str) -> Result<Option<usize>> {
        let is_meant = match var.data_type {
            None => |_| true,
            Some(DataType::Tag) => |kind: Type| !kind.is_field(),
            Some(DataType::AnyField) => |kind| kind != Type::Tag,
            Some(_) => bail!("{var} is not supported in {clause}; use an alias"),
        };
        let column = self.named_fields.get(&var.name).copied().filter(|at| is_meant(self.fields[*at].kind));
        if column.is_none() && is_meant(Type::Tag) && self.is_grouped(&var.name) {
            let tag = Typed::leaf(Node::GroupTag(var.name.clone()), self.type_of_tag(&var.name));
            return Ok(Some(self.hide(tag)));
        }
        Ok(column)
    }

    /// Fails for a name that is not in the result, unless other data could put it there.
    fn unknown_result(&mut self, var: &VarRef, clause: &str, may_be_any_tag: bool) -> Result<usize> {
        let depends_on_data = may_be_any_tag
            || self.select.has_field_wildcard
            || self.levels().any(|scope| scope.select.has_dimension_wildcard);
        if !depends_on_data || (self.has_data() && !self.named_fields.is_empty()) {
            bail!("{} in {clause} is neither an output column nor a GROUP BY tag", var.name);
        }
        Ok(self.hide(Typed::call(Function::Case, Vec::new())))
    }

    /// Binds a name in HAVING.
    pub(super) fn bind_result(&mut self, var: &VarRef) -> Result<Typed> {
        let at =
            self.find_result(var, "HAVING")?.map_or_else(|| self.unknown_result(var, "HAVING", false), Ok)?;
        Ok(Typed::leaf(Node::Output(at), self.fields[at].kind))
    }

    pub(super) async fn bind_order(&mut self) -> Result<Vec<SortKey>> {
        let (select, mut order) = (self.select, Vec::new());
        for field in &select.statement.sort_fields {
            let column = match field.name.clone().filter(|name| name != "time" && *name != select.time_name) {
                None => None,
                Some(name) => Some(self.sort_column(&VarRef { name, data_type: field.data_type }).await?),
            };
            order.push(SortKey { column, ascending: field.ascending });
        }
        Ok(order)
    }

    async fn sort_column(&mut self, written: &VarRef) -> Result<usize> {
        if let Some(at) = self.find_result(written, "ORDER BY")? {
            return Ok(at);
        }
        // A query without aggregates can be sorted by any tag.
        if self.select.is_raw && written.data_type != Some(DataType::AnyField) {
            let (name, role) = (written.name.as_str(), Role::Selected);
            let reference = Reference { written, name, member: None, role, reads_earlier_points: false };
            let (tag, types) = (self.bind_name(reference).await?, self.types(name, None));
            let is_tag = types.has_tag()
                || (types.is_empty() && self.is_subquery_column(name))
                || self.types_elsewhere(name, None).await?.has_tag();
            if is_tag && !tag.kind.is_field() {
                return Ok(self.hide(tag));
            }
        }
        self.unknown_result(written, "ORDER BY", self.select.is_raw)
    }
}
