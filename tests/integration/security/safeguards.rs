//! A request cannot disable the cross-site request check or the `readonly` restriction that applies to it.

use crate::support::{Client, Node, encode};

const CROSS_SITE: (&str, &str) = ("Sec-Fetch-Site", "cross-site");
const FIREFOX: (&str, &str) =
    ("User-Agent", "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0");

fn status(client: &Client, method: &str, parameters: &str, headers: &[(&str, &str)], statement: &str) -> u16 {
    client.request(method, &format!("/query?{parameters}&q={}", encode(statement)), headers, b"").status
}

#[test]
fn only_verified_credentials_allow_a_cross_site_change() {
    let node = Node::start("");
    let client = node.client();
    assert_eq!(status(&client, "POST", "u=x&p=x", &[CROSS_SITE], "CREATE DATABASE db"), 403);
    for credentials in ["Token x:x", "Bearer x"] {
        let headers = [CROSS_SITE, ("Authorization", credentials)];
        assert_eq!(status(&client, "POST", "", &headers, "CREATE DATABASE db"), 403);
    }
    let run = client.request("POST", "/data/process_continuous_queries?u=x&p=x", &[CROSS_SITE], b"");
    assert_eq!(run.status, 403);

    let node = Node::start("auth-enabled = true");
    let client = node.client();
    let create_admin = "CREATE USER x WITH PASSWORD 'x' WITH ALL PRIVILEGES";
    assert_eq!(status(&client, "POST", "u=x&p=x", &[CROSS_SITE], create_admin), 403);
    assert_eq!(status(&client, "POST", "", &[], create_admin), 200);
    assert_eq!(status(&client, "POST", "u=x&p=x", &[CROSS_SITE], "CREATE DATABASE db"), 200);
    let cached_basic_auth = [CROSS_SITE, ("Authorization", "Basic eDp4")];
    assert_eq!(status(&client, "POST", "", &cached_basic_auth, "CREATE DATABASE db"), 403);
}

#[test]
fn cross_site_get_over_plain_http_cannot_modify_data() {
    let node = Node::start("");
    let client = node.client();
    let same_origin_page = format!("http://{}/ui/", client.address);
    for (headers, expected) in [
        (&[FIREFOX, ("Referer", "http://other.example/")][..], 403),
        (&[FIREFOX], 403),
        (&[("Accept", "image/avif,image/webp,*/*")], 403),
        (&[FIREFOX, ("Referer", &same_origin_page)], 200),
        (&[FIREFOX, ("Sec-Fetch-Site", "none")], 200),
        (&[("User-Agent", "curl/8.5.0"), ("Accept", "*/*")], 200),
        (&[("User-Agent", "Mozilla/5.0 (Windows NT 10.0; en-US) WindowsPowerShell/5.1")], 200),
    ] {
        assert_eq!(status(&client, "GET", "", headers, "CREATE DATABASE db"), expected, "{headers:?}");
        assert_eq!(status(&client, "GET", "", headers, "SHOW DATABASES"), 200, "{headers:?}");
    }
}

#[test]
fn readonly_cannot_be_overridden_and_must_be_a_boolean() {
    let node = Node::start("");
    let client = node.client();
    for (url, form, expected) in [
        ("readonly=True", "", 403),
        ("readonly=1", "", 403),
        ("", "readonly=on", 403),
        ("readonly=true", "readonly=false", 403),
        ("readonly=false&readonly=true", "", 403),
        ("readonly=ture", "", 400),
        ("readonly", "", 400),
        ("readonly=true;", "", 400),
        ("spreadsheet=maybe", "", 400),
        ("readonly=False", "readonly=0", 200),
    ] {
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        let body = format!("{form}&q=CREATE+DATABASE+created");
        let reply = client.request("POST", &format!("/query?{url}"), &headers, body.as_bytes());
        assert_eq!(reply.status, expected, "{url} {form}: {}", reply.body);
        assert_eq!(client.query("", "SHOW DATABASES").contains("created"), expected == 200);
    }
}
