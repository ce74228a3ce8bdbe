//! Chooses the addresses that a node registers in the cluster metadata.

use std::net::{SocketAddr, ToSocketAddrs};

use tidemark_config::Config;

use super::tls::node::NodeCertificate;

/// Returns the address to advertise for a listener. Uses `hostname` if it is set, and the system's host name
/// for a wildcard address. Loopback addresses are returned unchanged.
pub(crate) fn listener_address(config: &Config, address: Option<SocketAddr>) -> String {
    let Some(address) = address else { return String::new() };
    if address.ip().is_loopback() || config.hostname.is_empty() && !address.ip().is_unspecified() {
        return address.to_string();
    }
    let name = match config.hostname.as_str() {
        "" => std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default(),
        name => name.to_owned(),
    };
    format!("{}:{}", name.trim(), address.port())
}

/// Returns the address to advertise for the RPC port, and warns if peers will reject the certificate there.
/// Unlike other listeners, a loopback port uses `hostname` if peers can connect to it by that name. May block
/// on name resolution.
pub(crate) fn rpc_address(
    config: &Config,
    bound: Option<SocketAddr>,
    certificate: Option<&NodeCertificate>,
) -> String {
    let Some(bound) = bound else { return String::new() };
    let verify = |address: &str| certificate.map_or(Ok(()), |certificate| certificate.verify(address));
    let mut address = listener_address(config, Some(bound));
    if bound.ip().is_loopback() && !config.hostname.is_empty() {
        match name_loopback(&config.hostname, bound, |address| verify(address).is_ok()) {
            Ok(named) => address = named,
            Err(reason) => tracing::warn!(
                hostname = config.hostname,
                address,
                reason,
                "ignoring hostname and advertising the loopback address"
            ),
        }
    }
    // This does not prevent startup, because a standalone server works without a valid certificate.
    if let Err(error) = verify(&address) {
        tracing::warn!(%error, "other nodes will reject this node; correct its certificate or hostname");
    }
    address
}

/// Returns `hostname:port` for a loopback listener, or the reason why only its IP address works.
fn name_loopback(
    hostname: &str,
    bound: SocketAddr,
    is_certified: impl Fn(&str) -> bool,
) -> Result<String, &'static str> {
    let named = format!("{hostname}:{}", bound.port());
    let resolved: Vec<_> = named.to_socket_addrs().into_iter().flatten().collect();
    if !resolved.contains(&bound) || !resolved.iter().all(|address| address.ip().is_loopback()) {
        Err("hostname does not resolve to the loopback address in bind-address")
    } else if !is_certified(&named) && is_certified(&bound.to_string()) {
        Err("nodes.certificate is valid for the IP address, but not for hostname")
    } else {
        Ok(named)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_port_is_named_only_if_the_name_works() {
        let check = |hostname: &str, certified: &str, expected: Option<&str>| {
            let bound = SocketAddr::from(([127, 0, 0, 1], 8088));
            let named = name_loopback(hostname, bound, |address| address.starts_with(certified));
            assert_eq!(named.ok().as_deref(), expected, "{hostname}, certified for {certified}");
        };
        check("localhost", "localhost", Some("localhost:8088"));
        check("localhost", "other", Some("localhost:8088"));
        check("localhost", "127.0.0.1", None);
        check("127.0.0.2", "127.0.0.2", None);
    }
}
