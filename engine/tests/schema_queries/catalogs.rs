//! Checks that listings from the catalogs of caches and files are exact, and cost what they select.

use std::pin::pin;

use futures_lite::future::poll_once;
use tidemark_engine::task::yield_budget::set_preemption_check;

use super::*;

const SERIES: u64 = 400;

struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % bound
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }

    fn key(&mut self) -> String {
        match self.below(40) {
            0 => format!("n{}", self.below(3)),
            1 => format!("m\\ {},zone=z{}", self.below(4), self.below(2)),
            _ => key(self.below(SERIES)),
        }
    }

    fn filter(&mut self, tags: &[&str]) -> TagFilter {
        let tag = self.pick(tags);
        let value = match tag {
            "host" => format!("h{:05}", self.below(SERIES)),
            "_name" => self.pick(&["m 0", "m 1", "m 3", "n1"]).into(),
            _ => self.pick(&["", "r1", "r,2", "z0"]).into(),
        };
        let length = value.len().saturating_sub(self.below(3) as usize);
        let pattern = self.pick(&[format!("^{}", &value[..length]), value[length..].into()]).into();
        let (name, value) = (tag.into(), value.into());
        match self.below(9) {
            0 => TagFilter::And(vec![self.filter(tags), self.filter(tags)]),
            1 => TagFilter::Or(vec![self.filter(tags), self.filter(tags)]),
            2 => TagFilter::NotEqual { name, value },
            3 => TagFilter::NotMatches { name, pattern },
            4..=6 => TagFilter::Matches { name, pattern },
            _ => TagFilter::Equal { name, value },
        }
    }

    fn request(&mut self) -> SchemaQuery {
        let top = TopSeries { order: SeriesOrder::Tags, rows: None };
        let kind = self.pick(&[
            Measurements,
            Schema,
            Series,
            top,
            hosts(),
            values(&["rack"]),
            values(&["rack", "zone"]),
        ]);
        let (tags, limit) = match kind {
            // With a condition on a tag, the listed fields depend on how the series are stored.
            Schema => (&["_name"][..], 0),
            _ => (
                self.pick::<&[&str]>(&[&["host"], &["rack"], &ALL_TAGS, &ALL_TAGS]),
                self.pick(&[0, 0, 1, 3]),
            ),
        };
        let series = (self.below(4) > 0).then(|| self.filter(tags));
        let names = ["m 1", "n0", "none"].into_iter().take(self.pick(&[1, 3])).map(Vec::from);
        SchemaQuery {
            measurements: (self.below(3) == 0).then(|| names.collect()),
            ..request(kind, series, limit)
        }
    }
}

const ALL_TAGS: [&str; 4] = ["host", "rack", "zone", "_name"];

fn values(keys: &[&str]) -> SchemaQueryKind {
    TagValues { keys: keys.iter().map(|key| Vec::from(*key)).collect() }
}

fn like(name: &str, pattern: &str) -> Option<TagFilter> {
    Some(TagFilter::Matches { name: name.into(), pattern: pattern.into() })
}

impl Fixture {
    /// Runs a query until it ends or has yielded `max` times, and returns the number of yields. There is one
    /// for every few microseconds of estimated work, and for every use of a regular expression.
    fn count_yields(&self, request: &SchemaQuery, max: u64) -> Result<usize> {
        let mut query = pin!(query_schema(block_on(self.store.read_views(&request.shards))?, request, None));
        set_preemption_check(|| true);
        let yields = (0..max).take_while(|_| block_on(poll_once(&mut query)).is_none()).count();
        set_preemption_check(|| false);
        Ok(yields)
    }

    /// Compares only tag keys with the model, because the fields for a filter depend on the storage.
    fn check_tag_keys(&self, filter: TagFilter) -> Result<()> {
        let tag_keys = |reply: SchemaQueryReply| {
            let SchemaQueryReply::Schema(schemas) = reply else { panic!() };
            let tagged = schemas.into_iter().filter(|schema| !schema.tag_keys.is_empty());
            Vec::from_iter(tagged.map(|schema| (schema.measurement, schema.tag_keys)))
        };
        let request = request(Schema, Some(filter), 0);
        let views = block_on(self.store.read_views(&request.shards))?;
        let reply = block_on(query_schema(views, &request, None))?;
        assert_eq!(tag_keys(reply), tag_keys(self.expected(&request)), "{request:?}");
        Ok(())
    }

    fn check_is_cheap(&self, request: &SchemaQuery) -> Result<()> {
        assert!(self.count_yields(request, 100)? < 100, "{request:?}");
        self.check(request).map(drop)
    }
}

#[test]
fn listings_match_the_model_across_writes_deletes_and_snapshots() -> Result<()> {
    // The smaller caches have room for only some of the indexes.
    for (seed, cache_bytes) in [(1, 16 << 20), (2, 16 << 20), (3, 48 << 10), (4, 8 << 10)] {
        println!("seed {seed}");
        let (mut fixture, mut random) = (Fixture::with_block_cache(cache_bytes)?, Random(seed));
        for _ in 0..50 {
            let (week, field) = (random.below(2), random.pick(&["u", "v"]));
            match random.below(12) {
                0 => fixture.snapshot(week)?,
                1 => fixture.settle()?,
                2 => fixture.drop_field(random.pick(&["m 1", "n0"]).as_bytes(), field.as_bytes())?,
                3..=5 => fixture.delete(Some(random.filter(&ALL_TAGS)), TimeRange::new(week as i64, 2))?,
                _ => {
                    let keys = BTreeSet::from_iter((0..random.pick(&[2, 200])).map(|_| random.key()));
                    fixture.write(week, keys, field)?;
                }
            }
            fixture.count_yields(&random.request(), random.below(6))?;
            for _ in 0..8 {
                fixture.check(&random.request())?;
            }
            fixture.check_tag_keys(Random(random.0).filter(&ALL_TAGS))?;
        }
    }
    Ok(())
}

