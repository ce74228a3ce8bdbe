//! Compiles a row layout into a *plan*: the operations that extract the selected fields from its rows.
//!
//! Adjacent unselected fields are skipped together, and nothing follows the last selected field. Plans refer
//! to the columns of one output, so they are discarded when that gets other columns.

use std::ops::Range;
use std::rc::Rc;

use hashbrown::{HashMap, HashTable};
use tidemark_model::FieldType;
use xxhash_rust::xxh3::xxh3_64;

use crate::data::{Column, Field, Rows, versions};
use crate::index::active::{RowLayout, RowLayoutPosition, are_equal};

/// Maximum number of operations to retain, in case every row has a different row layout.
const OPERATIONS_MAX: usize = 4096;

#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    SkipBytes(usize),
    SkipVarints(usize),
    SkipString,
    /// Appends the row layout's `field` to the output's `column`.
    Read {
        field: usize,
        column: usize,
    },
    /// Appends the version that the batch number stands for.
    ReadVersion {
        column: usize,
    },
}

#[derive(Debug, Clone)]
pub(super) struct Plan {
    operations: Range<usize>,
    /// The number of columns that the output must have.
    pub width: usize,
    pub reads_strings: bool,
}

#[derive(Debug, Default)]
pub(super) struct Planner {
    /// The selected field names, or `None` for all, and their indexes in name order.
    selected: Option<Vec<Vec<u8>>>,
    by_name: Vec<usize>,
    plans: HashMap<RowLayoutPosition, Plan>,
    operations: Vec<Operation>,
    /// The row layout and `with_versions` of the only plan, if that plan created all the columns.
    only_layout: Option<(Rc<RowLayout>, bool)>,
    /// The output's columns by the hash of their name. Updated lazily.
    columns: HashTable<usize>,
    /// Whether two columns may have the same name.
    has_mixed_types: bool,
}

impl Planner {
    pub(super) fn select(&mut self, names: Option<&[Vec<u8>]>) {
        if self.selected.as_deref() != names {
            (self.selected, self.only_layout) = (names.map(<[_]>::to_vec), None);
            let names = names.unwrap_or_default();
            self.by_name = (0..names.len()).collect();
            self.by_name.sort_unstable_by_key(|&at| &names[at]);
        }
    }

    /// Discards all plans, and adopts the columns of `out`.
    pub(super) fn reset(&mut self, out: &Rows) {
        self.plans.clear();
        self.operations.clear();
        self.columns.clear();
        (self.only_layout, self.has_mixed_types) = (None, !out.fields.is_empty());
    }

    /// Prepares for a part that starts with a row of `layout`. Keeps the plan and the columns of `out`, which
    /// must be empty, if the previous part had exactly the same fields.
    pub(super) fn begin_part(
        &mut self,
        position: RowLayoutPosition,
        layout: &Rc<RowLayout>,
        with_versions: bool,
        out: &mut Rows,
    ) {
        if !self.is_ready_for(layout, with_versions, out) {
            out.fields.clear();
            out.columns.clear();
            self.reset(out);
        } else if !self.plans.contains_key(&position) {
            // Each shard numbers its row layouts independently.
            let plan = self.plans.drain().next();
            self.plans.extend(plan.map(|(_, plan)| (position, plan)));
        }
    }

    fn is_ready_for(&self, layout: &Rc<RowLayout>, with_versions: bool, out: &Rows) -> bool {
        let is_same = |other: &Rc<RowLayout>| Rc::ptr_eq(other, layout) || other.fields == layout.fields;
        let mut columns = out.fields.iter().zip(&out.columns);
        let mut is_next = |expected: &Field| {
            columns.next().is_some_and(|(field, column)| {
                field.field_type == expected.field_type
                    && column.field_type() == expected.field_type
                    && are_equal(&field.name, &expected.name)
            })
        };
        self.only_layout.as_ref().is_some_and(|only| is_same(&only.0) && only.1 == with_versions)
            && self.operations.iter().all(|operation| match *operation {
                Operation::Read { field, .. } => is_next(&layout.fields[field]),
                Operation::ReadVersion { .. } => is_next(&versions::row_version_field()),
                _ => true,
            })
            && columns.next().is_none()
            && out.fields.len() == out.columns.len()
    }

    /// Returns whether all rows of the part have used the same plan.
    pub(super) fn has_one_plan(&self) -> bool {
        self.only_layout.is_some()
    }

    #[inline]
    pub(super) fn get(&self, position: RowLayoutPosition) -> Option<Plan> {
        self.plans.get(&position).cloned()
    }

    pub(super) fn operations(&self, plan: &Plan) -> &[Operation] {
        &self.operations[plan.operations.clone()]
    }

