//! Queries, their parameters and their streamed results.
//!
//! The server sends a chunked response as a sequence of JSON documents of bounded size. Only one document is
//! in memory at a time.

use std::collections::BTreeMap;
use std::io::{BufReader, Read};
use std::marker::PhantomData;
use std::{fmt, vec};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::StreamDeserializer;
use serde_json::de::IoRead;

use crate::resend::Resend;
use crate::{Client, Error, Series, Value, row};

/// Rows per response chunk, which makes a chunk a few hundred kilobytes.
const CHUNK_ROWS: usize = 5_000;

/// A query or other InfluxQL statement that has not been sent yet.
#[derive(Debug)]
#[must_use = "a query is not sent until `rows`, `series` or `execute` is called"]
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

    /// Binds a value to the parameter `$name` in the query's condition. Values are sent separately from the
    /// statement, so they cannot inject InfluxQL.
    pub fn bind(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.parameters.insert(name.into(), value.into());
        self
    }

    /// Sends the query and streams the result as rows of type `T`.
    ///
    /// Struct fields are matched by name to columns and tags. `time` is an `i64` in nanoseconds since the
    /// Unix epoch. Use `Option` for values that may be missing. A tuple receives the columns in order, and a
    /// `HashMap<String, Value>` receives all columns and tags.
    pub fn rows<T: DeserializeOwned>(self) -> Result<Rows<T>, Error> {
        Ok(Rows {
            parts: self.series()?,
            series: Series::default(),
            values: Vec::new().into_iter(),
            row_type: PhantomData,
        })
    }

    /// Sends the query and streams the result by series. A long series arrives as several consecutive
    /// [`Series`] values with the same name and tags.
    pub fn series(self) -> Result<SeriesParts, Error> {
        let parameters = parameters_json(&self.parameters)?;
        let request = self.client.target.query(&self.text, &parameters, CHUNK_ROWS)?;
        // The timeout covers the response headers but not the body, which may stream for longer.
        let sent = self.client.send(&request, || Resend::for_query(&self.text), None);
        let response = sent.map_err(|failure| failure.error)?;
        let reader: Box<dyn Read + Send> = Box::new(response.into_body().into_reader());
        let documents = serde_json::Deserializer::from_reader(BufReader::new(reader)).into_iter();
        Ok(SeriesParts { documents, ready: Vec::new().into_iter(), more_follows: true, is_done: false })
    }

    /// Deprecated alias of [`execute`](Self::execute).
    #[deprecated(note = "renamed to `execute`")]
    pub fn run(self) -> Result<(), Error> {
        self.execute()
    }

    /// Executes a statement, such as `CREATE DATABASE`, and discards any rows.
    pub fn execute(self) -> Result<(), Error> {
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

/// Quotes a database, measurement or field name for use in a statement. Bound parameters cannot be used as
/// names.
///
/// ```
/// # use tidemark_client::identifier;
/// let name = r#"air "north" side"#;
/// assert_eq!(format!("SELECT * FROM {}", identifier(name)), r#"SELECT * FROM "air \"north\" side""#);
/// ```
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// One JSON document of a chunked response.
#[derive(Deserialize)]
struct Document {
    #[serde(default)]
    results: Vec<StatementResult>,
    error: Option<String>,
}

/// The result of one statement, or one chunk of it.
#[derive(Deserialize)]
struct StatementResult {
    #[serde(default)]
    series: Vec<Series>,
    error: Option<String>,
    /// Whether more chunks of this result follow.
    #[serde(default)]
    partial: bool,
}

type Documents = StreamDeserializer<'static, IoRead<BufReader<Box<dyn Read + Send>>>, Document>;

/// An iterator over the series of a streamed result. It ends after an error. Dropping it early cancels the
/// query.
pub struct SeriesParts {
    documents: Documents,
    /// The series of the last document that have not been returned yet.
    ready: vec::IntoIter<Series>,
    /// Whether another document is expected.
    more_follows: bool,
    is_done: bool,
}

impl SeriesParts {
    /// Reads one document. Returns false at the end of the response.
    fn read_document(&mut self) -> Result<bool, Error> {
        let document = match self.documents.next() {
            Some(Ok(document)) => document,
            Some(Err(error)) if error.is_io() || error.is_eof() => {
                return Err(Error::Answer(format!("the response was truncated: {error}")));
            }
            Some(Err(error)) => return Err(Error::Answer(format!("malformed response: {error}"))),
            None if self.more_follows => {
                return Err(Error::Answer("the response ended before its last chunk".to_owned()));
            }
            None => return Ok(false),
        };
        let mut first_error = document.error;
        let mut ready = Vec::new();
        self.more_follows = false;
        for result in document.results {
            first_error = first_error.or(result.error);
            self.more_follows = result.partial;
            ready.extend(result.series);
        }
        self.ready = ready.into_iter();
        // The HTTP request succeeded even if the statement failed.
        first_error.map_or(Ok(true), |message| Err(Error::Refused { status: 200, message }))
    }
}

impl Iterator for SeriesParts {
    type Item = Result<Series, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.is_done {
            if let Some(series) = self.ready.next() {
                return Some(Ok(series));
            }
            let read = self.read_document();
            self.is_done = !matches!(read, Ok(true));
            if let Err(error) = read {
                return Some(Err(error));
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

/// An iterator over the rows of a streamed result. It ends after an error from the server. A row that does
/// not match `T` yields an error, and iteration continues with the next row.
#[derive(Debug)]
pub struct Rows<T> {
    parts: SeriesParts,
    /// The series of the current rows. Its values have been moved to `values`.
    series: Series,
    values: vec::IntoIter<Vec<Value>>,
    row_type: PhantomData<fn() -> T>,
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
