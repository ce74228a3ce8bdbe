//! The InfluxQL functions and keywords that completion offers.

/// Function names and `fill()` options, each with the category that the menu shows.
pub(super) const FUNCTIONS: &[(&str, &str)] = &[
    ("count", "aggregate"),
    ("distinct", "aggregate"),
    ("integral", "aggregate"),
    ("mean", "aggregate"),
    ("median", "aggregate"),
    ("mode", "aggregate"),
    ("spread", "aggregate"),
    ("stddev", "aggregate"),
    ("sum", "aggregate"),
    ("count_hll", "aggregate"),
    ("merge_hll", "aggregate"),
    ("sum_hll", "aggregate"),
    ("increase", "aggregate"),
    ("rate", "aggregate"),
    ("time_weighted_mean", "aggregate"),
    ("bottom", "selector"),
    ("first", "selector"),
    ("last", "selector"),
    ("max", "selector"),
    ("min", "selector"),
    ("percentile", "selector"),
    ("sample", "selector"),
    ("top", "selector"),
    ("abs", "transformation"),
    ("acos", "transformation"),
    ("asin", "transformation"),
    ("atan", "transformation"),
    ("atan2", "transformation"),
    ("cast", "transformation"),
    ("ceil", "transformation"),
    ("coalesce", "transformation"),
    ("cos", "transformation"),
    ("cumulative_sum", "transformation"),
    ("date_part", "transformation"),
    ("date_trunc", "transformation"),
    ("derivative", "transformation"),
    ("difference", "transformation"),
    ("elapsed", "transformation"),
    ("exp", "transformation"),
    ("floor", "transformation"),
    ("histogram", "transformation"),
    ("ln", "transformation"),
    ("log", "transformation"),
    ("log2", "transformation"),
    ("log10", "transformation"),
    ("moving_average", "transformation"),
    ("non_negative_derivative", "transformation"),
    ("non_negative_difference", "transformation"),
    ("pow", "transformation"),
    ("round", "transformation"),
    ("shift", "transformation"),
    ("sin", "transformation"),
    ("sqrt", "transformation"),
    ("tan", "transformation"),
    ("time_of", "transformation"),
    ("total", "transformation"),
    ("holt_winters", "predictor"),
    ("holt_winters_with_fit", "predictor"),
    ("chande_momentum_oscillator", "technical"),
    ("exponential_moving_average", "technical"),
    ("double_exponential_moving_average", "technical"),
    ("triple_exponential_moving_average", "technical"),
    ("triple_exponential_derivative", "technical"),
    ("kaufmans_efficiency_ratio", "technical"),
    ("kaufmans_adaptive_moving_average", "technical"),
    ("relative_strength_index", "technical"),
    ("fill", "empty windows"),
    ("tz", "time zone"),
    ("null", "fill"),
    ("none", "fill"),
    ("previous", "fill"),
    ("linear", "fill"),
    ("carry", "fill"),
];

/// The functions of one point that are offered in `WHERE` and `GROUP BY`.
pub(super) const SCALARS: [&str; 7] =
    ["date_part(", "date_trunc(", "cast(", "coalesce(", "floor(", "ceil(", "round("];
pub(super) const CAST_TYPES: [&str; 5] = ["float", "integer", "unsigned", "string", "boolean"];
/// The units of `date_trunc`.
pub(super) const DATE_UNITS: [&str; 8] =
    ["year", "quarter", "month", "week", "day", "hour", "minute", "second"];

/// Keywords that start a statement.
pub(super) const STATEMENTS: [&str; 13] = [
    "SELECT", "SHOW", "CREATE", "DROP", "DELETE", "ALTER", "EXPLAIN", "GRANT", "REVOKE", "SET", "KILL",
    "INSERT", "USE",
];
pub(super) const AFTER_SHOW: [&str; 23] = [
    "DATABASES",
    "MEASUREMENTS",
    "SERIES",
    "TAG KEYS",
    "TAG VALUES",
    "FIELD KEYS",
    "RETENTION POLICIES",
    "QUERIES",
    "CONTINUOUS QUERIES",
    "USERS",
    "GRANTS FOR",
    "STATS",
    "DIAGNOSTICS",
    "SHARDS",
    "SHARD GROUPS",
    "SUBSCRIPTIONS",
    "SERIES CARDINALITY",
    "MEASUREMENT CARDINALITY",
    "SERVERS",
    "REPLICATION",
    "REJECTS",
    "LOSS",
    "PROBLEMS",
];
pub(super) const AFTER_CREATE: [&str; 5] =
    ["DATABASE", "RETENTION POLICY", "CONTINUOUS QUERY", "USER", "SUBSCRIPTION"];
pub(super) const AFTER_DROP: [&str; 9] = [
    "DATABASE",
    "MEASUREMENT",
    "FIELD",
    "SERIES",
    "RETENTION POLICY",
    "CONTINUOUS QUERY",
    "USER",
    "SHARD",
    "SUBSCRIPTION",
];
/// Keywords that can follow the measurement in a `FROM` clause.
pub(super) const AFTER_SOURCE: [&str; 9] =
    ["WHERE", "GROUP BY", "ORDER BY time DESC", "LIMIT", "OFFSET", "SLIMIT", "SOFFSET", "WITH KEY =", "INTO"];
