//! Gateways' addresses as people write them.

use std::net::Ipv6Addr;

/// A gateway's gRPC port, unless it is configured otherwise.
const GATEWAY_PORT: u16 = 26500;

/// The address with the default port if it has none. An invalid address is left for the client to refuse.
pub fn with_default_port(address: &str) -> String {
    let address = address.trim();
    let (scheme, rest) = address.split_at(address.find("://").map_or(0, |at| at + "://".len()));
    let host = rest.trim_end_matches('/');
    if host.parse::<Ipv6Addr>().is_ok() {
        format!("{scheme}[{host}]:{GATEWAY_PORT}")
    } else if host.ends_with(']') || !(host.is_empty() || host.contains([':', '/'])) {
        format!("{scheme}{host}:{GATEWAY_PORT}")
    } else {
        address.to_owned()
    }
}

/// The host of a `HOST:PORT`. An IPv6 address keeps its brackets.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_port_is_the_default() {
        for (given, expected) in [
            ("gateway-0.example.net", "gateway-0.example.net:26500"),
            (" 10.0.0.1", "10.0.0.1:26500"),
            ("https://a/", "https://a:26500"),
            ("[::1]", "[::1]:26500"),
            ("::1", "[::1]:26500"),
        ] {
            assert_eq!(with_default_port(given), expected);
        }
        for unchanged in ["a:1", "[::1]:1", "http://a:1/", "", "a:", ":1", "a/b"] {
            assert_eq!(with_default_port(unchanged), unchanged);
        }
    }
}
