//! Checks what `import-influxdb` makes of intact and damaged Bolt files, without a server.

use serde_json::json;
use tidemark_meta::{Privilege, UserInfo};
use tidemark_tools::read_influxdb2_metadata;
use tidemark_tools::tsm1::meta::{Database, InfluxMeta};

use super::import_v2::storage;
use super::move_in::WEEK;
use crate::oracle::Random;
use crate::support::influxdb2::{ACME, Metadata, OWNER, allow, as_operator, id, on_bucket, on_organization};

/// Returns the users as `name database:PRIVILEGE…`, with a token's name in place of its user's.
fn users(server: &Metadata) -> Vec<String> {
    let (_, users) = read_influxdb2_metadata(&server.to_bytes()).expect("failed to read the file");
    Vec::from_iter(users.iter().map(|user| {
        let name = user.tokens.first().map_or(&user.name, |it| &it.name);
        let start = format!("{name}{}", if user.admin { " admin" } else { "" });
        user.privileges.iter().fold(start, |text, it| format!("{text} {}:{}", it.database, it.name()))
    }))
}

#[test]
fn permissions_become_grants_only_on_whole_databases() {
    let check = |permissions: Vec<_>, expected: &[&str]| {
        let mut server = Metadata::new(&InfluxMeta::default());
        server.bucket(1, ACME, "a").bucket(2, ACME, "a/b").bucket(3, ACME, "c").bucket(4, 9, "e");
        assert_eq!(users(server.token(7, "secret", &permissions)), expected, "{permissions:?}");
    };
    check(on_bucket("read", 3), &["7 c:READ"]);
    check(on_bucket("read write", 3), &["7 c:ALL PRIVILEGES"]);
    check(on_bucket("read", 1), &["7 a:NO PRIVILEGES"]);
    check([on_bucket("read write", 1), on_bucket("write", 2)].concat(), &["7 a:WRITE"]);
    check(on_bucket("read", 4), &["7 e:READ"]);
    check(on_organization("write", ACME), &["7 a:WRITE c:WRITE"]);
    check(allow("read", &json!({"type": "buckets"})), &["7 a:READ c:READ e:READ"]);
    check(allow("read write", &json!({"type": "authorizations", "orgID": id(ACME)})), &[]);
    check(allow("read write", &json!({"type": "instance"})), &["7 admin"]);
    check(as_operator(), &["7 admin"]);
    check(on_bucket("read", 5), &[]);
}

#[test]
fn credentials_that_influxdb_refuses_are_left_out() {
    let mut server = Metadata::new(&InfluxMeta::default());
    server.bucket(1, ACME, "a").token(2, "secret", &on_bucket("read", 1)).user(3, "v1", &as_operator());
    assert_eq!(users(&server), ["2 a:READ", "v1 a:ALL PRIVILEGES"]);
    assert_eq!(users(server.clone().deactivate(2)), ["v1 a:ALL PRIVILEGES"]);
    assert!(users(server.clone().record("usersv1", OWNER, json!({"status": "inactive"}))).is_empty());
    for (table, expected) in [("usersv1", &[][..]), ("legacy/authorizationPasswordv1", &["2 a:READ"])] {
        let mut server = server.clone();
        server.tables.insert(table.to_owned(), [].into());
        assert_eq!(users(&server), expected);
    }
}