#[test]
fn queries_share_a_catalog_that_grows_while_they_run() -> Result<()> {
    let (mut fixture, listing) = (Fixture::new()?, request(hosts(), like("host", "^h0000"), 0));
    fixture.write(0, (0..SERIES).map(key), "v")?;
    let mut query = pin!(query_schema(block_on(fixture.store.read_views(&listing.shards))?, &listing, None));
    for round in 0.. {
        set_preemption_check(|| true);
        let reply = block_on(poll_once(&mut query));
        set_preemption_check(|| false);
        if let Some(reply) = reply {
            assert!(round > 10 && reply? == fixture.expected(&listing));
            break;
        }
        fixture.write(0, [format!("m\\ {},host=a{round}", round % 3), format!("a{round}")], "v")?;
        fixture.check(&request(hosts(), None, 2))?;
    }
    Ok(())
}

#[test]
fn new_series_do_not_make_queries_visit_the_old_ones() -> Result<()> {
    let device = |n: u64| format!("m,host=h{n:05},model=m{},site=s{}", n % 3, n / 20);
    let requests = [
        request(Schema, None, 0),
        request(Series, equal("host", "h01907"), 0),
        request(hosts(), equal("site", "s3"), 0),
        request(hosts(), like("host", "^h0190"), 0),
        request(hosts(), None, 5),
        request(values(&["model"]), like("model", "m"), 0),
    ];
    let mut fixture = Fixture::new()?;
    fixture.write(0, (0..3_000).map(device), "v")?;
    for (request, n) in requests.iter().zip(3_000..) {
        fixture.check(request)?;
        fixture.write(0, [device(n)], "v")?;
        fixture.check_is_cheap(request)?;
    }
    fixture.settle()?;
    requests.iter().try_for_each(|request| fixture.check_is_cheap(request))
}

#[test]
fn equality_does_not_visit_the_longer_values_of_a_file() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.write(0, (0..12_000).map(|n| format!("m,host=h{n}")), "v")?;
    fixture.settle()?;
    let values = ["h10", "", "h", "h1", "h2", "h1"].into_iter().filter_map(|value| equal("host", value));
    let any = Some(TagFilter::Or(values.collect()));
    fixture.check_is_cheap(&request(hosts(), equal("host", "h"), 0))?;
    (0..4).try_for_each(|limit| fixture.check_is_cheap(&request(hosts(), any.clone(), limit)))
}

#[test]
fn listing_of_measurements_starts_at_the_prefix_and_stops_at_the_limit() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.write(0, (0..2_000).map(|n| format!("web{n:04}")), "v")?;
    for _ in ["cache", "file"] {
        assert_eq!(fixture.check(&request(Measurements, None, 0))?, 0);
        fixture.check_is_cheap(&request(Measurements, None, 10))?;
        fixture.check_is_cheap(&request(Measurements, like("_name", "1"), 3))?;
        fixture.check_is_cheap(&request(Schema, like("_name", "^web190"), 0))?;
        fixture.settle()?;
    }
    Ok(())
}

#[test]
fn listing_of_series_stops_at_the_limit() -> Result<()> {
    let top = |series| request(TopSeries { order: SeriesOrder::Tags, rows: None }, series, 5);
    let (mut fixture, requests) = (Fixture::new()?, [top(None), top(equal("rack", "r1"))]);
    fixture.write(0, (0..12_000).map(|n| format!("m,host=h{n:05},rack=r{}", n % 3)), "v")?;
    for request in &requests {
        fixture.check(request)?;
        fixture.check_is_cheap(request)?;
    }
    fixture.settle()?;
    requests.iter().try_for_each(|request| fixture.check_is_cheap(request))
}

#[test]
fn listing_of_series_finds_the_first_by_tags_among_later_keys() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let hosts = ["a!", "a#", "a$", "a%", "a", "a1", "a2", r"a\ b", "b"];
    fixture.write(0, hosts.map(|host| format!("m,host={host},rack=r")), "v")?;
    let expected = SchemaQueryReply::Series(vec!["m,host=a,rack=r".into(), r"m,host=a\ b,rack=r".into()]);
    for _ in ["cache", "file"] {
        for series in [None, equal("rack", "r")] {
            let request = request(TopSeries { order: SeriesOrder::Tags, rows: None }, series, 2);
            let views = block_on(fixture.store.read_views(&request.shards))?;
            assert_eq!(block_on(query_schema(views, &request, None))?, expected);
        }
        fixture.settle()?;
    }
    Ok(())
}

#[test]
fn page_of_a_cache_starts_at_its_first_measurement() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.write(0, (0..20_000).map(|n| format!("web{n:05}")), "v")?;
    let (kind, from) = (ItemKind::Series(ItemOrder::Tags), b"web19990".to_vec());
    let page = request(SchemaQueryKind::Page(PageRequest { kind, from, bytes_max: 500 }), None, 0);
    fixture.count_yields(&page, u64::MAX)?;
    assert!(fixture.count_yields(&page, 30)? < 30);
    Ok(())
}

#[test]
fn long_list_is_not_looked_up_in_a_small_measurement() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.write(0, (0..6).map(|n| format!("m,host=h{}", 300 * n)), "v")?;
    fixture.settle()?;
    let any = Some(TagFilter::Or((0..1_000).filter_map(|n| equal("host", &format!("h{n}"))).collect()));
    for kind in [Measurements, Series, hosts()] {
        assert!(fixture.check(&request(kind, any.clone(), 0))? < 100);
    }
    Ok(())
}
