//! The bucket's HTTP address, and the proxy that leads to it.

use std::net::IpAddr;

use ureq::Proxy;
use ureq::ProxyProtocol::{Http, Https};
use ureq::http::Uri;

use super::settings::Settings;
use crate::Result;

pub(super) const NO_PROXY_ADVICE: &str = "to connect directly, add the server to NO_PROXY";

/// The region prefixes and domains of the AWS partitions that are not under `amazonaws.com`, from the
/// `partitions.json` of the AWS SDKs.
const PARTITIONS: [(&str, &str); 6] = [
    ("cn-", "amazonaws.com.cn"),
    ("eusc-", "amazonaws.eu"),
    ("eu-isoe-", "cloud.adc-e.uk"),
    ("us-iso-", "c2s.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov"),
    ("us-isof-", "csp.hci.ic.gov"),
];

pub(super) struct Endpoint {
    pub scheme: &'static str,
    /// The bucket's name and a dot in virtual-host style, and empty in path style.
    subdomain: String,
    /// The host and the optional port. `None` on AWS, where they depend on the region.
    pub server: Option<String>,
    /// What precedes the region in a host of AWS.
    service: &'static str,
    /// The encoded path of the bucket, without a trailing slash.
    pub path: String,
    pub proxy: Option<Proxy>,
}

impl Endpoint {
    pub(super) fn new(bucket: &str, region: &str, settings: &Settings<'_>) -> Result<Self> {
        let is_on = |variable, keys: &[&str]| {
            settings.find(&[variable], keys).is_some_and(|(_, value)| value.eq_ignore_ascii_case("true"))
        };
        let variable = settings.find(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], &[]);
        if let Some(problem) = settings.problems.first().filter(|_| variable.is_none()) {
            return Err(problem.as_str().into());
        }
        let url = variable
            .or_else(|| settings.find(&[], &["services.s3.endpoint_url", "endpoint_url"]))
            .filter(|_| !is_on("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", &["ignore_configured_endpoint_urls"]));
        let (scheme, server, path) = match url {
            // The value is not quoted, because it may contain a password.
            Some((name, url)) => parse_url(&url)
                .ok_or(format!("{name} must have the form https://HOST[:PORT] or http://HOST[:PORT]"))?,
            None => ("https", None, String::new()),
        };
        let is_fips = is_on("AWS_USE_FIPS_ENDPOINT", &["use_fips_endpoint"]);
        let is_dual_stack =
            is_on("AWS_USE_DUALSTACK_ENDPOINT", &["s3.use_dualstack_endpoint", "use_dualstack_endpoint"]);
        let service = match (is_fips, is_dual_stack) {
            (false, false) => "s3",
            (false, true) => "s3.dualstack",
            (true, false) => "s3-fips",
            (true, true) => "s3-fips.dualstack",
        };
        let prefers_virtual = match settings.find(&[], &["s3.addressing_style"]) {
            Some((_, style)) if style == "virtual" || style == "path" => style == "virtual",
            Some((name, style)) if style != "auto" => {
                return Err(format!("{name} must be auto, path or virtual").into());
            }
            _ => server.is_none(),
        };
        // A wildcard certificate covers a single DNS label, and an IP address has no subdomains.
        let is_label = bucket.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'));
        let is_ip =
            |it: &String| it.starts_with('[') || it.chars().all(|c| matches!(c, '0'..='9' | '.' | ':'));
        let (subdomain, path) = match prefers_virtual && is_label && !server.as_ref().is_some_and(is_ip) {
            true => (format!("{bucket}."), path),
            false => (String::new(), format!("{path}/{bucket}")),
        };
        let endpoint = Self { scheme, subdomain, server, service, path, proxy: None };
        Ok(Self { proxy: find_proxy(scheme, &endpoint.host(region), settings)?, ..endpoint })
    }

    /// Returns the host and the optional port.
    pub(super) fn host(&self, region: &str) -> String {
        let partition = PARTITIONS.iter().find(|(prefix, _)| region.starts_with(prefix));
        let (service, domain) = (self.service, partition.map_or("amazonaws.com", |(_, domain)| domain));
        self.subdomain.clone()
            + &self.server.clone().unwrap_or_else(|| format!("{service}.{region}.{domain}"))
    }
}

/// Returns `None` for a loopback host, and if `NO_PROXY` lists `*`, the host or one of its domains, with or
/// without the port.
fn find_proxy(scheme: &str, host: &str, settings: &Settings<'_>) -> Result<Option<Proxy>> {
    let either_case = |name: &str| settings.find(&[name, &name.to_uppercase()], &[]);
    let host = format!(".{host}").to_lowercase();
    let bare = host.rsplit_once(':').filter(|_| !host.ends_with(']')).map_or(&*host, |(bare, _)| bare);
    let is_exempt = either_case("no_proxy").unwrap_or_default().1.split(',').any(|entry| {
        let suffix = format!(".{}", entry.trim().trim_start_matches('.')).to_lowercase();
        suffix == ".*" || host.ends_with(&suffix) || bare.ends_with(&suffix)
    });
    let name = bare.trim_matches(['.', '[', ']']);
    let is_loopback = name == "localhost" || name.parse().is_ok_and(|it: IpAddr| it.is_loopback());
    let setting = either_case(&format!("{scheme}_proxy")).filter(|_| !is_exempt && !is_loopback);
    let Some((name, url)) = setting else { return Ok(None) };
    let proxy = Proxy::new(&url).ok().filter(|it| matches!(it.protocol(), Http | Https));
    proxy.as_ref().and_then(with_tunnel).map(Some).ok_or(
        format!("{name} must have the form http[s]://[USER:PASSWORD@]HOST[:PORT]; {NO_PROXY_ADVICE}").into(),
    )
}

/// Returns `proxy`, set to use `CONNECT` for plain HTTP too. A proxy that forwards a request may change its
/// signed headers, and its own errors would look like those of S3.
fn with_tunnel(proxy: &Proxy) -> Option<Proxy> {
    let mut builder = Proxy::builder(proxy.protocol()).host(proxy.host()).port(proxy.port());
    if let Some(username) = proxy.username() {
        builder = builder.username(username);
    }
    if let Some(password) = proxy.password() {
        builder = builder.password(password);
    }
    builder.force_tunnel(true).build().ok()
}

/// Returns the scheme, server and path.
fn parse_url(url: &str) -> Option<(&'static str, Option<String>, String)> {
    let uri: Uri = url.parse().ok()?;
    let (scheme, default_port) = [("https", ":443"), ("http", ":80")]
        .into_iter()
        .find(|(scheme, _)| uri.scheme_str() == Some(scheme))?;
    let host = uri.authority()?.as_str();
    let has_valid_port = uri.port().is_some() || uri.host() == Some(host);
    // Proxies remove a default port from the `Host` header, which would invalidate the signature.
    let server = host.strip_suffix(default_port).unwrap_or(host).to_owned();
    (has_valid_port && !url.contains(['@', '?', '#']))
        .then(|| (scheme, Some(server), uri.path().trim_end_matches('/').to_owned()))
}