#[test]
fn no_token_gains_a_bucket_that_influxdb_denies_it() {
    const BUCKETS: [(u8, &str); 5] = [(ACME, "a"), (ACME, "a/x"), (ACME, "b"), (9, "c"), (9, "c/x")];
    let (mut random, mut granted) = (Random::new(1), 0);
    for _ in 0..2000 {
        let mut server = Metadata::new(&InfluxMeta::default());
        (0..)
            .zip(BUCKETS)
            .for_each(|(number, (organization, name))| _ = server.bucket(number, organization, name));
        let mut pick = |count: usize| random.below(count as u64) as usize;
        let permissions = Vec::from_iter((0..4).map(|_| {
            let bucket = [None, Some(0), Some(1), Some(2), Some(3), Some(4)][pick(6)];
            (
                ["read", "write"][pick(2)],
                ["buckets", "tasks"][pick(2)],
                bucket,
                [None, Some(ACME), Some(9)][pick(3)],
            )
        }));
        let records = permissions.iter().flat_map(|(action, kind, bucket, organization)| {
            allow(action, &json!({"type": kind, "id": bucket.map(id), "orgID": organization.map(id)}))
        });
        let file = server.token(7, "secret", &Vec::from_iter(records)).to_bytes();
        let Some(user) = read_influxdb2_metadata(&file).unwrap().1.pop() else { continue };
        for (number, (organization, name)) in (0..).zip(BUCKETS) {
            for (action, privilege) in [("read", Privilege::Read), ("write", Privilege::Write)] {
                let is_allowed = permissions.iter().any(|it| {
                    (it.0, it.1) == (action, "buckets")
                        && it.2.map_or(it.3.is_none_or(|it| it == organization), |it| it == number)
                });
                let is_granted = user.is_authorized(privilege, &name[..1]);
                assert!(is_allowed || !is_granted, "{action} {name}: {permissions:?}");
                assert!(name != "b" || is_allowed == is_granted, "{action} {name}: {permissions:?}");
                granted += u32::from(is_granted);
            }
        }
    }
    assert!(granted > 1000, "{granted}");
}

#[test]
fn damaged_bolt_file_is_an_error_or_gives_no_more_access_and_no_shorter_retention() {
    let mut storage = storage();
    storage.databases.push(Database { name: id(2), ..storage.databases[0].clone() });
    storage.databases[0].policies[0].duration = WEEK;
    let mut server = Metadata::new(&storage);
    server.bucket(1, ACME, "d").record("bucketsv1", 1, json!({"retentionPeriod": WEEK})).bucket(2, ACME, "e");
    server.token(3, "plain", &on_bucket("read", 1)).token(4, "inactive", &on_bucket("read", 2)).deactivate(4);
    server.hashed_token(5, "sha256", "orphan", &on_bucket("write", 2)).user(6, "v1", &on_bucket("write", 1));
    server.record("authorizationsv1", 5, json!({"userID": id(7)}));
    let mut file = server.record("usersv1", 7, json!({"name": "gone", "status": "inactive"})).to_bytes();
    let (_, original) = read_influxdb2_metadata(&file).unwrap();
    assert_eq!(original.len(), 2);
    for length in 0..file.len() {
        assert!(read_influxdb2_metadata(&file[..length]).is_err(), "{length}");
    }
    for (at, bit) in (0..file.len()).flat_map(|at| (0..8).map(move |bit| (at, 1 << bit))) {
        file[at] ^= bit;
        match read_influxdb2_metadata(&file) {
            Err(error) => assert!(!error.message().contains("plain"), "{error}"),
            Ok((metadata, users)) => {
                let [d, e] = &metadata.databases[..] else { panic!("byte {at}: {metadata:?}") };
                assert_eq!(
                    (d.name.as_str(), e.name.as_str(), e.policies[0].duration),
                    ("d", "e", 0),
                    "byte {at}"
                );
                assert!(matches!(d.policies[0].duration, 0 | WEEK..), "byte {at}");
                for user in users {
                    let secrets = |user: &UserInfo| Vec::from_iter(user.tokens.iter().map(|it| it.hash));
                    let is_same = original.iter().any(|it| {
                        (&it.name, it.admin, &it.privileges, secrets(it))
                            == (&user.name, user.admin, &user.privileges, secrets(&user))
                    });
                    assert!(is_same, "byte {at}: {user:?}");
                }
            }
        }
        file[at] ^= bit;
    }
}
