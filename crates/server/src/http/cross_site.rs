//! Rejects requests that the pages of other sites make a browser send. The browser would send them with its
//! own certificate or, if there is no authentication, from the only machine that is let in.
//!
//! For requests that change something, the browser names the page's site in `Sec-Fetch-Site` or `Origin`. If
//! a site's name suddenly resolves to this machine, the browser considers this machine to be that site; but
//! it still uses that name, in `Host`. Names that are meant to lead here, such as a proxy's, are configured.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::Response;
use evenkeel_transport::OptionsError;

use super::problem::problem_with_reason;

const FETCH_SITE: &str = "sec-fetch-site";

/// The names by which a port may be addressed, besides those of the machine itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostNames {
    /// The host on which it listens.
    host: String,
    /// In the form that browsers use.
    further: Vec<Authority>,
}

impl HostNames {
    /// From the settings `network.host` and `network.host_names`.
    ///
    /// # Errors
    /// If one of the latter is not a name.
    pub fn new(host: &str, further: &[String]) -> Result<Self, OptionsError> {
        let parsed = |name: &String| {
            let authority = name.to_ascii_lowercase().parse().ok().filter(is_name);
            authority.ok_or_else(|| OptionsError {
                key: "network.host_names",
                value: format!("{name:?}"),
                problem: "is not a host's name".into(),
                remedy: "write it as browsers show it, such as ops.example.net or ops.example.net:8443"
                    .into(),
            })
        };
        let further = further.iter().map(parsed).collect::<Result<_, _>>()?;
        Ok(Self { host: host.to_ascii_lowercase(), further })
    }

    /// Whether names have been configured for this port.
    pub(crate) fn are_given(&self) -> bool {
        !self.further.is_empty()
    }

    /// Whether a request with this `Host` is meant for this port. Addresses are always accepted: no site can
    /// make an address lead elsewhere.
    fn include(&self, host: &str) -> bool {
        let Ok(asked) = host.to_ascii_lowercase().parse::<Authority>() else { return false };
        let name = asked.host();
        let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let is_local = name == "localhost" || name.ends_with(".localhost") || name == self.host;
        is_address || is_local || self.further.iter().any(|further| further.host() == name)
    }
}

/// Whether this is only a name, perhaps with a port.
fn is_name(authority: &Authority) -> bool {
    let (text, name) = (authority.as_str(), authority.host());
    let has_port = || authority.port_u16().is_some_and(|port| text == format!("{name}:{port}"));
    !name.is_empty() && !name.contains('*') && (text == name || has_port())
}

/// Why a request is not for this port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Foreign {
    Page,
    Host,
}

impl Foreign {
    fn reason(self) -> &'static str {
        match self {
            Self::Page => "FOREIGN_PAGE",
            Self::Host => "FOREIGN_HOST",
        }
    }

    fn detail(self, headers: &HeaderMap) -> String {
        let given =
            |name| String::from_utf8_lossy(headers.get(name).map(HeaderValue::as_bytes).unwrap_or_default());
        match self {
            Self::Page => format!(
                "a page of another site (Origin {:?}, Host {:?}) sent this request; use the gateway's console or evenkeel \
                 instead. If there is a proxy in between, name it in network.host_names, or let it keep the Host",
                given(header::ORIGIN),
                given(header::HOST)
            ),
            Self::Host => format!(
                "Host {:?} is not a name of this port, which without authentication accepts only its own names; use localhost or an \
                 IP address, add the name to network.host_names if it should lead here, like a proxy's, or set auth.tokens_file",
                given(header::HOST)
            ),
        }
    }
}

/// If `is_private`, callers are not authenticated, and only requests that use one of the port's names are
/// served.
pub(crate) async fn reject_cross_site(
    State((is_private, names)): State<(bool, Arc<HostNames>)>,
    request: Request,
    next: Next,
) -> Response {
    let Some(foreign) = foreign(request.method(), request.headers(), is_private, &names) else {
        return next.run(request).await;
    };
    problem_with_reason(
        StatusCode::FORBIDDEN,
        request.uri(),
        foreign.detail(request.headers()),
        foreign.reason(),
    )
}

fn foreign(method: &Method, headers: &HeaderMap, is_private: bool, names: &HostNames) -> Option<Foreign> {
    let given = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = given(header::HOST.as_str());
    if is_private && host.is_some_and(|host| !names.include(host)) {
        return Some(Foreign::Host);
    }
    let is_read = matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS);
    let is_own = match (given(FETCH_SITE), given(header::ORIGIN.as_str())) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        // From an older browser, or from one that does not consider the connection secure.
        (None, Some(origin)) => {
            let mut ours = names.further.iter().map(Authority::as_str).chain(host);
            ours.any(|host| is_at(origin, host))
        }
        (None, None) => true,
    };
    (!is_read && !is_own).then_some(Foreign::Page)
}

