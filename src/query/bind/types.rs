//! The types of names and expressions.

use std::ops::BitOr;

use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_influxql::ast::DataType;
use tidemark_model::FieldType;

/// The type of an expression. If a name has several, InfluxDB prefers the greatest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Type {
    Unknown,
    Tag,
    Boolean,
    String,
    Unsigned,
    Integer,
    Float,
}

impl Type {
    const KNOWN: [Self; 6] =
        [Self::Float, Self::Integer, Self::Unsigned, Self::String, Self::Boolean, Self::Tag];

    /// Returns the name used in error messages.
    pub(crate) fn name(self) -> &'static str {
        ["unknown", "tag", "boolean", "string", "unsigned", "integer", "float"][self as usize]
    }

    pub(super) fn named(name: &str) -> Self {
        Self::KNOWN.into_iter().find(|kind| kind.name() == name).unwrap_or(Self::Unknown)
    }

    /// Returns the column type that stores this type. Tags are stored as strings.
    #[inline]
    pub(crate) fn field_type(self) -> Option<FieldType> {
        Some(match self {
            Self::Unknown => return None,
            Self::Float => FieldType::Float,
            Self::Integer => FieldType::Integer,
            Self::Unsigned => FieldType::Unsigned,
            Self::String | Self::Tag => FieldType::String,
            Self::Boolean => FieldType::Boolean,
        })
    }

    /// Returns the `::type` that selects this type.
    pub(crate) fn cast(self) -> Option<DataType> {
        Some(match self {
            Self::Unknown => return None,
            Self::Float => DataType::Float,
            Self::Integer => DataType::Integer,
            Self::Unsigned => DataType::Unsigned,
            Self::String => DataType::String,
            Self::Boolean => DataType::Boolean,
            Self::Tag => DataType::Tag,
        })
    }

    /// Returns the type that a cast selects. `::field` leaves it open.
    pub(super) fn of_cast(cast: Option<DataType>) -> Option<Self> {
        cast.and_then(|_| Self::KNOWN.into_iter().find(|kind| kind.cast() == cast))
    }

    pub(crate) fn is_number(self) -> bool {
        self >= Self::Unsigned
    }

    pub(crate) fn is_field(self) -> bool {
        self > Self::Tag
    }

    pub(super) fn is_text(self) -> bool {
        matches!(self, Self::String | Self::Tag)
    }

    /// Returns whether a column of one type also reads the values of the other.
    pub(super) fn is_convertible(self, other: Self) -> bool {
        self == other || (self.is_number() && other.is_number())
    }
}

impl From<FieldType> for Type {
    fn from(field_type: FieldType) -> Self {
        match field_type {
            FieldType::Float => Self::Float,
            FieldType::Integer => Self::Integer,
            FieldType::Unsigned => Self::Unsigned,
            FieldType::Boolean => Self::Boolean,
            FieldType::String => Self::String,
        }
    }
}

/// A set of known types.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Types(u8);

impl Types {
    /// Returns the types that a name has in a measurement.
    pub(super) fn in_schema(schema: &MeasurementSchema, name: &str) -> Self {
        let name = name.as_bytes();
        // Both lists are sorted, and may be long.
        let first = schema.fields.partition_point(|(field, _)| field.as_slice() < name);
        let fields = schema.fields[first..].iter().take_while(|(field, _)| field == name);
        let tag = schema.tag_keys.binary_search_by(|key| key.as_slice().cmp(name)).ok();
        fields.map(|field| Type::from(field.1)).chain(tag.map(|_| Type::Tag)).collect()
    }

    /// Returns the types in order of preference.
    pub(super) fn iter(self) -> impl Iterator<Item = Type> {
        Type::KNOWN.into_iter().filter(move |kind| self.0 & Self::from(*kind).0 != 0)
    }

    /// Returns the fewest types in which all values of the field can be read.
    pub(super) fn distinct_fields(self) -> Vec<Type> {
        let mut types = Vec::from_iter(self.filter(Type::is_field).iter());
        types.dedup_by(|a, b| a.is_convertible(*b));
        types
    }

    pub(super) fn preferred(self) -> Type {
        self.iter().next().unwrap_or(Type::Unknown)
    }

    pub(super) fn filter(self, is_kept: impl Fn(Type) -> bool) -> Self {
        self.iter().filter(|kind| is_kept(*kind)).collect()
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) fn has_field(self) -> bool {
        self.0 > Self::from(Type::Tag).0
    }

    pub(super) fn has_tag(self) -> bool {
        self.0 & Self::from(Type::Tag).0 != 0
    }
}

impl From<Type> for Types {
    fn from(kind: Type) -> Self {
        Self((1 << kind as u8) >> 1)
    }
}

impl<T: Into<Self>> BitOr<T> for Types {
    type Output = Self;

    fn bitor(self, other: T) -> Self {
        Self(self.0 | other.into().0)
    }
}

impl<T: Into<Self>> FromIterator<T> for Types {
    fn from_iter<I: IntoIterator<Item = T>>(types: I) -> Self {
        types.into_iter().fold(Self::default(), BitOr::bitor)
    }
}
