//! Users, with their grants and tokens.
//!
//! Invariants:
//! - A user has at most one grant per database.
//! - A token's name is unique for its user, and its hash in the whole cluster.

use std::fmt;
use std::hash::BuildHasher;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use hashbrown::{DefaultHashBuilder, HashTable};

/// The most tokens in a cluster. Every node keeps all of them in memory.
pub const TOKENS_MAX: usize = 50_000;
pub const TOKEN_NAME_BYTES_MAX: usize = 128;

/// The [`UserInfo::hash`] of a user who has only tokens. No password matches it.
pub const NO_PASSWORD: &str = "!";

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UserInfo {
    pub name: String,
    /// An argon2id hash in PHC string format, a bcrypt hash imported from InfluxDB, or [`NO_PASSWORD`].
    pub hash: String,
    pub admin: bool,
    /// In the order granted. A revoked one stays as `Privilege::None`.
    pub privileges: Vec<Grant>,
    /// In creation order, including expired ones.
    pub tokens: Vec<Arc<TokenInfo>>,
}

/// What a user may do in one database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    pub database: String,
    pub privilege: Privilege,
    /// Whether the user may write points, and nothing else. `privilege` is then `None`, so code and formats
    /// that do not know this flag allow nothing.
    pub is_append: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Privilege {
    None,
    Read,
    Write,
    All,
}

/// A credential with the privileges of its user. Times are in Unix nanoseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenInfo {
    pub name: String,
    pub hash: TokenHash,
    pub created_at: i64,
    pub expires_at: Option<i64>,
}

/// The unsalted SHA-256 of a token's whole secret, as InfluxDB 2 stores it. `Debug` does not show it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TokenHash(pub [u8; 32]);

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenHash(..)")
    }
}

impl UserInfo {
    pub fn grant(&self, database: &str) -> Option<&Grant> {
        self.privileges.iter().find(|grant| grant.database == database)
    }

    /// Returns the user's privilege on a database, or `None` if none was ever granted.
    pub fn privilege(&self, database: &str) -> Option<Privilege> {
        self.grant(database).map(|grant| grant.privilege)
    }

    /// `APPEND` satisfies no requirement. See [`Self::may_append`].
    pub fn is_authorized(&self, required: Privilege, database: &str) -> bool {
        self.admin
            || match self.privilege(database) {
                Some(Privilege::All) => true,
                Some(privilege) => privilege == required && required != Privilege::None,
                None => false,
            }
    }

    /// Returns whether the user may write points to a database.
    pub fn may_append(&self, database: &str) -> bool {
        self.is_authorized(Privilege::Write, database) || self.grant(database).is_some_and(|it| it.is_append)
    }

    pub fn token(&self, name: &str) -> Option<&Arc<TokenInfo>> {
        self.tokens.iter().find(|token| token.name == name)
    }

    /// Removes the password hash and the tokens.
    pub fn clear_credentials(&mut self) {
        self.hash.clear();
        self.tokens.clear();
    }
}

impl Grant {
    pub fn new(database: &str, privilege: Privilege) -> Self {
        Self { database: database.to_owned(), privilege, is_append: false }
    }

    pub fn append(database: &str) -> Self {
        Self { is_append: true, ..Self::new(database, Privilege::None) }
    }

    /// Returns the privilege as `SHOW GRANTS` prints it.
    pub fn name(&self) -> &'static str {
        if self.is_append { "APPEND" } else { self.privilege.name() }
    }
}

impl Privilege {
    /// Returns the name that `SHOW GRANTS` prints.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "NO PRIVILEGES",
            Self::Read => "READ",
            Self::Write => "WRITE",
            Self::All => "ALL PRIVILEGES",
        }
    }
}

impl TokenInfo {
    pub fn is_expired(&self, now: i64) -> bool {
        self.expires_at.is_some_and(|expires_at| now >= expires_at)
    }
}

/// All users, in creation order. Clones share the list and its index until one of them is edited.
#[derive(Clone, Default)]
pub struct Users {
    list: Arc<Vec<Arc<UserInfo>>>,
    index: Arc<OnceLock<Index>>,
}

/// Positions in the list of users, and in a user's list of tokens.
struct Index {
    hasher: DefaultHashBuilder,
    by_name: HashTable<u32>,
    by_token: HashTable<(u32, u32)>,
    has_admin: bool,
}

impl Index {
    fn new(users: &[Arc<UserInfo>]) -> Self {
        let hasher = DefaultHashBuilder::default();
        let mut by_name = HashTable::with_capacity(users.len());
        let mut by_token = HashTable::with_capacity(users.iter().map(|user| user.tokens.len()).sum());
        let hash_name = |at: &u32| hasher.hash_one(users[*at as usize].name.as_str());
        let hash_token = |at: &(u32, u32)| hasher.hash_one(users[at.0 as usize].tokens[at.1 as usize].hash);
        for (at, user) in (0..).zip(users) {
            by_name.insert_unique(hash_name(&at), at, hash_name);
            for position in (0..user.tokens.len() as u32).map(|token| (at, token)) {
                by_token.insert_unique(hash_token(&position), position, hash_token);
            }
        }
        Self { hasher, by_name, by_token, has_admin: users.iter().any(|user| user.admin) }
    }
}

impl Users {
    pub fn by_name(&self, name: &str) -> Option<&Arc<UserInfo>> {
        let (index, user) = (self.index(), |at: &u32| &self.list[*at as usize]);
        index.by_name.find(index.hasher.hash_one(name), |at| user(at).name == name).map(user)
    }

    /// Returns the token with this hash, even if it has expired, and its user.
    pub fn by_token(&self, hash: &TokenHash) -> Option<(&Arc<UserInfo>, &Arc<TokenInfo>)> {
        let entry = |at: &(u32, u32)| {
            let user = &self.list[at.0 as usize];
            (user, &user.tokens[at.1 as usize])
        };
        let index = self.index();
        index.by_token.find(index.hasher.hash_one(hash), |at| entry(at).1.hash == *hash).map(entry)
    }

    pub fn token_count(&self) -> usize {
        self.index().by_token.len()
    }

    pub(crate) fn has_admin(&self) -> bool {
        self.index().has_admin
    }

    /// Returns the list for changing it. The next lookup rebuilds the index, so make all changes at once.
    pub fn edit(&mut self) -> &mut Vec<Arc<UserInfo>> {
        self.index = Arc::default();
        Arc::make_mut(&mut self.list)
    }

    /// Builds the index now, so that cores do not wait for each other in their first lookups.
    pub(crate) fn build_index(&self) {
        self.index();
    }

    fn index(&self) -> &Index {
        self.index.get_or_init(|| Index::new(&self.list))
    }
}

impl Deref for Users {
    type Target = [Arc<UserInfo>];

    fn deref(&self) -> &Self::Target {
        &self.list
    }
}

impl FromIterator<UserInfo> for Users {
    fn from_iter<I: IntoIterator<Item = UserInfo>>(users: I) -> Self {
        Self { list: Arc::new(users.into_iter().map(Arc::new).collect()), index: Arc::default() }
    }
}

impl PartialEq for Users {
    fn eq(&self, other: &Self) -> bool {
        self.list == other.list
    }
}

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.list.fmt(f)
    }
}
