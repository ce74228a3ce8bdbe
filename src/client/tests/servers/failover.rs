//! Clients with several addresses.

use std::io::{BufReader, Write};
use std::thread;
use std::time::Duration;

use futures_lite::future::block_on;
use tidemark_client::{Client, Error};

use crate::mock::{Listener, Mock, http_response, read_request};
use crate::ports::free_port;

/// Stands for a connection that closes without a response.
const CLOSED: u16 = 0;

fn mock(statuses: &[u16]) -> Mock {
    let response = |status: &u16| match *status {
        CLOSED => String::new(),
        status => http_response(status, "", r#"{"results":[{"statement_id":0}]}"#),
    };
    Mock::new(statuses.iter().map(response).collect())
}

fn paths(mock: Mock) -> Vec<String> {
    mock.requests().iter().map(|it| it.line.split([' ', '?']).nth(1).unwrap().to_owned()).collect()
}

#[test]
fn client_skips_failed_nodes_and_stays_with_a_working_one() {
    let refusing = format!("127.0.0.1:{}", free_port());
    let (overloaded, working) = (mock(&[503, 200]), mock(&[200, 200]));
    let client = Client::with_addresses([&refusing, &overloaded.url, &working.url]).unwrap();
    let client = client.retry_for(Duration::ZERO);
    client.write_lines("m v=1 1").unwrap();
    block_on(client.clone().asynchronous().query("SELECT v FROM m").execute()).unwrap();
    assert_eq!(paths(working), ["/write", "/query"]);
    client.ping().unwrap();
    assert_eq!(paths(overloaded), ["/write", "/ping"]);
}

#[test]
fn client_skips_a_hung_node() {
    let (hung, working) = (Listener::new(), Listener::new());
    let urls = [hung.url.clone(), working.url.clone()];
    thread::spawn(move || {
        loop {
            let mut stream = working.accept();
            // A request that the client abandons ends only its own thread.
            thread::spawn(move || {
                read_request(&mut BufReader::new(&stream));
                stream.write_all(http_response(204, "", "").as_bytes()).unwrap();
            });
        }
    });
    let client = || {
        let client = Client::with_addresses(&urls).unwrap();
        client.timeout(Duration::from_secs(1)).retry_for(Duration::ZERO)
    };
    // On a busy machine, the request to the working node can time out too.
    assert!((0..20).any(|_| client().write_lines("m v=1 1").is_ok()));
    assert!((0..20).any(|_| client().ping().is_ok()));
}

#[test]
fn unsafe_request_is_not_resent() {
    let requests: [fn(Client) -> Result<(), Error>; 4] = [
        |client| client.query("DELETE FROM m").execute(),
        |client| client.write_lines("m v=1"),
        |client| block_on(client.asynchronous().query("SELECT v INTO n FROM m").execute()),
        |client| block_on(client.asynchronous().write_lines("m v=1")),
    ];
    for request in requests {
        for status in [503, CLOSED] {
            let (first, second) = (mock(&[200, status]), mock(&[200]));
            let client = Client::with_addresses([&first.url, &second.url]).unwrap();
            assert!(request(client.clone()).unwrap_err().to_string().contains("was not resent"));
            client.ping().unwrap();
            assert_eq!(paths(second), ["/ping"]);
        }
    }
}

#[test]
fn unsafe_request_goes_to_the_healthiest_node() {
    for (first, second) in [(503, 200), (CLOSED, 404), (CLOSED, 503)] {
        let (first, second) = (mock(&[first]), mock(&[second, 200]));
        Client::with_addresses([&first.url, &second.url]).unwrap().query("DELETE FROM m").execute().unwrap();
        assert_eq!(paths(second), ["/ready", "/query"]);
    }
}

#[test]
fn rejected_or_half_read_query_is_not_resent() {
    for response in [http_response(401, "", ""), http_response(200, "", r#"{"results":["#)] {
        let (first, second) = (Mock::new(vec![response]), mock(&[200]));
        let client = Client::with_addresses([&first.url, &second.url]).unwrap();
        assert!(client.query("SELECT v FROM m").execute().is_err());
    }
}

#[test]
fn malformed_address_list_is_rejected() {
    for list in [&[][..], &["a", ""], &["a", "b c"], &["a,b"], &["ftp://a"]] {
        assert!(matches!(Client::with_addresses(list), Err(Error::Invalid(_))), "{list:?}");
    }
}
