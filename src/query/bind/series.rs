//! Binds the clauses that form and order the series of the result: computed tags and SORDER BY.

use tidemark_influxql::ast::{Fill, VarRef};
use tidemark_influxql::truncate_for_error;

use super::expr::Position;
use super::names::Role;
use super::numbers::exact_type;
use super::scope::{Scope, contains};
use super::tree::{BoundSelect, ComputedTag, InputColumn, Relation, SeriesKey, Typed};
use super::types::{Type, Types};
use crate::compile::columns::field_name;
use crate::compile::walk::{as_name, references};
use crate::error::{QueryError, Result, bail};

impl Scope<'_> {
    /// Binds the computed tags, and adds them to the GROUP BY tags. The sources and the expressions on points
    /// must be bound first, because they do not see these names.
    pub(super) async fn bind_computed_tags(&mut self) -> Result<()> {
        let written = &self.select.statement.computed_tags;
        for tag in written {
            let (name, at) = (field_name(tag), Position::new(Role::Selected).in_expression());
            let is_read = written.iter().flat_map(|it| references(&it.expr)).any(|it| it.name == name);
            if contains(&self.dimensions, &name) && !is_read {
                bail!(
                    "GROUP BY {tag} would replace the stored tag {name}; to keep its values, use coalesce()"
                );
            }
            let value = self.bind_expr(&tag.expr, at).await?;
            if !self.joined.is_empty() && value.columns().any(|column| column.kind != Type::Tag) {
                bail!("GROUP BY {tag}: a join needs unqualified tags");
            }
            self.report_mismatches(&tag.expr).await?;
            let renamed = as_name(&tag.expr).filter(|_| value.kind == Type::Tag).map(|it| it.name.clone());
            self.computed_tags.push(ComputedTag {
                name,
                renamed,
                value: Typed { kind: exact_type(&value), ..value },
            });
        }
        self.dimensions.extend(written.iter().map(field_name));
        self.dimensions.sort();
        self.dimensions.dedup();
        Ok(())
    }

    /// Returns whether `AS *` reads a field once for each of its types. A window then has a value only in the
    /// types of its own points.
    pub(super) fn reads_each_type(&self) -> bool {
        let select = self.select;
        select.is_copy
            && select.keeps_names
            && select.fill == Fill::None
            && !select.reads_earlier_points
            && self.sources.len() == 1
    }

    /// Fails if a copy would read a field in only one of its `types`.
    pub(super) fn check_copied(&self, name: &str, types: Types, role: Role) -> Result<()> {
        let is_copy = self.levels().any(|it| it.select.is_copy);
        let types = types.filter(|it| is_copy && it.is_field());
        let types = match role {
            // Arithmetic may read integers as floats, but a selected value must stay exact.
            Role::Argument(function) if !function.is_selector() => types.distinct_fields(),
            _ => Vec::from_iter(types.iter()),
        };
        if let [first, second, ..] = types[..] {
            return Err(QueryError::MixedTypes(truncate_for_error(format!(
                "INTO cannot copy {name}, which has the types {} and {}; copy their time ranges or \
                 measurements separately, or choose one with a cast",
                first.name(),
                second.name()
            ))));
        }
        Ok(())
    }

    /// Returns whether a computed tag is this stored tag under another name.
    pub(super) fn is_renamed(&self, tag: &str) -> bool {
        let names = self.select.statement.computed_tags.iter().filter_map(|it| as_name(&it.expr));
        names.filter(|it| it.name == tag).any(|it| match it.data_type {
            None => !self.types(tag, None).has_field(),
            cast => cast == Type::Tag.cast(),
        })
    }

    /// Returns the type in which a GROUP BY tag is sorted and compared.
    pub(super) fn type_of_tag(&self, name: &str) -> Type {
        let computed = self.computed_tags.iter().find(|it| it.name == name && it.value.kind.is_number());
        computed.map_or(Type::Tag, |it| it.value.kind)
    }

    /// Returns the keys of SORDER BY. Without any, computed tags need keys wherever their order shows.
    pub(super) async fn bind_series_order(&mut self) -> Result<Vec<(SeriesKey<Typed>, bool)>> {
        let (statement, mut keys) = (&self.select.statement, Vec::new());
        let values = statement.series_order.iter().filter(|key| as_name(&key.expr).is_none());
        let is_output = |var: &VarRef| {
            let column = self.named_fields.get(&var.name).map(|at| &self.fields[*at]);
            column.is_some_and(|it| it.columns().all(|it| it.name != var.name))
                && self.types(&var.name, None).is_empty()
        };
        let ranks_rows = values.flat_map(|key| references(&key.expr)).any(is_output);
        self.is_ranking_rows = ranks_rows;
        for key in &statement.series_order {
            let bound = match as_name(&key.expr) {
                None => {
                    let at = Position { is_strict: true, ..Position::new(Role::Selected) };
                    SeriesKey::Value(self.bind_expr(&key.expr, at).await?)
                }
                Some(tag) if self.is_grouped(&tag.name) || !self.has_data() => self.tag_key(&tag.name),
                Some(other) => bail!("{other} in SORDER BY is neither an aggregate nor a GROUP BY tag"),
            };
            self.report_mismatches(&key.expr).await?;
            keys.push((bound, key.ascending));
        }
        let shows_numbers = self.outer.is_none()
            && statement.target.is_none()
            && self.computed_tags.iter().any(|it| it.value.kind.is_number());
        let limits_groups = !self.computed_tags.is_empty() && (statement.slimit, statement.soffset) != (0, 0);
        if keys.is_empty() && (shows_numbers || limits_groups) && !statement.sorts_by_values() {
            let tags = self.dimensions.iter().map(|name| self.tag_key(name));
            keys.extend([SeriesKey::Name].into_iter().chain(tags).map(|key| (key, self.select.ascending)));
        }
        Ok(keys)
    }

    /// Binds a name in a SORDER BY that reads the rows of the result.
    pub(super) fn bind_ranked_column(&self, var: &VarRef) -> Result<Typed> {
        let Some(&at) = self.named_fields.get(&var.name) else {
            bail!("SORDER BY cannot read both output columns and {var}; select it too, and use its column");
        };
        let kind = Type::of_cast(var.data_type).unwrap_or(self.fields[at].kind);
        Ok(Typed::column(InputColumn::new(&var.name, kind, vec![(0, at as u32)])))
    }

    fn tag_key(&self, name: &str) -> SeriesKey<Typed> {
        SeriesKey::Tag(name.to_owned(), self.type_of_tag(name))
    }
}

impl BoundSelect {
    /// Fails if INTO one measurement would let the points of one source overwrite those of another.
    pub(super) fn check_single_result_name(&self) -> Result<()> {
        if self.result_names().windows(2).any(|pair| pair[0] != pair[1]) {
            bail!("the points of several measurements could overwrite each other; use :MEASUREMENT in INTO");
        }
        Ok(())
    }

    fn result_names(&self) -> Vec<&Vec<u8>> {
        let names = self.sources.iter().flat_map(|source| match &source.relation {
            Relation::Measurement(stored) => vec![&stored.schema.measurement],
            Relation::Subquery(inner) => inner.result_names(),
        });
        self.join_name.as_ref().map_or_else(|| names.collect(), |name| vec![name])
    }
}
