//! Checks which schema queries hide the marker field, and the series that have no other.

use SchemaQueryKind::{StoredSchema, ValueSeries};

use super::*;

fn keys(keys: &[&str]) -> Vec<String> {
    keys.iter().map(|key| (*key).to_owned()).collect()
}

fn check_kinds(fixture: &Fixture) -> Result<()> {
    for kind in [Schema, StoredSchema, Measurements, Series, ValueSeries] {
        fixture.check(&request(kind.clone(), None, 0))?;
    }
    for (series, limit) in [(None, 1), (equal("host", "a"), 0)] {
        fixture.check(&request(ValueSeries, series, limit))?;
    }
    // Each series with values has its own host, in the order of the keys.
    let first_hosts = TopSeries { order: SeriesOrder::TagSets(vec![b"host".to_vec()]), rows: None };
    fixture.check(&request(first_hosts, None, 2)).map(drop)
}

#[test]
fn series_with_only_markers_is_hidden_in_caches_and_files() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.write_at(0, 0, keys(&["idle,host=a", "m,host=a,quantile=1", "m,host=b"]), MARKER_FIELD)?;
    check_kinds(&fixture)?;
    fixture.write_at(0, 1, keys(&["m,host=b", "m,host=c", "m,host=d,rack=1"]), b"v")?;
    check_kinds(&fixture)?;
    fixture.snapshot(0)?;
    check_kinds(&fixture)?;
    fixture.write_at(0, 2, keys(&["m,host=a,quantile=1"]), b"v")?;
    check_kinds(&fixture)?;
    fixture.settle()?;
    check_kinds(&fixture)
}

#[test]
fn series_is_hidden_once_only_its_markers_remain() -> Result<()> {
    for is_in_file in [false, true] {
        let mut fixture = Fixture::new()?;
        fixture.write_at(0, 0, keys(&["m,host=a,rack=1"]), b"v")?;
        fixture.write_at(0, 0, keys(&["m,host=b,zone=1"]), b"w")?;
        fixture.write_at(0, 1, keys(&["m,host=c"]), b"v")?;
        fixture.write_at(0, 1, keys(&["m,host=a,rack=1", "m,host=b,zone=1"]), MARKER_FIELD)?;
        if is_in_file {
            fixture.snapshot(0)?;
        }
        let first_row =
            DeleteRequest { series: equal("host", "a"), time: TimeRange::new(0, 1), ..delete_all() };
        run(&fixture.store, fixture.store.delete(first_row, fixture.now))?;
        fixture.values.remove(&(b"m,host=a,rack=1".to_vec(), 0, b"v".to_vec()));
        check_kinds(&fixture)?;
        fixture.drop_field(b"m", b"w")?;
        check_kinds(&fixture)?;
    }
    Ok(())
}

#[test]
fn first_value_after_markers_is_a_schema_change() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let mut time = 0;
    let mut is_change = |key: &str, field: &[u8]| -> Result<bool> {
        let before = fixture.store.schema_changes();
        time += 1;
        fixture.write_at(0, time, keys(&[key]), field)?;
        Ok(fixture.store.schema_changes() > before)
    };
    assert!(is_change("m,host=a", b"v")? && is_change("m,host=a", MARKER_FIELD)?);
    assert!(is_change("m,rack=1", MARKER_FIELD)? && !is_change("m,rack=1", MARKER_FIELD)?);
    assert!(is_change("m,rack=1", b"v")? && !is_change("m,rack=1", b"v")?);
    assert!(!is_change("m,rack=1", MARKER_FIELD)?);
    Ok(())
}

#[test]
fn markers_do_not_make_the_schema_linear_in_the_series() -> Result<()> {
    let lookups = |count: u64| -> Result<u64> {
        let mut fixture = Fixture::new()?;
        let series = || (0..count).map(|at| format!("m,pod=p{at:06}"));
        fixture.write_at(0, 0, series(), b"v")?;
        fixture.write_at(0, 1, series().step_by(2), MARKER_FIELD)?;
        fixture.snapshot(0)?;
        fixture.check(&request(Schema, None, 0))
    };
    let (few, many) = (lookups(100)?, lookups(30_000)?);
    assert!(many <= few + 4, "{few} and {many} lookups");
    Ok(())
}
