//! Checks that the deprecated names of the released API still compile and work.

#![allow(deprecated, reason = "the deprecated names are under test")]

use futures_lite::future::block_on;
use tidemark_client::{Batching, Client, Error, Point, Writer};

use crate::mock::{Mock, http_response};

#[test]
fn deprecated_names_still_work() {
    let ok = http_response(200, "", r#"{"results":[{"statement_id":0}]}"#);
    let mock = Mock::new(vec![ok.clone(), ok, http_response(204, "", "")]);
    let client = Client::new(&mock.url).user("u", "p");
    client.query("CREATE DATABASE d").run().unwrap();
    block_on(client.clone().asynchronous().query("CREATE DATABASE d").run()).unwrap();

    let writer = Writer::new(client.clone(), Batching { points: 1, ..Batching::default() });
    writer.write(&Point::new("m").field("v", 1)).unwrap();
    writer.close().unwrap();
    // The mock lowercases headers.
    assert!(mock.requests().iter().all(|request| request.headers.contains("authorization: basic dtpw")));

    assert!(matches!(client.trust(b"no certificate"), Err(Error::Invalid(_))));
    assert!(Error::Unavailable { message: String::new(), status: None, retry_after: None }.is_temporary());
    assert!(!Error::BufferFull.is_temporary());
}
