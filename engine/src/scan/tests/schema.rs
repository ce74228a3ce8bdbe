//! Tests the queries for measurements, series, tags and fields.

use super::*;

#[test]
fn schema_queries_omit_deleted_series() {
    let query = |steps: &[Step], kind: SchemaQueryKind, series: Option<TagFilter>| {
        let request = SchemaQuery {
            shards: Vec::new(),
            measurements: None,
            time: TimeRange::ALL,
            series,
            kind,
            limit: 0,
            budget_bytes: 1 << 20,
        };
        block_on(async {
            schema_query::query_schema_from_sources(&build_shards(steps).await, &request, None).await
        })
        .expect("schema query failed")
    };
    let names =
        |names: &[&str]| -> Vec<Vec<u8>> { names.iter().map(|name| name.as_bytes().to_vec()).collect() };
    let hosts = SchemaQueryKind::TagValues { keys: vec![b"host".to_vec()] };
    let values = |hosts: &[&str]| {
        let value = |host: &&str| (b"m".to_vec(), b"host".to_vec(), host.as_bytes().to_vec());
        SchemaQueryReply::TagValues(hosts.iter().map(value).collect())
    };
    // The same rows in caches, in files, and in files with one host deleted.
    let cached = plain_writes(100);
    let in_files = [cached.clone(), vec![Step::Snapshot]].concat();
    let deleted = [cached.clone(), vec![Step::Delete(1, TimeRange::ALL)]].concat();
    for steps in [&cached, &in_files] {
        let keys: Vec<Vec<u8>> = build_model(steps).into_keys().collect();
        assert_eq!(query(steps, SchemaQueryKind::Series, None), SchemaQueryReply::Series(keys));
        assert_eq!(
            query(steps, SchemaQueryKind::Measurements, None),
            SchemaQueryReply::Measurements(names(&["m"]))
        );
        assert_eq!(query(steps, hosts.clone(), None), values(&["h0", "h1", "h2"]));
        let rack = TagFilter::Equal { name: b"rack".to_vec(), value: Vec::new() };
        assert_eq!(query(steps, hosts.clone(), Some(rack)), values(&["h2"]));
        // The measurement name is available as the pseudo-tag `_name`.
        let equal = |value: &str| TagFilter::Equal { name: b"_name".to_vec(), value: value.into() };
        let unequal = |value: &str| TagFilter::NotEqual { name: b"_name".to_vec(), value: value.into() };
        let like = |pattern: &str| TagFilter::Matches { name: b"_name".to_vec(), pattern: pattern.into() };
        let unlike =
            |pattern: &str| TagFilter::NotMatches { name: b"_name".to_vec(), pattern: pattern.into() };
        let rack = || TagFilter::Equal { name: b"rack".to_vec(), value: Vec::new() };
        let series = build_model(steps).len();
        for (filter, expected) in [
            (equal("m"), series),
            (equal("n"), 0),
            (equal(""), 0),
            (unequal("m"), 0),
            (unequal("n"), series),
            (like("^m$"), series),
            (like("^$"), 0),
            (unlike("m"), 0),
            (TagFilter::And(vec![equal("m"), rack()]), 1),
            (TagFilter::And(vec![unequal("m"), rack()]), 0),
            (TagFilter::Or(vec![equal("n"), rack()]), 1),
            (TagFilter::Or(vec![equal("n"), equal("m")]), series),
        ] {
            let SchemaQueryReply::Series(keys) = query(steps, SchemaQueryKind::Series, Some(filter.clone()))
            else {
                panic!("expected a series reply")
            };
            assert_eq!(keys.len(), expected, "{filter:?}");
        }
        let schema = MeasurementSchema {
            measurement: b"m".to_vec(),
            fields: vec![(b"f".to_vec(), FieldType::Float), (b"i".to_vec(), FieldType::Integer)],
            tag_keys: names(&["host", "rack"]),
        };
        assert_eq!(query(steps, SchemaQueryKind::Schema, None), SchemaQueryReply::Schema(vec![schema]));
    }
    assert_eq!(query(&deleted, hosts.clone(), None), values(&["h0", "h2"]));
    let keys: Vec<Vec<u8>> =
        build_model(&deleted).into_iter().filter(|(_, rows)| !rows.is_empty()).map(|(key, _)| key).collect();
    assert_eq!(keys.len(), 4);
    assert_eq!(query(&deleted, SchemaQueryKind::Series, None), SchemaQueryReply::Series(keys));
    let delete_all: Vec<Step> = (0..3).map(|host| Step::Delete(host, TimeRange::ALL)).collect();
    let all_deleted = [cached, delete_all].concat();
    assert_eq!(
        query(&all_deleted, SchemaQueryKind::Measurements, None),
        SchemaQueryReply::Measurements(Vec::new())
    );
    let SchemaQueryReply::Cost(cost) = query(&in_files, SchemaQueryKind::Cost, None) else {
        panic!("expected a cost reply")
    };
    assert_eq!((cost.shards, cost.series, cost.files), (2, 6, 2));
    assert!(cost.blocks >= 20 && cost.cached_values == 0);
}
