//! A statement with its parameters, and its answer piece by piece.
//!
//! The server sends an answer as documents of limited length, one after the other. One of them is in memory at a time.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufReader, Read};
use std::marker::PhantomData;
use std::vec;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::StreamDeserializer;
use serde_json::de::IoRead;

use crate::{Client, Error, Value, row};

/// Rows in a document: some hundred kilobytes.
const CHUNK_ROWS: usize = 5_000;

/// A query or another statement, not yet sent.
#[derive(Debug)]
#[must_use = "nothing is asked before `rows`, `series` or `run`"]
pub struct Query {
    client: Client,
    text: String,
    parameters: BTreeMap<String, Value>,
}

impl Query {
    pub(crate) fn new(client: Client, text: String) -> Self {
        Self { client, text, parameters: BTreeMap::new() }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn with_client(self, client: Client) -> Self {
        Self { client, ..self }
    }

    /// Gives `$name` in the condition of the query a value. Any text stays a text: it cannot become part of the statement.
    pub fn bind(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.parameters.insert(name.into(), value.into());
        self
    }

    /// The answer as rows of a type whose fields are named like columns and tags.
    ///
    /// `time` is an `i64`, nanoseconds since 1970; what may be missing is an `Option`. A tuple takes the columns in their
    /// order, a `HashMap<String, Value>` whatever there is.
    pub fn rows<T: DeserializeOwned>(self) -> Result<Rows<T>, Error> {
        Ok(Rows {
            parts: self.series()?,
            series: Series::default(),
            values: Vec::new().into_iter(),
            rows: PhantomData,
        })
    }

    /// The answer by series; a long one comes in several parts.
    pub fn series(self) -> Result<SeriesParts, Error> {
        let parameters = parameters_json(&self.parameters)?;
        let response =
            self.client.ask(&self.client.target().query(&self.text, &parameters, CHUNK_ROWS)?)?;
        let reader: Box<dyn Read + Send> = Box::new(response.into_body().into_reader());
        let documents = serde_json::Deserializer::from_reader(BufReader::new(reader)).into_iter();
        Ok(SeriesParts { documents, ready: Vec::new().into_iter(), more_follows: true, is_over: false })
    }

    /// For statements whose answer is that they are done, such as `CREATE DATABASE`.
    pub fn run(self) -> Result<(), Error> {
        self.series()?.try_for_each(|part| part.map(drop))
    }
}

/// Returns the parameters as a JSON object, or an empty string if there are none.
fn parameters_json(parameters: &BTreeMap<String, Value>) -> Result<String, Error> {
    if parameters.is_empty() {
        return Ok(String::new());
    }
    let member = |(name, value): (&String, &Value)| {
        let value = match value {
            // InfluxDB parses a number without a decimal point as an integer, so it rejects `1e-7`.
            Value::Float(number) if number.is_finite() => match format!("{number:?}") {
                text if text.contains('.') => text,
                text => text.replace('e', ".0e"),
            },
            value => serde_json::to_string(value)?,
        };
        Ok(format!("{}:{value}", serde_json::to_string(name)?))
    };
    let members: serde_json::Result<Vec<_>> = parameters.iter().map(member).collect();
    Ok(format!("{{{}}}", members.map_err(|error| Error::Invalid(error.to_string()))?.join(",")))
}

/// A name as it stands in a statement: of a database, a measurement, a field. Parameters cannot be names.
///
/// ```
/// # use tidemark_client::identifier;
/// let name = r#"air "north" side"#;
/// assert_eq!(format!("SELECT * FROM {}", identifier(name)), r#"SELECT * FROM "air \"north\" side""#);
/// ```
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// A part of an answer: rows of one series.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Series {
    /// The measurement.
    pub name: String,
    /// Those the query groups by.
    pub tags: BTreeMap<String, String>,
    pub columns: Vec<String>,
    /// Row by row, each in the order of the columns.
    pub values: Vec<Vec<Value>>,
}

#[derive(Deserialize)]
struct Document {
    #[serde(default)]
    results: Vec<Answered>,
    error: Option<String>,
}

/// Of one statement.
#[derive(Deserialize)]
struct Answered {
    #[serde(default)]
    series: Vec<Series>,
    error: Option<String>,
    /// More of the statement's answer follows.
    #[serde(default)]
    partial: bool,
}

type Documents = StreamDeserializer<'static, IoRead<BufReader<Box<dyn Read + Send>>>, Document>;

/// The parts of an answer as they arrive. Ends after an error; dropped early, it ends the query.
pub struct SeriesParts {
    documents: Documents,
    ready: vec::IntoIter<Series>,
    /// The answer is not whole yet.
    more_follows: bool,
    is_over: bool,
}

impl SeriesParts {
    /// Reads one document; `None` at the answer's end.
    fn read(&mut self) -> Option<Result<(), Error>> {
        let document = match self.documents.next() {
            Some(Ok(document)) => document,
            Some(Err(error)) if error.is_io() || error.is_eof() => {
                return Some(Err(Error::Answer(format!("the answer broke off: {error}"))));
            }
            Some(Err(error)) => return Some(Err(Error::Answer(format!("unreadable answer: {error}")))),
            None if self.more_follows => {
                return Some(Err(Error::Answer("the answer ended before it was whole".to_owned())));
            }
            None => return None,
        };
        let mut refusal = document.error;
        let mut ready = Vec::new();
        self.more_follows = false;
        for answered in document.results {
            refusal = refusal.or(answered.error);
            self.more_follows = answered.partial;
            ready.extend(answered.series);
        }
        self.ready = ready.into_iter();
        Some(match refusal {
            // The statement failed, not the request.
            Some(message) => Err(Error::Refused { status: 200, message }),
            None => Ok(()),
        })
    }
}

impl Iterator for SeriesParts {
    type Item = Result<Series, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.is_over {
            if let Some(series) = self.ready.next() {
                return Some(Ok(series));
            }
            match self.read() {
                Some(Ok(())) => {}
                Some(Err(error)) => {
                    self.is_over = true;
                    return Some(Err(error));
                }
                None => self.is_over = true,
            }
        }
        None
    }
}

impl fmt::Debug for SeriesParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SeriesParts").finish_non_exhaustive()
    }
}

/// The rows of an answer as they arrive. Ends after an error of the server; a row that does not fit its type is one error, and the
/// next row follows.
#[derive(Debug)]
pub struct Rows<T> {
    parts: SeriesParts,
    /// Of the current rows; its values are in `values`.
    series: Series,
    values: vec::IntoIter<Vec<Value>>,
    rows: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Iterator for Rows<T> {
    type Item = Result<T, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(values) = self.values.next() {
                return Some(row::read(&self.series, values));
            }
            match self.parts.next()? {
                Ok(mut series) => {
                    self.values = std::mem::take(&mut series.values).into_iter();
                    self.series = series;
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }
}
