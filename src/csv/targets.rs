//! What each column becomes in each measurement. The server's tags and field types differ by measurement, so
//! one column of a file can have several targets.

use std::collections::HashMap;
use std::io;
use std::rc::Rc;

use tidemark_line_protocol::format::{put_field_key, put_measurement};
use tidemark_model::FieldType;
use tidemark_model::series_key::{escape_tag_into, unescape_tag};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128, xxh3_128_with_seed};

use crate::cell::{Mismatch, Shape, check_key, check_name};
use crate::error::{BadRow, Error, Example, Result};
use crate::options::Options;
use crate::row::{Role, Row, Table};
use crate::tag_list;

/// The memory for targets, and an estimate of what one takes besides its names.
const TARGETS_BYTES_MAX: usize = 48 << 20;
const TARGET_BYTES: usize = 512;

/// The tags and fields that a measurement already has.
#[derive(Debug, Clone, Default)]
pub struct Schema {
    pub tags: Vec<String>,
    /// A field has several entries if its type differs between shard groups.
    pub fields: Vec<(String, FieldType)>,
}

/// Returns the schema of a measurement. A check calls it once for each.
pub type Catalog<'a> = dyn FnMut(&str) -> io::Result<Schema> + 'a;

/// What has decided a role.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Origin {
    Flag,
    File,
    Server,
    Cells,
}

pub(crate) struct Target {
    pub measurement: String,
    pub name: String,
    /// `name`, escaped.
    pub key: Vec<u8>,
    pub role: Role,
    pub origin: Origin,
    pub existing_types: Vec<FieldType>,
    /// The first cell of each shape, and a bit for each of those shapes.
    examples: Vec<(Shape, Example)>,
    shapes: u16,
    /// True if the file says which columns are tags.
    pub are_tags_stated: bool,
    /// True if its table prints a tag in the same way, unless the query has grouped by it.
    pub may_be_tag: bool,
}

impl Target {
    pub(crate) fn observe(&mut self, shape: Shape, cell: &str, line: u64) {
        if self.shapes & 1 << shape as u16 == 0 {
            self.shapes |= 1 << shape as u16;
            self.examples.push((shape, Example::new(line, cell)));
        }
    }

    /// Returns the first cell that has one of these shapes.
    pub(crate) fn example(&self, shapes: &[Shape]) -> Option<&Example> {
        self.examples.iter().find(|(shape, _)| shapes.contains(shape)).map(|(_, example)| example)
    }
}

/// A measurement, the name of a column or field, and the role that the table gives it.
pub(crate) type Key<'a> = (&'a str, &'a str, Role);

#[derive(Default)]
pub(crate) struct Targets {
    /// In the order of their first rows.
    pub all: Vec<Target>,
    positions: HashMap<(u128, Role), usize>,
    bytes: usize,
}

fn hash((measurement, name, role): Key<'_>) -> (u128, Role) {
    (xxh3_128_with_seed(name.as_bytes(), xxh3_64(measurement.as_bytes())), role)
}

impl Targets {
    pub(crate) fn find(&self, key: Key<'_>) -> Option<usize> {
        self.positions.get(&hash(key)).copied()
    }

    pub(crate) fn add(&mut self, key: Key<'_>, schema: &Schema, options: &Options) -> Result<usize> {
        let (measurement, name, role) = key;
        self.bytes += TARGET_BYTES + 2 * (measurement.len() + name.len());
        if self.bytes > TARGETS_BYTES_MAX {
            return Err(Error::refusal("the file has too many measurements and fields: split it"));
        }
        let existing_types = Vec::from_iter(schema.fields.iter().filter(|it| it.0 == name).map(|it| it.1));
        let is_known_tag = schema.tags.iter().any(|tag| tag == name);
        let (role, origin) = match (role, options.type_of(name), &existing_types[..]) {
            (Role::Field(_) | Role::Literal | Role::Ignored, Some(field_type), _) => {
                (field_type.map_or(Role::Ignored, |field_type| Role::Field(Some(field_type))), Origin::Flag)
            }
            (Role::Tag, ..) if options.is_tag(name) => (role, Origin::Flag),
            (Role::LikelyTag, ..) | (Role::Field(None), _, []) if is_known_tag => (Role::Tag, Origin::Server),
            (Role::Field(None), _, [existing]) => (Role::Field(Some(*existing)), Origin::Server),
            (Role::Field(None), ..) => (role, Origin::Cells),
            _ => (role, Origin::File),
        };
        let mut escaped = Vec::new();
        put_field_key(&mut escaped, name.as_bytes());
        self.positions.insert(hash(key), self.all.len());
        self.all.push(Target {
            measurement: measurement.to_owned(),
            name: name.to_owned(),
            key: escaped,
            role,
            origin,
            existing_types,
            examples: Vec::new(),
            shapes: 0,
            are_tags_stated: false,
            may_be_tag: false,
        });
        Ok(self.all.len() - 1)
    }
}

