//! Reads the whole input, and makes a plan or refuses it.
//!
//! One pass usually suffices. A second is needed if a late row settles the format of the times, and more if
//! the rows of a series are not in order.

use std::collections::HashMap;
use std::rc::Rc;

use tidemark_model::FieldType;

use crate::cell::Shape;
use crate::convert::storable;
use crate::error::{Error, Example, Result, excerpt};
use crate::intervals::Intervals;
use crate::local_time::{Instant, resolve};
use crate::options::{Options, flag, list_flag};
use crate::order::Order;
use crate::plan::Plan;
use crate::records::{Dialect, Open, Text};
use crate::row::{Column, Role, Row, Table, TimeCache};
use crate::tables::Tables;
use crate::tag_list::TagLists;
use crate::targets::{Binding, Catalog, Schema, Target, Targets};
use crate::time_detector::TimeDetector;
use crate::time_format::{ISO_DATE, Stamp, TimeFormat};
use crate::{cell, dialect, duplicates, types};

/// The most causes that a refusal lists.
const NEEDS_MAX: usize = 20;

/// Returns the plan for the input, or [`Error::Refused`] with every flag that is known to be missing.
pub fn check(open: &mut Open<'_>, options: &Options, catalog: &mut Catalog<'_>) -> Result<Plan> {
    let dialect = dialect::detect(open()?, options)?;
    let mut schemas = Schemas { catalog, known: HashMap::new() };
    let mut survey = Survey::new(options, dialect, TimeDetector::new(options));
    survey.read(open, &mut schemas)?;
    if std::mem::take(&mut survey.detector.has_changed) {
        survey = Survey::new(options, dialect, survey.detector);
        survey.read(open, &mut schemas)?;
    }
    let turns = survey.order.finish(survey.has_offsets);
    let time_format = survey.detector.finish(&mut survey.needs);
    survey.check_interval(time_format.as_ref().map(|(format, _)| format));
    types::decide(&mut survey.targets.all, options, dialect.separator, &mut survey.needs);
    // The rows of a rejects file have been checked with the other rows of their source.
    survey.needs.extend(survey.tag_lists.need().filter(|_| !survey.text.is_rejects));
    survey.check_name_column();
    survey.check_named_columns();
    if !survey.needs.is_empty() {
        return Err(refusal(survey.needs));
    }
    let warnings = survey.warnings();
    let offset = survey.intervals.reading();
    let Survey { text, time_columns, zone, targets, order, rows, is_annotated, .. } = survey;
    let time_columns = time_columns.unwrap_or_default();
    let plan = Plan {
        options: options.clone(),
        dialect,
        text,
        time_format,
        time_columns,
        zone,
        offset,
        targets,
        turns,
        warnings,
    };
    if order.may_have_duplicates && !options.keep_last && !is_annotated {
        duplicates::check(open, &plan, rows, duplicates::VALUES_MAX)?;
    }
    Ok(plan)
}

fn refusal(needs: Vec<String>) -> Error {
    let mut distinct = Vec::new();
    needs.into_iter().for_each(|need| add_need(&mut distinct, need));
    Error::Refused(distinct)
}

fn add_need(needs: &mut Vec<String>, need: String) {
    if needs.len() < NEEDS_MAX && !needs.contains(&need) {
        needs.push(need);
    }
}

/// Records what a cell shows about its target's type.
#[inline]
fn observe(target: &mut Target, row: Row<'_>, column: usize, options: &Options) {
    let may_be_string = matches!(target.role, Role::Field(None | Some(FieldType::String)));
    let is_open = match target.role {
        Role::Field(field_type) => !matches!(field_type, Some(FieldType::String | FieldType::Boolean)),
        role => role == Role::LikelyTag,
    };
    if !is_open && !may_be_string {
        return;
    }
    let text = row.cell(column);
    let shape = match is_open && !cell::is_missing(text) {
        true => cell::shape(text, options.decimal_comma),
        false if !may_be_string || !text.trim_ascii().is_empty() => return,
        false if row.is_blank_string(column) => Shape::Text,
        false if text.is_empty() && row.may_hide_string(column) => Shape::Empty,
        false => return,
    };
    target.observe(shape, text, row.record.first_line);
}

struct Schemas<'a, 'b> {
    catalog: &'a mut Catalog<'b>,
    known: HashMap<String, Schema>,
}

impl Schemas<'_, '_> {
    fn get(&mut self, measurement: &str) -> Result<&Schema> {
        if !self.known.contains_key(measurement) {
            // The name is empty while `-measurement` is missing.
            let schema =
                if measurement.is_empty() { Ok(Schema::default()) } else { (self.catalog)(measurement) };
            self.known.insert(measurement.to_owned(), schema.map_err(Error::Catalog)?);
        }
        Ok(&self.known[measurement])
    }
}