    /// Compiles a plan for an output with the given fields. Before compiling another, the caller must call
    /// [`add_columns`](Self::add_columns) or [`reset`](Self::reset).
    pub(super) fn compile(
        &mut self,
        position: RowLayoutPosition,
        layout: &Rc<RowLayout>,
        with_versions: bool,
        existing: &[Field],
    ) -> Plan {
        self.only_layout =
            (existing.is_empty() && self.plans.is_empty()).then(|| (layout.clone(), with_versions));
        if self.operations.len() + self.plans.len() > OPERATIONS_MAX {
            self.plans.clear();
            self.operations.clear();
        }
        let start = self.operations.len();
        let mut plan = Plan { operations: start..start, width: existing.len(), reads_strings: false };
        for (at, field) in layout.fields.iter().enumerate() {
            if self.is_selected(&field.name) {
                let column = self.column_for(field, existing, &mut plan.width);
                self.operations.push(Operation::Read { field: at, column });
                plan.operations.end = self.operations.len();
                plan.reads_strings |= field.field_type == FieldType::String;
                continue;
            }
            let skip = match field.field_type {
                FieldType::Float => Operation::SkipBytes(8),
                FieldType::Boolean => Operation::SkipBytes(1),
                FieldType::Integer | FieldType::Unsigned => Operation::SkipVarints(1),
                FieldType::String => Operation::SkipString,
            };
            match (self.operations[start..].last_mut(), skip) {
                (Some(Operation::SkipBytes(count)), Operation::SkipBytes(more))
                | (Some(Operation::SkipVarints(count)), Operation::SkipVarints(more)) => *count += more,
                _ => self.operations.push(skip),
            }
        }
        if with_versions {
            let column = self.column_for(&versions::row_version_field(), existing, &mut plan.width);
            self.operations.push(Operation::ReadVersion { column });
            plan.operations.end = self.operations.len();
        }
        self.operations.truncate(plan.operations.end);
        self.plans.insert(position, plan.clone());
        plan
    }

    /// Adds the columns that a new plan needs, each with capacity for `rows` rows.
    pub(super) fn add_columns(&self, plan: &Plan, layout: &RowLayout, rows: usize, out: &mut Rows) {
        out.fields.reserve(plan.width - out.fields.len());
        out.columns.reserve(plan.width - out.columns.len());
        for operation in self.operations(plan) {
            let field = match *operation {
                Operation::Read { field, column } if column == out.fields.len() => {
                    layout.fields[field].clone()
                }
                Operation::ReadVersion { column } if column == out.fields.len() => {
                    versions::row_version_field()
                }
                _ => continue,
            };
            let mut column = Column::empty(field.field_type);
            column.reserve(rows);
            out.columns.push(column);
            out.fields.push(field);
        }
    }

    /// Truncates the fields that a plan reads to `rows` rows, whatever their types.
    pub(super) fn truncate_fields(&mut self, plan: &Plan, rows: usize, out: &mut Rows) {
        let mut truncate = |at: usize| {
            if out.columns[at].len() > rows {
                out.columns[at].truncate(rows);
            }
        };
        for operation in &self.operations[plan.operations.clone()] {
            let Operation::Read { column, .. } = *operation else { continue };
            if self.has_mixed_types {
                columns_named(&mut self.columns, &out.fields, &out.fields[column].name)
                    .for_each(&mut truncate);
            } else {
                truncate(column);
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Operation>() * self.operations.capacity()
            + self.plans.allocation_size()
            + self.columns.allocation_size()
    }

    fn is_selected(&self, name: &Vec<u8>) -> bool {
        self.selected
            .as_ref()
            .is_none_or(|names| self.by_name.binary_search_by_key(&name, |&at| &names[at]).is_ok())
    }

    /// Returns the existing column of a field, or else counts a new one in `width`.
    fn column_for(&mut self, field: &Field, existing: &[Field], width: &mut usize) -> usize {
        for column in columns_named(&mut self.columns, existing, &field.name) {
            if existing[column].field_type == field.field_type {
                return column;
            }
            self.has_mixed_types = true;
        }
        *width += 1;
        *width - 1
    }
}

/// Brings `table` up to date with `fields`, and returns the indexes of those with this name.
fn columns_named(table: &mut HashTable<usize>, fields: &[Field], name: &[u8]) -> impl Iterator<Item = usize> {
    let hash = |at: &usize| xxh3_64(&fields[*at].name);
    for at in table.len()..fields.len() {
        table.insert_unique(hash(&at), at, hash);
    }
    table.iter_hash(xxh3_64(name)).copied().filter(move |at| fields[*at].name == name)
}
