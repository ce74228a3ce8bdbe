//! A cache of schema names for tab completion: databases, retention policies, measurements, tag keys, field
//! keys and tag values. Each list is fetched on first use, is limited in length and expires after a short
//! time.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tidemark_influxql::quote_ident;

use super::connection::{Connection, QueryRequest};
use super::response::value_to_string;

/// How long a fetched list stays valid.
const CACHE_TTL: Duration = Duration::from_secs(30);
/// How long a failed lookup is cached, so that an unresponsive server does not delay every key press.
const FAILURE_TTL: Duration = Duration::from_secs(5);
/// Timeout of one lookup, which blocks the line editor.
const FETCH_TIMEOUT: Duration = Duration::from_millis(400);
/// Maximum number of names in a list.
const NAMES_MAX: usize = 1_000;
/// Maximum number of cached lists. The cache is cleared when it is full.
const LISTS_MAX: usize = 200;

/// Identifies a list of names.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum NameList {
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
pub(crate) struct Name {
    pub text: String,
    /// The data type if the name is a field key, otherwise empty.
    pub field_type: String,
}

/// The session's name cache. Clones share their state with the line editor's completer.
#[derive(Clone)]
pub(crate) struct Catalog(Arc<Mutex<State>>);

struct State {
    /// If `None`, lookups return only cached lists.
    connection: Option<Connection>,
    /// The session's current database.
    database: String,
    /// For each cached list: when it was fetched, how long it stays valid, and its names.
    lists: HashMap<NameList, (Instant, Duration, Arc<[Name]>)>,
}

impl Catalog {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(State { connection: None, database: String::new(), lists: HashMap::new() })))
    }

    /// Switches to a new connection and clears the cache.
    pub(crate) fn connect(&self, connection: Connection) {
        if let Ok(mut state) = self.0.lock() {
            state.connection = Some(connection);
            state.lists.clear();
        }
    }

    pub(crate) fn set_database(&self, database: &str) {
        if let Ok(mut state) = self.0.lock() {
            state.database = database.to_owned();
        }
    }

    pub(crate) fn database(&self) -> String {
        self.0.lock().map(|state| state.database.clone()).unwrap_or_default()
    }

    /// Clears the cache, so that every list is fetched again.
    pub(crate) fn invalidate(&self) {
        if let Ok(mut state) = self.0.lock() {
            state.lists.clear();
        }
    }

    /// Returns a list from the cache or the server. The list is empty if the lookup fails or times out.
    pub(crate) fn names(&self, list: NameList) -> Arc<[Name]> {
        let Ok(mut state) = self.0.lock() else { return Arc::new([]) };
        if let Some((fetched_at, ttl, names)) = state.lists.get(&list)
            && fetched_at.elapsed() < *ttl
        {
            return names.clone();
        }
        let Some(connection) = state.connection.clone() else { return Arc::new([]) };
        let fetched = fetch(&connection, &list);
        let ttl = if fetched.is_some() { CACHE_TTL } else { FAILURE_TTL };
        let names: Arc<[Name]> = fetched.unwrap_or_default().into();
        if state.lists.len() >= LISTS_MAX {
            state.lists.clear();
        }
        state.lists.insert(list, (Instant::now(), ttl, names.clone()));
        names
    }

    #[cfg(test)]
    pub(crate) fn insert(&self, list: NameList, names: &[(&str, &str)]) {
        let names: Vec<Name> = names
            .iter()
            .map(|(text, field_type)| Name { text: (*text).into(), field_type: (*field_type).into() })
            .collect();
        self.0.lock().unwrap().lists.insert(list, (Instant::now(), Duration::MAX, names.into()));
    }
}

/// Returns the statement that fetches a list, the database to run it on, and the index of the name column.
fn statement(list: &NameList) -> (String, &str, usize) {
    let from = |measurement: &str| match measurement {
        "" => String::new(),
        measurement => format!(" FROM {}", quote_ident(measurement)),
    };
    match list {
        NameList::Databases => ("SHOW DATABASES".to_owned(), "", 0),
        NameList::Policies { database } => {
            (format!("SHOW RETENTION POLICIES ON {}", quote_ident(database)), database, 0)
        }
        NameList::Measurements { database } => (format!("SHOW MEASUREMENTS LIMIT {NAMES_MAX}"), database, 0),
        NameList::Tags { database, measurement } => {
            (format!("SHOW TAG KEYS{} LIMIT {NAMES_MAX}", from(measurement)), database, 0)
        }
        NameList::Fields { database, measurement } => {
            (format!("SHOW FIELD KEYS{} LIMIT {NAMES_MAX}", from(measurement)), database, 0)
        }
        NameList::TagValues { database, measurement, tag } => (
            format!("SHOW TAG VALUES{} WITH KEY = {} LIMIT {NAMES_MAX}", from(measurement), quote_ident(tag)),
            database,
            1,
        ),
    }
}

/// Queries the server for a list, sorted by name. Returns `None` if the query fails or times out.
fn fetch(connection: &Connection, list: &NameList) -> Option<Vec<Name>> {
    let (text, database, column) = statement(list);
    if *list != NameList::Databases && database.is_empty() {
        return Some(Vec::new());
    }
    let request = QueryRequest {
        text,
        database: database.to_owned(),
        timeout: Some(FETCH_TIMEOUT),
        ..QueryRequest::default()
    };
    let response = connection.query_buffered(&request).ok()?;
    if response.first_error().is_some() {
        return None;
    }
    let is_field = matches!(list, NameList::Fields { .. });
    let mut names: Vec<Name> = Vec::new();
    for row in response.rows().take(NAMES_MAX) {
        let text = row.get(column).map(value_to_string).unwrap_or_default();
        let field_type = row.get(1).filter(|_| is_field).map(value_to_string).unwrap_or_default();
        names.push(Name { text, field_type });
    }
    names.sort_by(|a, b| a.text.cmp(&b.text));
    names.dedup_by(|a, b| a.text == b.text);
    Some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_statements_quote_identifiers() {
        let list =
            NameList::TagValues { database: "d".into(), measurement: "a b".into(), tag: "x\"y".into() };
        assert_eq!(
            statement(&list),
            ("SHOW TAG VALUES FROM \"a b\" WITH KEY = \"x\\\"y\" LIMIT 1000".to_owned(), "d", 1)
        );
        let list = NameList::Tags { database: "d".into(), measurement: String::new() };
        assert_eq!(statement(&list).0, "SHOW TAG KEYS LIMIT 1000");
    }

    #[test]
    fn disconnected_catalog_returns_only_cached_names() {
        let catalog = Catalog::new();
        assert!(catalog.names(NameList::Databases).is_empty());
        catalog.insert(NameList::Databases, &[("d", "")]);
        assert_eq!(catalog.names(NameList::Databases)[0].text, "d");
        catalog.invalidate();
        assert!(catalog.names(NameList::Databases).is_empty());
    }
}
