//! Decides the types and the decimal mark from the cells of the whole file.
//!
//! A new field is a float if all its cells are numbers, a boolean if all are booleans, and a string if none
//! is a number. Anything else needs `-types`, so that a type never depends on how many cells agree.

use std::collections::BTreeSet;

use tidemark_model::FieldType;

use crate::cell::Shape::{self, *};
use crate::cell::check_key;
use crate::error::excerpt;
use crate::options::{Options, list_flag};
use crate::row::Role;
use crate::targets::{Origin, Target};

const NUMBERS: [Shape; 7] = [Whole, Long, Padded, Point, Comma, PointOrGroup, CommaOrGroup];

/// Gives every field a type, and adds to `needs` what the cells leave open.
pub(crate) fn decide(targets: &mut [Target], options: &Options, separator: u8, needs: &mut Vec<String>) {
    for target in targets.iter_mut() {
        needs.extend(infer(target).or_else(|| check(target)));
    }
    needs.extend(check_tags(targets, options));
    needs.extend(check_decimal_mark(targets, options, separator));
}

fn types_flag(target: &Target, name: &str) -> String {
    list_flag("types", [format!("{}={name}", target.name)])
}

fn infer(target: &mut Target) -> Option<String> {
    if target.role != Role::Field(None) {
        return None;
    }
    let field_type = match target.example(&NUMBERS) {
        None if target.example(&[Text]).is_some() => FieldType::String,
        None if target.example(&[Boolean]).is_some() => FieldType::Boolean,
        _ => FieldType::Float,
    };
    target.role = Role::Field(Some(field_type));
    let (cause, one, other) = if let [one, other, ..] = target.existing_types[..] {
        ("has several types on the server".to_owned(), one.name(), other.name())
    } else if let Some((number, text)) = target.example(&NUMBERS).zip(target.example(&[Text, Boolean])) {
        (format!("has both numbers ({number}) and text ({text})"), "float", "string")
    } else if let Some(number) = target.example(&[Long]) {
        (format!("has a number that a float would change ({number})"), "integer", "string")
    } else {
        (format!("has leading zeros ({})", target.example(&[Padded])?), "float", "string")
    };
    let (name, one, other) = (excerpt(&target.name), types_flag(target, one), types_flag(target, other));
    Some(format!("column {name} {cause}: add {one} or {other}"))
}

fn check(target: &Target) -> Option<String> {
    let name = || excerpt(&target.name);
    match (target.role, check_key(&target.name), target.existing_types.first()) {
        (Role::Tag | Role::LikelyTag | Role::Field(_) | Role::Literal, Err(mismatch), _) => Some(format!(
            "the name of column {} {}: rename it, or add {}",
            name(),
            mismatch.0,
            types_flag(target, "ignore")
        )),
        (Role::Field(Some(given)), _, Some(existing))
            if target.origin == Origin::Flag && !target.existing_types.contains(&given) =>
        {
            let (given, existing) = (given.name(), existing.name());
            Some(format!("-types says {given} for column {}, but the existing field is {existing}", name()))
        }
        _ => None,
    }
}

/// Asks for `-tags` if a column could be either a tag or a field. A tag that is stored as a field would merge
/// series, and only a new import could separate them.
fn check_tags(targets: &[Target], options: &Options) -> Option<String> {
    let unclear = |target: &'_ Target| match (target.role, target.origin) {
        (Role::LikelyTag, _) if target.example(&[Text, Boolean]).is_none() => {
            target.example(&NUMBERS).cloned()
        }
        (Role::Field(Some(FieldType::String)), Origin::Cells) if !target.are_tags_stated => {
            target.example(&[Text]).cloned()
        }
        _ => None,
    };
    let (first, example) = targets.iter().find_map(|target| Some((target, unclear(target)?)))?;
    let candidates = targets.iter().filter(|it| it.role == Role::LikelyTag || unclear(it).is_some());
    let mut names = Vec::from_iter(candidates.map(|target| &target.name));
    names.sort_unstable();
    names.dedup();
    options.tags.is_none().then(|| {
        format!(
            "column {} ({example}) can be a tag or a field: list the tags, as in {}, or add -tags '' \
             for none",
            excerpt(&first.name),
            list_flag("tags", names)
        )
    })
}

/// Names the new fields that may have been tags. With `has_apostrophes`, a tag does not look like a number.
pub(crate) fn warn_of_tags(targets: &[Target], options: &Options, has_apostrophes: bool) -> Option<String> {
    /// Enough to recognize the table.
    const NAMES_MAX: usize = 5;
    let is_unclear = |target: &&Target| {
        let has_numbers = !has_apostrophes && target.example(&NUMBERS).is_some();
        target.may_be_tag
            && target.origin == Origin::Cells
            && (has_numbers || target.example(&[Text, Boolean]).is_some())
    };
    let names = BTreeSet::from_iter(targets.iter().filter(is_unclear).map(|target| &target.name));
    (options.tags.is_none() && !names.is_empty()).then(|| {
        format!(
            "the columns after the time become fields ({}{}), but without GROUP BY * some may be tags: list \
             those with -tags, or add -tags '' for none",
            Vec::from_iter(names.iter().take(NAMES_MAX).map(|name| excerpt(name))).join(", "),
            if names.len() > NAMES_MAX { ", …" } else { "" }
        )
    })
}

pub(crate) fn warn_of_empty_cells(targets: &[Target]) -> Option<String> {
    let mut strings = targets.iter().filter(|target| target.role == Role::Field(Some(FieldType::String)));
    let (name, cell) = strings.find_map(|it| Some((excerpt(&it.name), it.example(&[Empty])?)))?;
    Some(format!(
        "empty cells are skipped, as that of {name} in line {}, but a file like this may also mean an empty \
         string by them; -format flatcsv tells the two apart",
        cell.line
    ))
}

/// Any column can contradict a decimal mark, but only its own cells confirm one: `1.5` may be a version.
fn check_decimal_mark(targets: &[Target], options: &Options, separator: u8) -> Option<String> {
    let is_numeric = |target: &&Target| {
        matches!(target.role, Role::Field(Some(FieldType::Float | FieldType::Integer | FieldType::Unsigned)))
    };
    let numeric = || targets.iter().filter(is_numeric);
    let find = |shape: Shape| numeric().find_map(|target| target.example(&[shape]));
    match (find(Point), find(Comma)) {
        (Some(point), Some(comma)) => Some(format!(
            "{point} has a decimal point, but {comma} has a decimal comma: correct one, or make its column a \
             string with -types"
        )),
        (Some(number), _) if options.decimal_comma => {
            Some(format!("{number} has a decimal point: omit -decimal-comma"))
        }
        _ if options.decimal_comma => None,
        (_, Some(number)) if options.decimal_point => {
            Some(format!("{number} has a decimal comma: replace -decimal-point with -decimal-comma"))
        }
        _ if options.decimal_point => None,
        (_, Some(number)) => Some(format!("{number} has a decimal comma: add -decimal-comma")),
        (_, None) => {
            let number = numeric().find_map(|target| {
                // Spreadsheets that write decimal commas do not separate cells by commas.
                let has_point =
                    separator == b',' || target.origin == Origin::File || target.example(&[Point]).is_some();
                target.example(if has_point { &[CommaOrGroup] } else { &[CommaOrGroup, PointOrGroup] })
            })?;
            Some(format!("the decimal mark of {number} is not certain: add -decimal-comma or -decimal-point"))
        }
    }
}
