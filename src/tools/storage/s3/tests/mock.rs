//! An in-memory S3 server with one bucket, a clock that tests can advance, and injected faults.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use chrono::{DateTime, TimeDelta, Utc};
use md5::{Digest, Md5};

use crate::storage::s3::config::ENCRYPTION_HEADER;
use crate::storage::s3::signature::{hex, sha256};
use crate::storage::s3::xml::escape;

/// Small, so that most listings have several pages.
const PAGE_ENTRIES: usize = 3;

#[derive(Clone)]
pub(super) enum Fault {
    /// Returns an error document with this status and code, without executing the request.
    Error(u16, &'static str),
    /// Returns this status and body, without executing the request.
    Body(u16, String),
    /// Executes the request, then closes the connection without a response.
    LoseResponse,
    /// Closes the connection after this many bytes of the response body.
    Cut(usize),
    /// Goes silent after this many bytes of the response body.
    Stall(usize),
    /// Executes the request as if it did not have this header.
    Ignore(&'static str),
    /// Flips a bit of the request body.
    Corrupt,
    /// Flips a bit of the request body after its checksums have been verified.
    Rot,
    /// Executes the request after this much time has passed on the server's clock.
    Delay(TimeDelta),
    /// Executes the request after this function has returned.
    After(Arc<dyn Fn() + Send + Sync>),
}

#[derive(Clone, Default)]
pub(super) struct StoredObject {
    pub bytes: Vec<u8>,
    modified: DateTime<Utc>,
    etag: String,
    /// The values of the encryption headers of the request that created the object.
    pub encryption: String,
}

#[derive(Default)]
pub(super) struct State {
    pub objects: BTreeMap<String, StoredObject>,
    /// The key, the future object and the parts of each unfinished upload, by id.
    pub uploads: BTreeMap<String, (String, StoredObject, BTreeMap<u32, Vec<u8>>)>,
    /// Starts in 1970, so that any use of the client's clock shows.
    pub now: DateTime<Utc>,
    /// The method and target of each request.
    pub log: Vec<String>,
    /// The headers of each request.
    pub headers: Vec<BTreeMap<String, String>>,
    /// Requests that are signed for another region get this status.
    pub region: Option<(&'static str, u16)>,
    /// Each fault applies once, to the first request whose log line contains the text.
    faults: Vec<(&'static str, Fault)>,
}

struct Request {
    line: String,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

struct Reply {
    status: u16,
    headers: String,
    body: Vec<u8>,
}

fn reply(status: u16, body: impl Into<Vec<u8>>) -> Reply {
    Reply { status, headers: String::new(), body: body.into() }
}

fn error(status: u16, code: &str) -> Reply {
    reply(
        status,
        format!("\n <?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>No.</Message></Error>"),
    )
}

fn etag(bytes: &[u8]) -> String {
    format!("\"{}\"", hex(&Md5::digest(bytes)))
}

/// Under SSE-KMS, an ETag is not an MD5.
fn new_object(bytes: Vec<u8>, md5_etag: String, encryption: String, modified: DateTime<Utc>) -> StoredObject {
    let etag = if encryption.starts_with("aws:kms") { etag(md5_etag.as_bytes()) } else { md5_etag };
    StoredObject { bytes, modified, etag, encryption }
}

fn http_date(time: DateTime<Utc>) -> String {
    time.format("%a, %d %b %Y %H:%M:%S GMT").to_string()
}

fn decode(text: &str) -> String {
    let text = text.replace('+', " ");
    let mut pieces = text.split('%');
    let mut bytes = pieces.next().unwrap().as_bytes().to_vec();
    for piece in pieces {
        bytes.push(u8::from_str_radix(&piece[..2], 16).unwrap());
        bytes.extend(piece[2..].bytes());
    }
    String::from_utf8(bytes).unwrap()
}

/// Returns the page of `entries` (marker and XML) that follows the marker `after`.
fn page(root: &str, next: &str, entries: BTreeMap<String, String>, after: &str) -> Reply {
    let rest: Vec<_> = entries.iter().filter(|(marker, _)| marker.as_str() > after).collect();
    let entries = &rest[..rest.len().min(PAGE_ENTRIES)];
    let items: String = entries.iter().map(|(_, xml)| xml.as_str()).collect();
    let marker = escape(entries.last().map_or("", |(marker, _)| marker));
    let is_truncated = rest.len() > PAGE_ENTRIES;
    let paging = format!("<IsTruncated>{is_truncated}</IsTruncated><{next}>{marker}</{next}>");
    reply(200, format!("<{root} xmlns=\"s3\">{paging}{items}</{root}>"))
}

impl State {
    pub(super) fn insert(&mut self, key: &str, bytes: &[u8]) {
        let object = new_object(bytes.to_vec(), etag(bytes), String::new(), self.now);
        self.objects.insert(key.to_owned(), object);
    }

    fn execute(&mut self, request: &Request, rots: bool) -> Reply {
        let (method, target) = request.line.split_once(' ').unwrap();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query: BTreeMap<_, _> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
        let parameter = |name| query.get(name).map_or_else(String::new, |value| decode(value));
        if let Some((region, status)) = self.region
            && !request.headers["authorization"].contains(&format!("/{region}/"))
        {
            return Reply { headers: format!("x-amz-bucket-region: {region}\r\n"), ..reply(status, "") };
        }
        let bucket = if request.headers["host"].starts_with("bucket.") { "" } else { "/bucket" };
        let Some(key) = path.strip_prefix(bucket) else { return error(404, "NoSuchBucket") };
        let key = decode(key.strip_prefix('/').unwrap_or(key));
        if matches!(method, "PUT" | "POST") {
            if request.headers["content-md5"] != BASE64_STANDARD.encode(Md5::digest(&request.body)) {
                return error(400, "BadDigest");
            }
            assert_eq!(request.headers["x-amz-content-sha256"], sha256(&request.body));
        }
        let mut body = request.body.clone();
        if rots {
            body[0] ^= 1;
        }
        let encryption = request.headers.iter().filter(|(name, _)| name.starts_with(ENCRYPTION_HEADER));
        let encryption = encryption.map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(" ");
        let id = parameter("uploadId");
        match method {
            "GET" if query.contains_key("uploads") => {
                let uploads =
                    self.uploads.iter().filter(|(_, upload)| upload.0.starts_with(&parameter("prefix")));
                let entries = uploads.map(|(id, (key, ..))| {
                    (
                        id.clone(),
                        format!("<Upload><Key>{}</Key><UploadId>{id}</UploadId></Upload>", escape(key)),
                    )
                });
                let after = parameter("upload-id-marker");
                page("ListMultipartUploadsResult", "NextUploadIdMarker", entries.collect(), &after)
            }
            "GET" if key.is_empty() => {
                let entries = self.entries(&parameter("prefix"), query.contains_key("delimiter"));
                page("ListBucketResult", "NextContinuationToken", entries, &parameter("continuation-token"))
            }
            "GET" | "HEAD" => self.get(&key, &request.headers),
            "POST" if id.is_empty() => {
                let id = format!("id+{}", self.log.len());
                self.uploads.insert(
                    id.clone(),
                    (key, StoredObject { encryption, ..StoredObject::default() }, BTreeMap::new()),
                );
                let root = "InitiateMultipartUploadResult";
                reply(200, format!("<{root}><UploadId>{id}</UploadId></{root}>"))
            }
            "PUT" if id.is_empty() => {
                let object = new_object(body.clone(), etag(&body), encryption, self.now);
                let mut headers = format!("ETag: {}\r\n", object.etag);
                if let Some(method) = request.headers.get(ENCRYPTION_HEADER) {
                    headers += &format!("{ENCRYPTION_HEADER}: {method}\r\n");
                }
                self.objects.insert(key, object);
                Reply { headers, ..reply(200, "") }
            }
            "DELETE" if id.is_empty() => {
                self.objects.remove(&key);
                reply(204, "")
            }
            _ if !self.uploads.contains_key(&id) => error(404, "NoSuchUpload"),
            "PUT" => {
                let parts = &mut self.uploads.get_mut(&id).unwrap().2;
                parts.insert(parameter("partNumber").parse().unwrap(), body.clone());
                Reply { headers: format!("ETag: {}\r\n", etag(&body)), ..reply(200, "") }
            }
            "POST" => {
                let (key, object, parts) = self.uploads.remove(&id).unwrap();
                let digests: Vec<u8> = parts.values().flat_map(Md5::digest).collect();
                let etag = format!("\"{}-{}\"", hex(&Md5::digest(digests)), parts.len());
                let object =
                    new_object(parts.into_values().flatten().collect(), etag, object.encryption, self.now);
                let (root, etag) = ("CompleteMultipartUploadResult", object.etag.clone());
                self.objects.insert(key, object);
                reply(200, format!("<?xml version=\"1.0\"?>\n  <{root}><ETag>{etag}</ETag></{root}>"))
            }
            _ => {
                self.uploads.remove(&id);
                reply(204, "")
            }
        }
    }

    fn entries(&self, prefix: &str, has_delimiter: bool) -> BTreeMap<String, String> {
        let entry = |(key, object): (&String, &StoredObject)| match key.strip_prefix(prefix)?.split_once('/')
        {
            Some((name, _)) if has_delimiter => {
                let dir = format!("{prefix}{name}/");
                Some((
                    dir.clone(),
                    format!("<CommonPrefixes><Prefix>{}</Prefix></CommonPrefixes>", escape(&dir)),
                ))
            }
            _ => {
                let (size, etag) = (object.bytes.len(), object.etag.replace('"', "&quot;"));
                let fields = format!("<Key>{}</Key><Size>{size}</Size><ETag>{etag}</ETag>", escape(key));
                Some((key.clone(), format!("<Contents>{fields}</Contents>")))
            }
        };
        self.objects.iter().filter_map(entry).collect()
    }

    fn get(&self, key: &str, request: &BTreeMap<String, String>) -> Reply {
        let Some(StoredObject { bytes, modified, etag, .. }) = self.objects.get(key) else {
            return error(404, "NoSuchKey");
        };
        let modified = http_date(*modified);
        if request.get("if-match").is_some_and(|expected| expected != etag) {
            return error(412, "PreconditionFailed");
        }
        let headers = format!("ETag: {etag}\r\nLast-Modified: {modified}\r\n");
        let Some(range) = request.get("range") else { return Reply { headers, ..reply(200, &bytes[..]) } };
        let start: usize = range.trim_start_matches("bytes=").trim_end_matches('-').parse().unwrap();
        let headers =
            format!("{headers}Content-Range: bytes {start}-{}/{}\r\n", bytes.len() - 1, bytes.len());
        Reply { headers, ..reply(206, &bytes[start..]) }
    }
}

/// Reads a request's line and headers. Returns `None` if the client has disconnected.
fn read_head(reader: &mut impl BufRead) -> Option<Request> {
    let mut lines = reader.lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let line = lines.next()?.strip_suffix(" HTTP/1.1")?.to_owned();
    let header =
        |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    Some(Request { line, headers: lines.filter_map(header).collect(), body: Vec::new() })
}

fn serve(state: &Mutex<State>, mut stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream);
    while let Some(mut request) = read_head(&mut reader) {
        let fault = {
            let mut state = state.lock().unwrap();
            state.log.push(request.line.clone());
            state.headers.push(request.headers.clone());
            let position = state.faults.iter().position(|(text, _)| request.line.contains(text));
            position.map(|position| state.faults.remove(position).1)
        };
        // The server is also a proxy, whose tunnels all lead to itself.
        if request.line.starts_with("CONNECT") && fault.is_none() {
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
            continue;
        }
        let is_waiting = request.headers.contains_key("expect");
        let is_rejected_early = is_waiting && matches!(fault, Some(Fault::Error(..)));
        if !is_rejected_early {
            if is_waiting {
                stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
            }
            request.body =
                vec![0; request.headers.get("content-length").map_or(0, |text| text.parse().unwrap())];
            reader.read_exact(&mut request.body)?;
        }
        if let Some(Fault::After(action)) = &fault {
            action();
        }
        let mut state = state.lock().unwrap();
        match fault {
            Some(Fault::Ignore(name)) => drop(request.headers.remove(name)),
            Some(Fault::Corrupt) => request.body[0] ^= 1,
            Some(Fault::Delay(time)) => state.now += time,
            _ => {}
        }
        let Reply { status, headers, body } = match &fault {
            Some(Fault::Error(status, code)) => error(*status, code),
            Some(Fault::Body(status, body)) => reply(*status, body.as_str()),
            _ => state.execute(&request, matches!(fault, Some(Fault::Rot))),
        };
        let date = http_date(state.now);
        drop(state);
        let sent = match fault {
            Some(Fault::LoseResponse) => break,
            Some(Fault::Cut(bytes) | Fault::Stall(bytes)) => bytes,
            _ if request.line.starts_with("HEAD") => 0,
            _ => body.len(),
        };
        let head =
            format!("HTTP/1.1 {status} X\r\nDate: {date}\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
        stream.write_all(&[head.as_bytes(), &body[..sent]].concat())?;
        if is_rejected_early || matches!(fault, Some(Fault::Cut(_))) {
            break;
        }
    }
    Ok(())
}

pub(super) struct MockServer {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl MockServer {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self { address: listener.local_addr().unwrap(), state: Arc::default() };
        let state = server.state.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = state.clone();
                thread::spawn(move || serve(&state, &stream));
            }
        });
        server
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Applies `fault` to the next `count` requests whose method and target contain `text`.
    pub(super) fn inject(&self, text: &'static str, count: usize, fault: Fault) {
        self.state().faults.extend(std::iter::repeat_n((text, fault), count));
    }

    /// Returns the number of requests so far whose method and target contain `text`.
    pub(super) fn count(&self, text: &str) -> usize {
        self.state().log.iter().filter(|line| line.contains(text)).count()
    }
}