/// Whether a page's origin, `http://HOST:PORT`, is this host. Either may leave out the default port.
fn is_at(origin: &str, host: &str) -> bool {
    let (Ok(origin), Ok(host)) = (origin.parse::<Uri>(), host.parse::<Authority>()) else { return false };
    let usual = if origin.scheme_str() == Some("https") { 443 } else { 80 };
    origin.scheme().is_some()
        && origin.host().is_some_and(|name| name.eq_ignore_ascii_case(host.host()))
        && origin.port_u16().unwrap_or(usual) == host.port_u16().unwrap_or(usual)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(given: &[(&'static str, &'static str)]) -> HeaderMap {
        given.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn only_own_pages_and_programs_may_change_something() {
        const OURS: (&str, &str) = ("host", "ops.example.net:8080");
        let table: [(&[(&str, &str)], bool); 14] = [
            (&[OURS], true),
            (&[], true),
            (&[OURS, (FETCH_SITE, "same-origin"), ("origin", "http://behind-a-proxy")], true),
            (&[OURS, (FETCH_SITE, "none")], true),
            (&[OURS, (FETCH_SITE, "same-site")], false),
            (&[OURS, (FETCH_SITE, "cross-site")], false),
            (&[OURS, ("origin", "http://ops.example.net:8080")], true),
            (&[OURS, ("origin", "http://OPS.example.net:8080")], true),
            (&[OURS, ("origin", "http://ops.example.net")], false),
            (&[OURS, ("origin", "http://evil.example.net:8080")], false),
            (&[OURS, ("origin", "null")], false),
            (&[("host", "ops.example.net:443"), ("origin", "https://ops.example.net")], true),
            (&[("host", "ops.example.net"), ("origin", "http://ops.example.net:443")], false),
            (&[("origin", "http://ops.example.net")], false),
        ];
        for (given, may) in table {
            let headers = headers(given);
            let expected = (!may).then_some(Foreign::Page);
            let names = HostNames::default();
            assert_eq!(foreign(&Method::POST, &headers, false, &names), expected, "{given:?}");
            assert_eq!(foreign(&Method::GET, &headers, false, &names), None, "{given:?}");
        }
    }

    #[test]
    fn configured_names_are_accepted_behind_a_proxy() {
        let further = ["Ops.example.net".to_owned(), "ops.example.net:8443".to_owned()];
        let names = HostNames::new("Node-1", &further).unwrap();
        let table = [
            ("node-1:8080", "http://node-1:8080", None),
            ("ops.example.net", "https://ops.example.net", None),
            ("ops.example.net", "https://ops.example.net:8443", None),
            ("127.0.0.1:8080", "http://ops.example.net", None),
            ("127.0.0.1:8080", "http://ops.example.net:3000", Some(Foreign::Page)),
            ("127.0.0.1:8080", "http://node-1", Some(Foreign::Page)),
            ("127.0.0.1:8080", "http://evil.example.net", Some(Foreign::Page)),
            ("evil.example.net", "http://evil.example.net", Some(Foreign::Host)),
        ];
        for (host, origin, expected) in table {
            let headers = headers(&[("host", host), ("origin", origin)]);
            assert_eq!(foreign(&Method::POST, &headers, true, &names), expected, "{host} {origin}");
        }
        for wrong in
            ["", "https://ops.example.net", "ops.example.net/", "*.example.net", "a@b", "ops:x", "a b"]
        {
            let error = HostNames::new("", &[wrong.to_owned()]).unwrap_err().to_string();
            assert!(error.starts_with(&format!("network.host_names = {wrong:?}: is not")), "{error}");
        }
    }

    #[test]
    fn a_private_port_is_asked_for_by_its_names_or_an_address() {
        let table = [
            ("localhost:8080", true),
            ("LocalHost", true),
            ("console.localhost:8080", true),
            ("127.0.0.1:8080", true),
            ("127.8.8.8", true),
            ("[::1]:8080", true),
            ("evil.example.net:8080", false),
            ("localhost.example.net", false),
            ("notlocalhost", false),
            ("10.0.0.1.example.net", false),
            ("10.0.0.1:8080", true),
            ("[fd00::1]", true),
            ("", false),
        ];
        let names = HostNames::default();
        for (host, is_ours) in table {
            let headers = headers(&[("host", host)]);
            let expected = (!is_ours).then_some(Foreign::Host);
            assert_eq!(foreign(&Method::GET, &headers, true, &names), expected, "{host}");
            assert_eq!(foreign(&Method::GET, &headers, false, &names), None, "{host}");
        }
        assert_eq!(foreign(&Method::GET, &HeaderMap::new(), true, &names), None);
    }
}
