//! Vectorized `CASE`.

use std::borrow::Cow;

use tidemark_model::FieldType;

use super::operate::{ConditionResult, Operand, OperandValues, to_bitmap};
use crate::data::{Bitmap, StringColumn};

/// Evaluates `arguments`, which are pairs of a condition and a value, then an optional default value.
///
/// Numbers are promoted as in arithmetic. A value of another type than the result is absent.
pub(super) fn evaluate<'a>(mut arguments: impl Iterator<Item = Operand<'a>>, rows: usize) -> Operand<'a> {
    // For each row, the index of its value.
    let mut choices = vec![usize::MAX; rows];
    let mut values = Vec::new();
    while let Some(first) = arguments.next() {
        let (condition, value) = match arguments.next() {
            Some(value) => (first.truth(), value),
            None => (ConditionResult::Constant(true), first),
        };
        for (row, choice) in choices.iter_mut().enumerate() {
            let is_true = match &condition {
                ConditionResult::Constant(is_true) => *is_true,
                ConditionResult::Rows(bits) => bits[row],
            };
            *choice = if is_true { values.len().min(*choice) } else { *choice };
        }
        values.push(value);
    }
    let is_present = |(row, choice): (usize, &usize)| {
        values.get(*choice).is_some_and(|value| value.presence().is_none_or(|bits| bits.get(row)))
    };
    let mut picker = Picker { present: choices.iter().enumerate().map(is_present).collect(), choices };
    match result_type(values.iter().filter_map(Operand::field_type)) {
        None => Operand::Absent,
        Some(FieldType::Float) => {
            Operand::Float(picker.pick(values.iter().map(Operand::floats)), picker.presence())
        }
        Some(FieldType::Integer) => {
            Operand::Integer(picker.pick(values.iter().map(Operand::integers)), picker.presence())
        }
        Some(FieldType::Unsigned) => {
            Operand::Unsigned(picker.pick(values.iter().map(Operand::unsigned)), picker.presence())
        }
        Some(FieldType::Boolean) => {
            Operand::Boolean(picker.pick(values.iter().map(Operand::booleans)), picker.presence())
        }
        Some(FieldType::String) => {
            Operand::String(Cow::Owned(picker.pick_strings(&values)), picker.presence())
        }
    }
}

/// Returns the type of a `CASE` whose values have the given types.
pub fn result_type(types: impl Iterator<Item = FieldType>) -> Option<FieldType> {
    use FieldType::*;
    types
        .min_by_key(|kind| [Float, Unsigned, Integer, String, Boolean].iter().position(|other| other == kind))
}

struct Picker {
    choices: Vec<usize>,
    present: Vec<bool>,
}

impl Picker {
    fn pick<'v, T: Copy + Default + 'static>(
        &mut self,
        values: impl Iterator<Item = Option<OperandValues<'v, T>>>,
    ) -> Cow<'static, [T]> {
        let values: Vec<_> = values.collect();
        let value = |(row, choice): (usize, &usize)| match values.get(*choice) {
            Some(Some(OperandValues::Scalar(value))) => *value,
            Some(Some(OperandValues::Vector(values))) if self.present[row] => values[row],
            _ => {
                self.present[row] = false;
                T::default()
            }
        };
        self.choices.iter().enumerate().map(value).collect()
    }

    fn pick_strings(&mut self, values: &[Operand<'_>]) -> StringColumn {
        let mut strings = StringColumn::default();
        for (row, choice) in self.choices.iter().enumerate() {
            let text = values.get(*choice).and_then(|value| value.string_at(row));
            self.present[row] &= text.is_some();
            strings.push(text.unwrap_or_default());
        }
        strings
    }

    fn presence(&self) -> Option<Cow<'static, Bitmap>> {
        self.present.contains(&false).then(|| Cow::Owned(to_bitmap(&self.present)))
    }
}
