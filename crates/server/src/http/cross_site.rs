//! Rejects requests that the pages of other sites make a browser send. The browser would send them with its
//! own certificate or, if there is no authentication, from the only machine that is let in.
//!
//! The browser names the page's site in `Sec-Fetch-Site` or `Origin`. If a site's name suddenly resolves to this
//! machine (DNS rebinding), the browser considers this machine to be that site; but it still uses that name, in
//! `Host`. Names that are meant to lead here, such as a proxy's, are configured.
//!
//! A port that is open to the network cannot know all the names by which programs call it. So unless names are
//! configured, it checks only those that a browser uses, and accepts those that no other site can have.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::Response;
use evenkeel_transport::{Need, OptionsError};

use super::problem::problem_with_reason;

/// Browsers send these two together, and only over HTTPS or to the machine itself. No page can set them.
const FETCH_SITE: &str = "sec-fetch-site";
const FETCH_MODE: &str = "sec-fetch-mode";
/// Keeps a page from embedding a response as a script or an image. Over plain HTTP, nothing in such a request names the page.
const RESOURCE_POLICY: (HeaderName, HeaderValue) =
    (HeaderName::from_static("cross-origin-resource-policy"), HeaderValue::from_static("same-origin"));
/// Nobody can register a name below these in the public DNS. They include the names of Kubernetes.
const PRIVATE_DOMAINS: [&str; 4] = [".local", ".internal", ".home.arpa", ".svc"];

/// Whose `Host` must be one of the port's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostCheck {
    /// Callers are authenticated, and a page has no credentials under a name of its own.
    Nobody,
    /// The port does not know all its names.
    Browsers,
    Everybody,
}

/// What decides whether a request is for a port.
pub(crate) struct Site {
    pub(crate) names: HostNames,
    pub(crate) check: HostCheck,
    pub(crate) need: fn(&Method, &str) -> Need,
}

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
                "Host {:?} is not a name of this port, which has no authentication; use localhost or an IP address, \
                 list all names that should lead here in network.host_names, or set auth.tokens_file",
                given(header::HOST)
            ),
        }
    }
}

pub(crate) async fn reject_cross_site(
    State(site): State<Arc<Site>>,
    request: Request,
    next: Next,
) -> Response {
    let (uri, headers) = (request.uri(), request.headers());
    if let Some(foreign) = site.foreign(request.method(), uri.path(), headers) {
        return problem_with_reason(StatusCode::FORBIDDEN, uri, foreign.detail(headers), foreign.reason());
    }
    let policy = is_from_browser(headers).then_some(RESOURCE_POLICY);
    let mut response = next.run(request).await;
    response.headers_mut().extend(policy);
    response
}

