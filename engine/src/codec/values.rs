//! The borrowed input of the column encoders.

use crate::data::{ColumnData, StringColumn};

/// The non-null values of one column of a block.
#[derive(Debug, Clone, Copy)]
pub enum Values<'a> {
    Float(&'a [f64]),
    Integer(&'a [i64]),
    Unsigned(&'a [u64]),
    Boolean(&'a [bool]),
    String(&'a StringColumn),
}

impl<'a> Values<'a> {
    pub(crate) fn from_column(data: &'a ColumnData) -> Self {
        match data {
            ColumnData::Float(values) => Self::Float(values),
            ColumnData::Integer(values) => Self::Integer(values),
            ColumnData::Unsigned(values) => Self::Unsigned(values),
            ColumnData::Boolean(values) => Self::Boolean(values),
            ColumnData::String(values) => Self::String(values),
        }
    }
}