/// The evidence of one pass.
struct Survey<'a> {
    options: &'a Options,
    dialect: Dialect,
    needs: Vec<String>,
    text: Text,
    detector: TimeDetector,
    targets: Targets,
    tag_lists: TagLists,
    order: Order,
    rows: u64,
    /// The columns that flags name, and that no table has had so far.
    unseen_columns: Vec<&'a String>,
    time_columns: Option<Vec<String>>,
    zone: Option<String>,
    is_annotated: bool,
    has_offsets: bool,
    intervals: Intervals,
    /// The first measurement that `-measurement` replaces.
    replaced: Option<String>,
    /// True once `needs` has an entry about the zone, or about `replaced`.
    has_zone_need: bool,
    has_measurement_need: bool,
    table: Option<Rc<Table>>,
    binding: Binding,
    times: TimeCache<Option<(Stamp, Option<Instant>)>>,
    series_key: Vec<u8>,
}

impl<'a> Survey<'a> {
    fn new(options: &'a Options, dialect: Dialect, detector: TimeDetector) -> Self {
        let titles =
            format!("the header seems to be in line {}: add -skip {}", dialect.skip + 1, dialect.skip);
        Self {
            options,
            dialect,
            needs: Vec::from_iter((options.skip.is_none() && dialect.skip > 0).then_some(titles)),
            text: Text::default(),
            detector,
            targets: Targets::default(),
            tag_lists: TagLists::default(),
            order: Order::default(),
            rows: 0,
            unseen_columns: options.named_columns().collect(),
            time_columns: None,
            zone: None,
            is_annotated: true,
            has_offsets: false,
            intervals: Intervals::default(),
            replaced: None,
            has_zone_need: false,
            has_measurement_need: false,
            table: None,
            binding: Binding::default(),
            times: TimeCache::new(),
            series_key: Vec::new(),
        }
    }

    fn read(&mut self, open: &mut Open<'_>, schemas: &mut Schemas<'_, '_>) -> Result {
        let mut tables = Tables::new(open()?, self.dialect, self.options);
        loop {
            match tables.next().and_then(|row| row.map(|row| self.add_row(row, schemas)).transpose()) {
                Ok(Some(())) => {}
                Ok(None) => break,
                Err(Error::Refused(causes)) => return Err(refusal([self.needs.clone(), causes].concat())),
                Err(error) => return Err(error),
            }
        }
        self.text = tables.records.text;
        Ok(())
    }

    fn warnings(&self) -> Vec<String> {
        let has_apostrophes = self.table.as_ref().is_some_and(|table| table.has_apostrophes);
        let warnings = [
            self.tag_lists.warning(),
            types::warn_of_tags(&self.targets.all, self.options, has_apostrophes),
            types::warn_of_empty_cells(&self.targets.all),
        ];
        warnings.into_iter().flatten().collect()
    }

    fn add_table(&mut self, table: &Rc<Table>) {
        table.needs.iter().for_each(|need| add_need(&mut self.needs, need.clone()));
        self.unseen_columns.retain(|name| table.columns.iter().all(|column| column.name != **name));
        let names =
            Vec::from_iter(table.time_columns.iter().map(|column| table.columns[*column].name.clone()));
        if *self.time_columns.get_or_insert_with(|| names.clone()) != names {
            self.time_columns = Some(Vec::new());
        }
        self.is_annotated &= table.is_annotated;
        self.table = Some(Rc::clone(table));
    }

    /// Adds a row's evidence. A row without the right cells or a time, such as a footer, gives none.
    fn add_row(&mut self, row: Row<'_>, schemas: &mut Schemas<'_, '_>) -> Result {
        if self.table.as_ref().is_none_or(|table| !Rc::ptr_eq(table, row.table)) {
            self.add_table(row.table);
        }
        if row.check().is_err() {
            return Ok(());
        }
        let time = self.times.get(row, |text| {
            let stamp = match &row.table.time_format {
                Some(format) => format.read(text),
                None => self.detector.read(text, row.record.first_line),
            };
            stamp.map(|stamp| (stamp, resolve(stamp, row.table.zone.as_ref())))
        });
        let Some((stamp, instant)) = time else { return Ok(()) };
        self.rows += 1;
        let (targets, options) = (&mut self.targets, self.options);
        self.binding.update(row, |key| match targets.find(key) {
            Some(position) => Ok(position),
            None => targets.add(key, schemas.get(key.0)?, options),
        })?;
        self.add_cells(row);
        self.check_measurement(row);
        self.add_time(row, stamp, instant)
    }