/// The targets of the current row's columns. Consecutive rows usually share them.
#[derive(Default)]
pub(crate) struct Binding {
    table: Option<Rc<Table>>,
    measurement: String,
    field_name: String,
    /// `measurement`, escaped, and a hash of it and `field_name`.
    measurement_key: Vec<u8>,
    hash: u128,
    /// For each column, its position in [`Targets::all`].
    pub positions: Vec<usize>,
}

impl Binding {
    pub(crate) fn update(&mut self, row: Row<'_>, mut find: impl FnMut(Key<'_>) -> Result<usize>) -> Result {
        let (measurement, field_name) = (&*row.measurement(), &*row.field_name());
        let columns = &row.table.columns;
        let is_same = self.table.as_ref().is_some_and(|table| Rc::ptr_eq(table, row.table))
            && (row.table.measurement.is_some() || self.measurement == measurement);
        let value = row.table.field_and_value.map(|(_, value)| value);
        if !is_same {
            self.table = Some(Rc::clone(row.table));
            measurement.clone_into(&mut self.measurement);
            self.measurement_key.clear();
            put_measurement(&mut self.measurement_key, measurement.as_bytes());
            self.positions.clear();
            for (index, column) in columns.iter().enumerate() {
                let name = if Some(index) == value { field_name } else { &column.name };
                self.positions.push(find((measurement, name, column.role))?);
            }
        } else if let Some(value) = value.filter(|_| self.field_name != field_name) {
            self.positions[value] = find((measurement, field_name, columns[value].role))?;
        } else {
            return Ok(());
        }
        self.hash = xxh3_128_with_seed(&self.measurement_key, xxh3_64(field_name.as_bytes()));
        field_name.clone_into(&mut self.field_name);
        Ok(())
    }

    /// Replaces `line` with the row's series key. Returns a hash of the series and of the cell of `_field`,
    /// which does not depend on the order of the tags.
    pub(crate) fn put_series(
        &self,
        row: Row<'_>,
        targets: &Targets,
        line: &mut Vec<u8>,
    ) -> Result<u128, BadRow> {
        line.clone_from(&self.measurement_key);
        let mut hash = self.hash;
        // The header's names are distinct, so only a list of tags can repeat a key.
        let list = row.table.columns.iter().take(2).position(|column| column.role == Role::TagList);
        let mut keys = Vec::new();
        let mut put = |key: &[u8], value: &str| {
            if !value.is_empty() {
                let start = line.len();
                put_tag(line, key, value)?;
                hash = hash.wrapping_add(xxh3_128(&line[start..]));
                keys.extend(list.map(|_| xxh3_64(key)));
            }
            Ok(())
        };
        for (column, position) in self.positions.iter().enumerate() {
            let target = &targets.all[*position];
            let result = match target.role {
                Role::Tag | Role::LikelyTag => put(&target.key, &row.text(column)),
                Role::TagList => tag_list::split(&row.text(column), put_unescaped(&mut put)),
                _ => continue,
            };
            result.map_err(|mismatch| row.bad_cell(column, mismatch))?;
        }
        keys.sort_unstable();
        match list.filter(|_| keys.windows(2).any(|pair| pair[0] == pair[1])) {
            Some(column) => Err(row.bad_cell(column, Mismatch("repeats a tag"))),
            None => Ok(hash),
        }
    }
}

/// Appends a tag whose key is escaped already.
fn put_tag(line: &mut Vec<u8>, key: &[u8], value: &str) -> Result<(), Mismatch> {
    line.push(b',');
    line.extend_from_slice(key);
    line.push(b'=');
    // Most values have nothing to check or to escape.
    if value.bytes().all(|byte| byte > b',' && byte != b'=' && byte != b'\\') {
        line.extend_from_slice(value.as_bytes());
    } else {
        check_name(value)?;
        escape_tag_into(line, value.as_bytes());
    }
    Ok(())
}

type Put<'a> = dyn FnMut(&[u8], &str) -> Result<(), Mismatch> + 'a;

fn put_unescaped(put: &mut Put<'_>) -> impl FnMut(&str, &str) -> Result<(), Mismatch> {
    |key, value| {
        let (key, value) = (unescape_tag(key.as_bytes()), unescape_tag(value.as_bytes()));
        let (key, value) = (String::from_utf8_lossy(&key), String::from_utf8_lossy(&value));
        check_key(&key).map_err(|_| Mismatch("has an invalid tag key"))?;
        let mut escaped = Vec::new();
        escape_tag_into(&mut escaped, key.as_bytes());
        put(&escaped, &value)
    }
}
