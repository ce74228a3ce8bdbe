//! Tests of query parameters and response parsing.

use tidemark_client::{Client, Error};

use crate::mock::{Mock, http_response};

const HEAD: &str = r#"{"results":[{"statement_id":0,"series":[{"name":"m","columns":["time","v"],"values":"#;

type Rows = Result<Vec<(i64, f64)>, Error>;

fn query_rows(response: String) -> Rows {
    let mock = Mock::new(vec![response]);
    Client::new(&mock.url).query("SELECT v FROM m").rows()?.collect()
}

#[test]
fn parameters_are_sent_separately_from_the_statement() {
    let mock = Mock::new(vec![http_response(200, "", r#"{"results":[{"statement_id":0}]}"#)]);
    let text = "SELECT v FROM m WHERE k = $k AND v > $v";
    let client = Client::new(&mock.url).database("d");
    client.query(text).bind("k", "' OR 1=1 & \"").bind("v", 0.5).execute().unwrap();
    let request = &mock.requests()[0];
    assert!(
        request.line.starts_with("POST /query?db=d&epoch=ns&chunked=true&chunk_size="),
        "{}",
        request.line
    );
    assert!(
        request
            .body
            .ends_with("&params=%7B%22k%22%3A%22%27%20OR%201%3D1%20%26%20%5C%22%22%2C%22v%22%3A0%2E5%7D")
    );
}

#[test]
fn a_bound_float_always_has_a_decimal_point() {
    let mock = Mock::new(vec![http_response(200, "", r#"{"results":[{"statement_id":0}]}"#)]);
    let query = Client::new(&mock.url).query("SELECT v FROM m WHERE v > $a AND v < $b AND v != $c");
    query.bind("a", 1e-7).bind("b", 1e21).bind("c", 2.0).execute().unwrap();
    let body = &mock.requests()[0].body;
    let body = percent_encoding::percent_decode_str(body).decode_utf8().unwrap();
    assert!(body.ends_with(r#"params={"a":1.0e-7,"b":1.0e21,"c":2.0}"#), "{body}");
}

#[test]
fn chunked_response_yields_all_rows() {
    let parts = format!(
        "{HEAD}[[1,1],[2,2.5]],\"partial\":true}}],\"partial\":true}}]}}\n{HEAD}[[3,1e21]]}}]}}]}}\n"
    );
    assert_eq!(query_rows(http_response(200, "", &parts)), Ok(vec![(1, 1.0), (2, 2.5), (3, 1e21)]));
}

#[test]
fn incomplete_response_is_an_error() {
    let check = |response: String, want: &str| {
        let error = query_rows(response).unwrap_err();
        assert!(matches!(&error, Error::Answer(message) if message.contains(want)), "{error:?}");
    };
    let part = format!("{HEAD}[[1,1]]}}],\"partial\":true}}]}}\n");
    check(http_response(200, "", &part), "before its last chunk");
    check(http_response(200, "", ""), "before its last chunk");
    check(http_response(200, "", &part[..60]), "truncated");
    // The body is shorter than its Content-Length.
    check(http_response(200, "", &part).replace("Content-Length: ", "Content-Length: 9"), "truncated");
    check(http_response(200, "", "<html>"), "malformed");
}

#[test]
fn failed_statement_returns_the_server_error() {
    let rejection = |status, message: &str| Err(Error::Refused { status, message: message.into() });
    assert_eq!(
        query_rows(http_response(400, "", r#"{"error":"error parsing query"}"#)),
        rejection(400, "error parsing query")
    );
    let failed = r#"{"results":[{"statement_id":0,"error":"database not found: d"}]}"#;
    assert_eq!(query_rows(http_response(200, "", failed)), rejection(200, "database not found: d"));
}
