use futures_lite::future::block_on;

use super::*;
use crate::data::TagFilter::{self, And, Or};
use crate::index::tag_filter::TagMatcher;

fn add_series(index: &RefCell<ActiveIndex>, count: u32) {
    for n in 0..count {
        let key = format!("m,host=h\\ {n},rack={}{}", n % 2, if n < 3 { "" } else { ",zone=z" });
        index.borrow_mut().find_or_insert(series_key::hash(key.as_bytes()), key.as_bytes());
    }
}

#[test]
fn filters_rule_out_series_while_more_are_added() {
    let equal = |name: &str, value: &str| TagFilter::Equal { name: name.into(), value: value.into() };
    let like = |name: &str, pattern: &str| TagFilter::Matches { name: name.into(), pattern: pattern.into() };
    let (index, cache, yield_budget) = (RefCell::default(), BlockCache::new(1 << 20), YieldBudget::new());
    for count in [100, 600] {
        add_series(&index, count);
        let catalog = block_on(TagCatalog::open(&index, &cache, &yield_budget));
        let candidates = |filter: &TagFilter| {
            block_on(catalog.candidates(0, &TagMatcher::new(filter).expect("invalid filter")))
        };
        let check = |filter: TagFilter, expected: &[SeriesIndex]| {
            let found = candidates(&filter).expect("no series were ruled out");
            // Hashes can collide.
            let is_close = expected.iter().all(|at| found.contains(at)) && found.len() <= expected.len() + 2;
            assert!(is_close, "{filter:?}: {found:?}");
        };
        let host = |n: u32| equal("host", &format!("h {n}"));
        check(equal("missing", "x"), &[]);
        check(host(count - 1), &[count - 1]);
        check(Or(vec![host(9), Or(vec![host(2), host(4)])]), &[2, 4, 9]);
        check(Or((0..40).map(host).collect()), &Vec::from_iter(0..40));
        check(And(vec![host(7), equal("rack", "1")]), &[7]);
        check(equal("zone", ""), &[0, 1, 2]);
        check(like("zone", "^$"), &[0, 1, 2]);
        check(like("host", "^h 7[12]$"), &[71, 72]);
        assert_eq!(candidates(&Or(vec![host(9), equal("rack", "0")])), None);
        assert_eq!(candidates(&equal("_name", "m")), None);
    }
}

#[test]
fn memory_is_charged_limited_and_released() {
    let (index, cache, yield_budget) = (RefCell::default(), BlockCache::new(256 << 10), YieldBudget::new());
    add_series(&index, 3_000);
    let catalog = block_on(TagCatalog::open(&index, &cache, &yield_budget));
    let fits = |tag: &str| block_on(catalog.index_by(0, Facet::TagValue(tag.into()))).is_some();
    assert!(!fits("host"));
    for n in 0..12 {
        assert!(fits(&format!("tag{n}")));
        assert!((24_000..=cache.tag_catalogs.limit()).contains(&(cache.bytes() as u64)));
    }
    let before = cache.bytes();
    assert!(!fits("host") && cache.bytes() == before, "an oversized index is not tried again");
    drop(catalog);
    drop(index);
    assert_eq!(cache.bytes(), 0);
}

#[test]
fn refused_index_is_built_once_the_pool_has_room() {
    let (index, cache, yield_budget) = (RefCell::default(), BlockCache::new(4 << 20), YieldBudget::new());
    add_series(&index, 3_000);
    let catalog = block_on(TagCatalog::open(&index, &cache, &yield_budget));
    let fits = || block_on(catalog.index_by(0, Facet::TagValue("host".into()))).is_some();
    let mut other_catalog = cache.tag_catalogs.empty();
    other_catalog.set(cache.tag_catalogs.limit());
    assert!(!fits());
    drop(other_catalog);
    assert!(fits());
}