    fn add_cells(&mut self, row: Row<'_>) {
        let mut are_tags_stated = row.table.is_annotated;
        // A result has at least one field.
        let may_have_tags = row.table.is_influx_1 && row.table.width_min > row.table.time_columns[0] + 2;
        for (column, position) in self.binding.positions.iter().enumerate() {
            let target = &mut self.targets.all[*position];
            // Tidemark's own CSV has its tags before its fields.
            are_tags_stated |= match row.table.columns[column].role {
                Role::TagList => {
                    self.tag_lists.add(row, column, *position);
                    !row.cell(column).is_empty()
                }
                role => role == Role::LikelyTag,
            };
            target.are_tags_stated |= are_tags_stated;
            target.may_be_tag |= may_have_tags;
            observe(target, row, column, self.options);
        }
    }

    /// Checks that `-measurement` does not merge rows that the file tells apart.
    fn check_measurement(&mut self, row: Row<'_>) {
        let Some(column) = row.table.measurement_column.filter(|_| row.table.measurement.is_some()) else {
            return;
        };
        let name = &*row.text(column);
        let first = self.replaced.get_or_insert_with(|| name.to_owned());
        if first != name && !std::mem::replace(&mut self.has_measurement_need, true) {
            self.needs.push(format!(
                "-measurement would merge {} and {}: omit it, or keep them apart with {}",
                excerpt(first),
                Example::new(row.record.first_line, name),
                list_flag("tags", [&row.table.columns[column].name])
            ));
        }
    }

    /// Checks that `-measurement` does not drop a column of a plain file that happens to be called `name`.
    fn check_name_column(&mut self) {
        let (Some(table), Some(name)) = (&self.table, &self.replaced) else { return };
        let is_name = |column: &&Column| column.name == "name";
        let may_be_plain = !table.is_annotated
            && table.columns.iter().all(|column| column.role != Role::TagList)
            && table.columns.iter().filter(is_name).map(|column| column.role).eq([Role::Measurement]);
        if may_be_plain && !self.has_measurement_need && self.options.measurement.as_ref() != Some(name) {
            // `-tags` turns the likely tags that it omits into fields.
            let is_tag = |it: &&Column| is_name(it) || matches!(it.role, Role::Tag | Role::LikelyTag);
            self.needs.push(format!(
                "-measurement would replace {} in column \"name\": add -types name=ignore or {}",
                excerpt(name),
                list_flag("tags", table.columns.iter().filter(is_tag).map(|column| &column.name))
            ));
        }
    }

    fn add_time(&mut self, row: Row<'_>, stamp: Stamp, instant: Option<Instant>) -> Result {
        let (line, zone) = (row.record.first_line, row.table.zone.as_ref());
        if let Stamp::Utc(utc) = stamp {
            self.has_offsets = true;
            self.add_offset(row, utc);
        } else if self.zone.is_none() {
            self.zone = zone.map(|zone| zone.name.clone());
        }
        let (time, change) = match instant {
            Some(Instant::Unique(time)) => (time, None),
            Some(Instant::Repeated { first, change, .. }) => (first, Some(change)),
            _ if std::mem::replace(&mut self.has_zone_need, true) => return Ok(()),
            _ => {
                let time = Example::new(line, row.time(&mut String::new()));
                self.needs.push(match zone {
                    None => format!("the time {time} has no offset: add -zone, such as Europe/Berlin or UTC"),
                    Some(zone) => format!(
                        "the time {time} does not exist in {}, whose clocks skip it: if the source ignores \
                         summer time, give its offset, as in -zone +01:00",
                        zone.name
                    ),
                });
                return Ok(());
            }
        };
        match (self.binding.put_series(row, &self.targets, &mut self.series_key), storable(time)) {
            (Ok(series), Some(time)) => self.order.add(series, time, change, line),
            _ => Ok(()),
        }
    }

    fn add_offset(&mut self, row: Row<'_>, utc: i128) {
        let format = row.table.time_format.as_ref().or(self.options.time_format.as_ref());
        let is_stated = || format.is_some_and(TimeFormat::states_offset);
        self.intervals.add(row.time(&mut String::new()), utc, row.record.first_line, is_stated);
    }

    fn check_interval(&mut self, format: Option<&TimeFormat>) {
        let Some(time) = self.intervals.suspect() else { return };
        let pattern = match format {
            Some(TimeFormat::Pattern { text, .. }) => text,
            _ => ISO_DATE,
        };
        self.needs.push(format!(
            "the time {time} may be an interval: remove its end, or add {} if that is an offset from UTC",
            flag("time-format", &format!("{pattern}%z"))
        ));
    }

    /// Checks that the flags name no unknown column. A rejects file may lack some tables of its source.
    fn check_named_columns(&mut self) {
        let Some(table) = self.table.as_ref().filter(|_| !self.text.is_rejects) else { return };
        for name in &self.unseen_columns {
            if self.targets.all.iter().all(|target| target.name != **name) {
                let columns = Vec::from_iter(table.columns.iter().take(50).map(|it| excerpt(&it.name)));
                self.needs.push(format!("there is no column {name:?}, only {}", columns.join(", ")));
            }
        }
    }
}
