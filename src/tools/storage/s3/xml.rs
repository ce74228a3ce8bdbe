//! Reads the XML documents in S3 responses.

use roxmltree::{Document, Node};

use super::error::{S3Error, S3Result};

#[derive(Clone, Copy)]
pub(super) struct Element<'a>(Node<'a, 'a>);

impl<'a> Element<'a> {
    pub(super) fn children(self, name: &'static str) -> impl Iterator<Item = Self> {
        self.0.children().filter(move |node| node.tag_name().name() == name).map(Self)
    }

    /// Returns the text of a child element, unless it is absent or empty.
    pub(super) fn optional(self, name: &'static str) -> Option<&'a str> {
        self.children(name).next()?.0.text()
    }

    pub(super) fn required(self, name: &'static str) -> S3Result<&'a str> {
        self.optional(name).ok_or_else(|| S3Error::invalid_response(format!("<{name}> is missing")))
    }

    pub(super) fn parsed<T: std::str::FromStr>(self, name: &'static str) -> S3Result<T> {
        self.required(name)?.parse().map_err(|_| S3Error::invalid_response(format!("<{name}> is malformed")))
    }
}

/// Passes the root element, which must be named `root`, to `read`. An `<Error>` document becomes an error
/// with the given status, because S3 can fail after it has sent status 200.
pub(super) fn parse<T>(
    status: u16,
    body: &[u8],
    root: &str,
    read: impl FnOnce(Element<'_>) -> S3Result<T>,
) -> S3Result<T> {
    // A server sends whitespace to keep the connection alive during a slow operation.
    let text = String::from_utf8_lossy(body.trim_ascii_start());
    let document = Document::parse(&text)
        .map_err(|_| S3Error::Connection("the response is not complete XML".to_owned()))?;
    let element = Element(document.root_element());
    match element.0.tag_name().name() {
        name if name == root => read(element),
        "Error" => Err(error_response(status, Some(element), None)),
        name => Err(S3Error::invalid_response(format!("expected <{root}>, found <{name}>"))),
    }
}

/// Returns the error for a response with an error status. `region` comes from its headers.
pub(super) fn parse_error(status: u16, body: &[u8], region: Option<&str>) -> S3Error {
    parse(status, body, "Error", |element| Ok(error_response(status, Some(element), region)))
        .unwrap_or_else(|_| error_response(status, None, region))
}

fn error_response(status: u16, document: Option<Element<'_>>, region: Option<&str>) -> S3Error {
    let text = |name| Some(document?.optional(name)?.to_owned());
    let (code, message) = (text("Code").unwrap_or_default(), text("Message").unwrap_or_default());
    S3Error::Response { status, code, message, region: region.map(str::to_owned).or(text("Region")) }
}

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
