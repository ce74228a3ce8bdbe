//! Deserializes a row into the caller's type. The row's columns and its series' tags form a map by name.

use std::vec;

use serde::de::value::{Error as DeError, SeqDeserializer};
use serde::de::{DeserializeOwned, DeserializeSeed, Error as _, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};

use crate::{Error, Series, Value};

pub(crate) fn read<T: DeserializeOwned>(series: &Series, values: Vec<Value>) -> Result<T, Error> {
    T::deserialize(Row { series, values }).map_err(|error| Error::Answer(error.to_string()))
}

struct Row<'s> {
    series: &'s Series,
    values: Vec<Value>,
}

impl<'de> Deserializer<'de> for Row<'_> {
    type Error = DeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeError> {
        let columns = self.series.columns.iter().map(String::as_str).zip(self.values);
        // Skip tags that the query also selects, because they already appear as columns.
        let tags = self.series.tags.iter().filter(|(key, _)| !self.series.columns.contains(key));
        let tags = tags.map(|(key, value)| (key.as_str(), Value::from(value)));
        let cells: Vec<_> = columns.chain(tags).collect();
        visitor.visit_map(Cells { cells: cells.into_iter(), current: None })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeError> {
        visitor.visit_seq(SeqDeserializer::new(self.values.into_iter()))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, DeError> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, DeError> {
        self.deserialize_seq(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct map struct enum identifier ignored_any
    }
}

struct Cells<'s> {
    cells: vec::IntoIter<(&'s str, Value)>,
    /// The cell whose name was just returned, and whose value is requested next.
    current: Option<(&'s str, Value)>,
}

impl<'de> MapAccess<'de> for Cells<'_> {
    type Error = DeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, DeError> {
        self.current = self.cells.next();
        self.current.as_ref().map(|(name, _)| seed.deserialize((*name).into_deserializer())).transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, DeError> {
        let (name, value) = self
            .current
            .take()
            .ok_or_else(|| DeError::custom("a value was requested before its column name"))?;
        seed.deserialize(value).map_err(|error| DeError::custom(format!("column {name:?}: {error}")))
    }
}

impl IntoDeserializer<'_> for Value {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Value {
    type Error = DeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeError> {
        match self {
            Self::Null => visitor.visit_unit(),
            Self::Boolean(value) => visitor.visit_bool(value),
            Self::Integer(number) => visitor.visit_i64(number),
            Self::Unsigned(number) => visitor.visit_u64(number),
            Self::Float(number) => visitor.visit_f64(number),
            Self::String(text) => visitor.visit_string(text),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeError> {
        match self {
            Self::Null => visitor.visit_none(),
            value => visitor.visit_some(value),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, DeError> {
        visitor.visit_newtype_struct(self)
    }

    /// Deserializes a string as the name of an enum variant.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DeError> {
        match self {
            Self::String(text) => text.into_deserializer().deserialize_enum(name, variants, visitor),
            _ => Err(DeError::custom(format!("expected a string for enum {name}"))),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        seq tuple tuple_struct map struct identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    fn series() -> Series {
        Series {
            name: "air".into(),
            tags: BTreeMap::from([("city".into(), "Oslo".into())]),
            columns: vec!["time".into(), "mean".into(), "kind".into()],
            values: Vec::new(),
        }
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Kind {
        Indoor,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct AirQuality {
        time: i64,
        city: String,
        mean: Option<f64>,
        kind: Kind,
    }

    #[test]
    fn columns_and_tags_map_to_fields_by_name() {
        let row = |mean| vec![Value::Integer(7), mean, Value::from("indoor")];
        let air = |mean| AirQuality { time: 7, city: "Oslo".into(), mean, kind: Kind::Indoor };
        assert_eq!(read::<AirQuality>(&series(), row(Value::Integer(20))), Ok(air(Some(20.0))));
        assert_eq!(read::<AirQuality>(&series(), row(Value::Null)), Ok(air(None)));
        let tuple = read::<(i64, f64, String)>(&series(), row(Value::Float(0.5)));
        assert_eq!(tuple, Ok((7, 0.5, "indoor".to_owned())));
        let all = read::<BTreeMap<String, Value>>(&series(), row(Value::Float(0.5))).unwrap();
        assert_eq!((all.len(), &all["city"], &all["mean"]), (4, &Value::from("Oslo"), &Value::Float(0.5)));
    }

    #[test]
    fn type_mismatch_error_names_the_column() {
        let row = vec![Value::Integer(7), Value::from("warm"), Value::from("indoor")];
        let error = read::<AirQuality>(&series(), row).unwrap_err().to_string();
        assert!(error.contains("column \"mean\"") && error.contains("warm"), "{error}");
    }
}
