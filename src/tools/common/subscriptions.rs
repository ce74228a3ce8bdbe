//! Detects subscriptions that would make the target of an import or restore forward points to itself.

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};

use tidemark_meta::ClusterMeta;

use super::admin_client::AdminClient;

/// Returns the destinations that do not point at the target's cluster, and a note if any was removed. `name`
/// describes the subscription, which must be skipped if no destination remains.
pub(crate) fn remove_loops(
    name: &str,
    destinations: &[String],
    target: &AdminClient,
    target_meta: &ClusterMeta,
) -> (Vec<String>, Option<String>) {
    let (loops, others): (Vec<String>, Vec<String>) =
        destinations.iter().cloned().partition(|url| is_target_url(url, target, target_meta));
    let note = (!loops.is_empty()).then(|| match others.is_empty() {
        true => format!("skipped {name} because its destination is this server"),
        false => {
            let addresses: Vec<&str> = loops.iter().map(|url| host_and_port(url)).collect();
            format!("removed this server ({}) from the destinations of {name}", addresses.join(", "))
        }
    });
    (others, note)
}

/// Returns whether a subscription destination is the HTTP API of the target or another node of its cluster.
fn is_target_url(url: &str, target: &AdminClient, target_meta: &ClusterMeta) -> bool {
    if url.split_once("://").is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("udp")) {
        return false;
    }
    let destinations = resolve(host_and_port(url));
    let is_destination = |addresses: Vec<SocketAddr>| addresses.iter().any(|it| destinations.contains(it));
    let server = &target.connection.target().address;
    let is_server = match target.connection.target().unix {
        // The target is a temporary server on this machine. A destination matches if it has the configured
        // HTTP port and a local IP address; binding succeeds only for a local address.
        Some(_) => destinations.iter().any(|address| {
            u32::from(address.port()) == server.port && UdpSocket::bind((address.ip(), 0)).is_ok()
        }),
        None => target
            .connection
            .targets()
            .any(|node| is_destination(resolve((node.address.host.as_str(), node.address.port as u16)))),
    };
    is_server || target_meta.nodes.iter().any(|node| is_destination(resolve(node.http_address.as_str())))
}

fn resolve(address: impl ToSocketAddrs) -> Vec<SocketAddr> {
    address.to_socket_addrs().map(Iterator::collect).unwrap_or_default()
}

/// Returns the `host:port` of a URL, without its scheme, credentials, path, query or fragment. Must split the
/// URL in the same way as the subscriber's `Destination::parse`.
fn host_and_port(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    authority.rsplit_once('@').map_or(authority, |(_, address)| address)
}

#[cfg(test)]
mod tests {
    use super::host_and_port;

    #[test]
    fn host_and_port_ignores_credentials_and_path() {
        for (url, expected) in [
            ("http://db:8086", "db:8086"),
            ("http://db:8086/", "db:8086"),
            ("http://db:8086/prefix/", "db:8086"),
            ("http://db:8086?db=a", "db:8086"),
            ("http://db:8086#fragment", "db:8086"),
            ("http://user:secret@db:8086", "db:8086"),
            ("https://user:p@ss@db:8086/prefix", "db:8086"),
            ("http://db:8086/a@other:9000", "db:8086"),
            ("http://user:secret@[::1]:8086/prefix", "[::1]:8086"),
            ("db:8086", "db:8086"),
            ("", ""),
        ] {
            assert_eq!(host_and_port(url), expected, "wrong address for {url:?}");
        }
    }
}
