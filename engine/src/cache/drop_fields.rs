//! Removes fields from cached rows. The other values keep their versions and their order of arrival.

use std::rc::Rc;

use hashbrown::HashMap;

use super::Cache;
use crate::data::{FieldSet, Version};
use crate::index::active::{ActiveIndex, SeriesIndex};

impl Cache {
    /// Removes `fields` from the rows of a series, and the rows that have no other field. If `before` is set,
    /// changes only rows with a lower version.
    pub(crate) fn drop_fields(
        &mut self,
        index: &mut ActiveIndex,
        position: SeriesIndex,
        fields: &FieldSet,
        before: Option<Version>,
    ) {
        if self.row_count(position) == 0 {
            return;
        }
        let (mut old_layouts, mut retained, mut is_changed) = (Vec::new(), Vec::new(), false);
        let mut new_layouts = HashMap::new();
        self.for_each_row(self.lists[position], |old, timestamp, values| {
            old_layouts.push(old);
            let layout = Rc::clone(&index.layouts()[old as usize]);
            let new = *new_layouts.entry(old).or_insert_with(|| index.layout_without(&layout, fields));
            if new == Some(old) || before.is_some() && self.version_of(&layout, values) >= before {
                return retained.push((old, timestamp, values.to_vec()));
            }
            is_changed = true;
            if let Some(new) = new {
                retained.push((new, timestamp, fields.remove_from_row(layout.field_refs(), values)));
            }
        });
        if is_changed {
            let is_marker = |layout: &u32| index.layouts()[*layout as usize].is_marker();
            self.marker_layouts.extend(new_layouts.into_values().flatten().filter(is_marker));
            self.replace_rows(position, old_layouts, retained);
        }
    }
}
