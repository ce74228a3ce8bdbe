//! A cache of schema names for tab completion: databases, retention policies, measurements, tag keys, field
//! keys and tag values. Each list is fetched on first use, is limited in length and expires after a short
//! time.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tidemark_influxql::{quote_ident, quote_string};

use super::connection::{Ask, Connection};
use super::response::plain;

/// How long a fetched list stays valid.
const AGE_MAX: Duration = Duration::from_secs(30);
/// How long a failed lookup is cached, so that an unresponsive server does not delay every key press.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(5);
/// Timeout of one lookup, which blocks the line editor.
const WAIT_MAX: Duration = Duration::from_millis(400);
/// Maximum number of names in a list.
const NAMES_MAX: usize = 1_000;
/// Maximum number of cached lists. The cache is cleared when it is full.
const LISTS_MAX: usize = 200;

/// Identifies a list of names.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum List {
    Databases,
    Policies {
        database: String,
    },
    Measurements {
        database: String,
    },
    /// An empty `measurement` selects all measurements.
    Tags {
        database: String,
        measurement: String,
    },
    Fields {
        database: String,
        measurement: String,
    },
    TagValues {
        database: String,
        measurement: String,
        tag: String,
    },
}

/// A schema name to offer as a completion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    pub text: String,
    /// The data type if the name is a field key, otherwise empty.
    pub field_type: String,
}

/// The session's name cache. Clones share their state with the line editor's completer.
#[derive(Clone)]
pub struct Catalog(Arc<Mutex<State>>);

struct State {
    /// If `None`, lookups return only cached lists.
    connection: Option<Connection>,
    database: String,
    lists: HashMap<List, (Instant, Duration, Arc<[Name]>)>,
}

impl Catalog {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(State { connection: None, database: String::new(), lists: HashMap::new() })))
    }

    /// Switches to a new connection and clears the cache.
    pub fn connect(&self, connection: Connection) {
        if let Ok(mut state) = self.0.lock() {
            state.connection = Some(connection);
            state.lists.clear();
        }
    }

    pub fn set_database(&self, database: &str) {
        if let Ok(mut state) = self.0.lock() {
            state.database = database.to_owned();
        }
    }

    pub fn database(&self) -> String {
        self.0.lock().map(|state| state.database.clone()).unwrap_or_default()
    }

    /// Clears the cache, so that every list is fetched again.
    pub fn forget(&self) {
        if let Ok(mut state) = self.0.lock() {
            state.lists.clear();
        }
    }

    /// Returns a list from the cache or the server. The list is empty if the lookup fails or times out.
    pub fn names(&self, list: List) -> Arc<[Name]> {
        let Ok(mut state) = self.0.lock() else { return Arc::new([]) };
        if let Some((since, age_max, names)) = state.lists.get(&list)
            && since.elapsed() < *age_max
        {
            return names.clone();
        }
        let Some(connection) = state.connection.clone() else { return Arc::new([]) };
        let asked = ask(&connection, &list);
        let age_max = if asked.is_some() { AGE_MAX } else { FAILURE_AGE_MAX };
        let names: Arc<[Name]> = asked.unwrap_or_default().into();
        if state.lists.len() >= LISTS_MAX {
            state.lists.clear();
        }
        state.lists.insert(list, (Instant::now(), age_max, names.clone()));
        names
    }

    #[cfg(test)]
    pub fn know(&self, list: List, names: &[(&str, &str)]) {
        let names: Vec<Name> = names
            .iter()
            .map(|(text, field_type)| Name { text: (*text).into(), field_type: (*field_type).into() })
            .collect();
        self.0.lock().unwrap().lists.insert(list, (Instant::now(), AGE_MAX, names.into()));
    }
}

/// Returns the statement that fetches a list, the database to run it on, and the index of the name column.
fn statement(list: &List) -> (String, &str, usize) {
    let from = |measurement: &str| match measurement {
        "" => String::new(),
        measurement => format!(" FROM {}", quote_ident(measurement)),
    };
    match list {
        List::Databases => ("SHOW DATABASES".to_owned(), "", 0),
        List::Policies { database } => {
            (format!("SHOW RETENTION POLICIES ON {}", quote_ident(database)), database, 0)
        }
        List::Measurements { database } => (format!("SHOW MEASUREMENTS LIMIT {NAMES_MAX}"), database, 0),
        List::Tags { database, measurement } => {
            (format!("SHOW TAG KEYS{} LIMIT {NAMES_MAX}", from(measurement)), database, 0)
        }
        List::Fields { database, measurement } => {
            (format!("SHOW FIELD KEYS{} LIMIT {NAMES_MAX}", from(measurement)), database, 0)
        }
        List::TagValues { database, measurement, tag } => (
            format!("SHOW TAG VALUES{} WITH KEY = {} LIMIT {NAMES_MAX}", from(measurement), quote_ident(tag)),
            database,
            1,
        ),
    }
}

fn ask(connection: &Connection, list: &List) -> Option<Vec<Name>> {
    let is_without_database = *list != List::Databases && statement(list).1.is_empty();
    if is_without_database {
        return Some(Vec::new());
    }
    let (text, database, column) = statement(list);
    let ask = Ask { text, database: database.to_owned(), limit: Some(WAIT_MAX), ..Ask::default() };
    let answer = connection.query_whole(&ask).ok()?;
    if answer.first_error().is_some() {
        return None;
    }
    let rows = answer.results.iter().flat_map(|result| &result.series).flat_map(|series| &series.values);
    let is_field = matches!(list, List::Fields { .. });
    let mut names: Vec<Name> = Vec::new();
    for row in rows.take(NAMES_MAX) {
        let text = row.get(column).map(plain).unwrap_or_default();
        let field_type = row.get(1).filter(|_| is_field).map(plain).unwrap_or_default();
        names.push(Name { text, field_type });
    }
    names.sort_by(|a, b| a.text.cmp(&b.text));
    names.dedup_by(|a, b| a.text == b.text);
    Some(names)
}

/// Quotes a tag value for use in a `WHERE` clause.
pub fn quoted_value(value: &str) -> String {
    quote_string(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted_in_what_is_asked() {
        let list = List::TagValues { database: "d".into(), measurement: "a b".into(), tag: "x\"y".into() };
        assert_eq!(
            statement(&list),
            ("SHOW TAG VALUES FROM \"a b\" WITH KEY = \"x\\\"y\" LIMIT 1000".to_owned(), "d", 1)
        );
        let list = List::Tags { database: "d".into(), measurement: String::new() };
        assert_eq!(statement(&list).0, "SHOW TAG KEYS LIMIT 1000");
    }

    #[test]
    fn without_a_server_only_what_is_known_is_told() {
        let catalog = Catalog::new();
        assert!(catalog.names(List::Databases).is_empty());
        catalog.know(List::Databases, &[("d", "")]);
        assert_eq!(catalog.names(List::Databases)[0].text, "d");
        catalog.forget();
        assert!(catalog.names(List::Databases).is_empty());
    }
}