impl Site {
    fn foreign(&self, method: &Method, path: &str, headers: &HeaderMap) -> Option<Foreign> {
        let host = text(headers, "host");
        if host.is_some_and(|host| !self.accepts_host(host, headers)) {
            return Some(Foreign::Host);
        }
        let origin = text(headers, "origin");
        let is_from = |host: &str| origin.is_some_and(|origin| is_at(origin, host));
        let is_listed = self.names.further.iter().map(Authority::as_str).any(is_from);
        let is_own = match text(headers, FETCH_SITE) {
            Some(site) => matches!(site, "same-origin" | "none"),
            // From a program, an older browser, or one that does not consider the connection secure.
            None => origin.is_none() || is_listed || host.is_some_and(is_from),
        };
        if is_own {
            return None;
        }
        // A page that links here does not see the response.
        let is_link = text(headers, FETCH_MODE) == Some("navigate");
        let is_read = matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS);
        let is_allowed = is_read && (is_link || is_listed || (self.need)(method, path) == Need::Nothing);
        (!is_allowed).then_some(Foreign::Page)
    }

    fn accepts_host(&self, host: &str, headers: &HeaderMap) -> bool {
        match self.check {
            HostCheck::Nobody => true,
            HostCheck::Browsers => {
                !is_from_browser(headers)
                    || is_over_https(headers)
                    || is_private(host)
                    || self.names.include(host)
            }
            HostCheck::Everybody => self.names.include(host),
        }
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// A page can hide its `Referer` and, in some browsers, replace `User-Agent`. It cannot remove `Accept-Language`.
fn is_from_browser(headers: &HeaderMap) -> bool {
    let has = |name: &str| headers.contains_key(name);
    // The `fetch` of Node.js imitates a browser, apart from this.
    if has(FETCH_MODE) && !has(FETCH_SITE) {
        return false;
    }
    let agent = text(headers, "user-agent").unwrap_or_default();
    let names_browser = agent.starts_with("Mozilla/") && !agent.contains("PowerShell/");
    names_browser || ["accept-language", "origin", "referer", FETCH_SITE].into_iter().any(has)
}

/// Whether the browser has seen a certificate for the name in `Host`, here or at a proxy. Another site's name has none there.
fn is_over_https(headers: &HeaderMap) -> bool {
    let is_plain = |name: &str| text(headers, name).is_some_and(|page| page.starts_with("http://"));
    match text(headers, FETCH_SITE) {
        // A browser can be told to treat a plain site as secure.
        Some("same-origin") => !is_plain("origin") && !is_plain("referer"),
        site => site.is_some(),
    }
}

/// Whether only the local network can give this name an address, as with the services of Compose and Kubernetes.
fn is_private(host: &str) -> bool {
    host.to_ascii_lowercase().parse::<Authority>().is_ok_and(|asked| {
        let name = asked.host();
        !name.contains('.') || PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain))
    })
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
    use evenkeel_transport::Role;

    use super::*;

    const PUBLIC: &str = "/console/main.js";

    fn site(check: HostCheck, names: &HostNames) -> Site {
        let need = |_: &_, path: &str| if path == PUBLIC { Need::Nothing } else { Need::Role(Role::Read) };
        Site { names: names.clone(), check, need }
    }

    fn foreign(method: &Method, headers: &HeaderMap, check: HostCheck, names: &HostNames) -> Option<Foreign> {
        site(check, names).foreign(method, "/v2/records/k", headers)
    }

    fn headers(given: &[(&'static str, &'static str)]) -> HeaderMap {
        given.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn only_own_pages_and_programs_are_served() {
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
            assert_eq!(foreign(&Method::POST, &headers, HostCheck::Nobody, &names), expected, "{given:?}");
            assert_eq!(foreign(&Method::GET, &headers, HostCheck::Nobody, &names), expected, "{given:?}");
        }
    }

    #[test]
    fn another_site_may_link_here_and_load_what_is_public() {
        let site = site(HostCheck::Nobody, &HostNames::new("", &["app.example.net".to_owned()]).unwrap());
        let table = [
            (Method::GET, "/v2/records/k", (FETCH_MODE, "navigate"), None),
            (Method::POST, "/v2/batch", (FETCH_MODE, "navigate"), Some(Foreign::Page)),
            (Method::GET, "/v2/records/k", (FETCH_MODE, "no-cors"), Some(Foreign::Page)),
            (Method::GET, PUBLIC, (FETCH_MODE, "cors"), None),
            (Method::GET, "/v2/records/k", ("origin", "https://app.example.net"), None),
            (Method::PUT, "/v2/records/k", ("origin", "https://app.example.net"), Some(Foreign::Page)),
        ];
        for (method, path, header, expected) in table {
            let headers = headers(&[(FETCH_SITE, "cross-site"), header]);
            assert_eq!(site.foreign(&method, path, &headers), expected, "{method} {path} {header:?}");
        }
    }

    #[test]
    fn an_open_port_refuses_a_browser_under_a_name_that_another_site_can_have() {
        const BROWSER: (&str, &str) = ("accept-language", "en");
        const PUBLIC_NAME: (&str, &str) = ("host", "other.example:8080");
        const SAME_ORIGIN: (&str, &str) = (FETCH_SITE, "same-origin");
        let table: [(&[(&str, &str)], bool); 17] = [
            (&[PUBLIC_NAME, BROWSER], false),
            (&[PUBLIC_NAME, ("user-agent", "Mozilla/5.0")], false),
            (&[PUBLIC_NAME, ("user-agent", "curl/8.5.0"), ("accept-language", "")], false),
            (&[PUBLIC_NAME, ("origin", "http://other.example:8080")], false),
            (&[PUBLIC_NAME, SAME_ORIGIN, ("referer", "http://other.example:8080/")], false),
            (&[("host", "other.example."), BROWSER], false),
            (&[("host", "svc.local.example"), BROWSER], false),
            (&[PUBLIC_NAME, ("user-agent", "Prometheus/2.53.0")], true),
            (&[PUBLIC_NAME, ("user-agent", "Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4.0")], true),
            (&[PUBLIC_NAME, ("user-agent", "node"), ("accept-language", "*"), (FETCH_MODE, "cors")], true),
            (&[PUBLIC_NAME, BROWSER, SAME_ORIGIN, ("origin", "https://other.example:8080")], true),
            (&[PUBLIC_NAME, BROWSER, (FETCH_SITE, "none")], true),
            (&[("host", "gateway:8080"), BROWSER], true),
            (&[("host", "evenkeel-gateway.store.svc"), BROWSER], true),
            (&[("host", "evenkeel-gateway.store.svc.cluster.local:8080"), BROWSER], true),
            (&[("host", "localhost:18080"), BROWSER], true),
            (&[("host", "10.1.2.3:8080"), BROWSER], true),
        ];
        for (given, may) in table {
            for method in [Method::GET, Method::PUT] {
                let found = foreign(&method, &headers(given), HostCheck::Browsers, &HostNames::default());
                assert_eq!(found, (!may).then_some(Foreign::Host), "{method} {given:?}");
            }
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
            assert_eq!(
                foreign(&Method::POST, &headers, HostCheck::Everybody, &names),
                expected,
                "{host} {origin}"
            );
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
            assert_eq!(foreign(&Method::GET, &headers, HostCheck::Everybody, &names), expected, "{host}");
            assert_eq!(foreign(&Method::GET, &headers, HostCheck::Nobody, &names), None, "{host}");
        }
        assert_eq!(foreign(&Method::GET, &HeaderMap::new(), HostCheck::Everybody, &names), None);
    }
}
