//! Interprets a receiver's response other than 2xx: why it refused, what would help, and how long to wait.
//! Pure.

use std::cmp::Reverse;
use std::fmt;
use std::time::{Duration, SystemTime};

use chrono::NaiveDateTime;
use evenkeel_input::escape;
use http::response::Parts;
use http::{HeaderMap, StatusCode, Uri, header};
use percent_encoding::percent_decode_str;

/// A receiver that asks for longer is tried again after this time, because changes are not retained for ever.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10 * 60);
/// HTTP's date format, and the two obsolete ones that a client must also accept.
const DATE_FORMATS: [&str; 3] =
    ["%a, %d %b %Y %H:%M:%S GMT", "%A, %d-%b-%y %H:%M:%S GMT", "%a %b %e %H:%M:%S %Y"];
const QUOTED_CHARS_MAX: usize = 200;
/// Shorter parts of a URL or of a header's value are ordinary words, such as `events` or `Bearer`.
const SECRET_PART_BYTES_MIN: usize = 8;
/// A header with a shorter value holds a number or a switch.
const SECRET_VALUE_BYTES_MIN: usize = 4;
const REMOVED: &str = "(removed)";

/// A response that did not accept a batch. It displays without the request's secrets.
#[derive(Debug)]
pub struct Refusal {
    pub status: StatusCode,
    /// How long the receiver wants no requests.
    pub retry_after: Option<Duration>,
    location: Option<String>,
    body: Option<String>,
}

impl Refusal {
    /// `body` is as much of the body as has arrived.
    pub fn new(head: &Parts, body: &[u8], secrets: &Secrets, now: SystemTime) -> Self {
        let status = head.status;
        let location = head.headers.get(header::LOCATION).filter(|_| status.is_redirection());
        let location = location.and_then(|location| without_credentials(location.to_str().ok()?));
        // It may quote a part of the credentials, which would not be recognized.
        let body = if is_about_credentials(status) { &[][..] } else { body };
        Self {
            status,
            retry_after: retry_after(&head.headers, now),
            location: location.and_then(|location| secrets.quote(&location)),
            body: secrets.quote(&String::from_utf8_lossy(body)),
        }
    }

    /// Whether a changed token or header could end such refusals.
    pub fn may_be_about_headers(&self) -> bool {
        let is_about_load =
            [StatusCode::PAYLOAD_TOO_LARGE, StatusCode::TOO_MANY_REQUESTS].contains(&self.status);
        !self.status.is_server_error() && !is_about_load
    }

    /// `None` if waiting is all that the broker's operator can do.
    fn remedy(&self) -> Option<&'static str> {
        Some(match self.status.as_u16() {
            300..=399 => "redirects are not followed, so set the exporter's url to the final address",
            _ if is_about_credentials(self.status) => {
                "check the exporter's token_file, headers_file or the user in its url"
            }
            404 | 405 | 410 => "check that the exporter's url has the path that accepts a POST",
            413 => "batches shrink to one write; if that is still too large, raise the receiver's limit",
            408 | 425 | 429 => return None,
            400..=499 => "no batch is skipped, so make the receiver accept this POST of application/x-ndjson",
            _ => return None,
        })
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.status)?;
        if let Some(location) = &self.location {
            write!(f, " to {location}")?;
        }
        if let Some(body) = &self.body {
            write!(f, ", saying \"{body}\"")?;
        }
        if let Some(wait) = self.retry_after {
            write!(f, "; waiting {} as Retry-After asks", humantime::format_duration(wait))?;
        }
        self.remedy().map_or(Ok(()), |remedy| write!(f, "; {remedy}"))
    }
}

fn is_about_credentials(status: StatusCode) -> bool {
    matches!(status.as_u16(), 401 | 403 | 407)
}

/// `Retry-After` in whole seconds. A date is compared with the response's own `Date`, because the two clocks
/// may differ.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).map(str::trim);
    let given = text(header::RETRY_AFTER).filter(|given| !given.is_empty())?;
    let seconds = if given.bytes().all(|byte| byte.is_ascii_digit()) {
        given.parse().unwrap_or(u64::MAX)
    } else {
        let wait = date(given)?.duration_since(text(header::DATE).and_then(date).unwrap_or(now)).ok()?;
        wait.as_secs() + u64::from(wait.subsec_nanos() > 0)
    };
    (seconds > 0).then(|| Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

fn date(text: &str) -> Option<SystemTime> {
    let parsed = DATE_FORMATS.iter().find_map(|format| NaiveDateTime::parse_from_str(text, format).ok())?;
    Some(parsed.and_utc().into())
}

/// A `Location` without its user, query and fragment.
fn without_credentials(location: &str) -> Option<String> {
    let location: Uri = location.parse().ok()?;
    let origin = location.scheme().map(|_| origin(&location)).unwrap_or_default();
    Some(format!("{origin}{}", location.path()))
}

/// The URL's scheme, host and port. Its user, path or query may be secret.
pub fn origin(url: &Uri) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}", url.scheme_str().unwrap_or_default(), url.host().unwrap_or_default())
}

/// The parts of a request that a receiver might repeat, and that must not reach the log.
pub struct Secrets(Vec<String>);

impl Secrets {
    /// The URL's password, the long parts of its path and query, and the values of sensitive headers.
    pub fn of(url: &Uri, headers: &HeaderMap) -> Self {
        let user =
            url.authority().and_then(|authority| authority.as_str().rsplit_once('@')).map(|(user, _)| user);
        let password = user.map(|user| user.split_once(':').map_or(user, |(_, password)| password));
        let target = url.path_and_query().map_or("", |target| target.as_str());
        let in_url = long_parts(target, &['/', '?', '&', '=']).chain(password);
        let in_url =
            in_url.flat_map(|part| [part.into(), percent_decode_str(part).decode_utf8_lossy().into_owned()]);
        let values =
            headers.values().filter(|value| value.is_sensitive()).filter_map(|value| value.to_str().ok());
        let in_headers = values.flat_map(|value| {
            // The last word is the credential after a scheme.
            let credential = value.rsplit(' ').next().filter(|word| word.len() >= SECRET_VALUE_BYTES_MIN);
            long_parts(value, &[' ', ',', ';', '=']).chain(credential)
        });
        let mut secrets: Vec<String> =
            in_url.chain(in_headers.map(String::from)).filter(|part| !part.is_empty()).collect();
        // One secret may contain another.
        secrets.sort_by_key(|secret| Reverse(secret.len()));
        Self(secrets)
    }

    /// The beginning of the receiver's text on one line, without the secrets. `None` if it is blank.
    fn quote(&self, text: &str) -> Option<String> {
        let text = self.0.iter().fold(text.to_owned(), |text, secret| text.replace(secret, REMOVED));
        let mut line = text.split_whitespace().collect::<Vec<_>>().join(" ");
        if let Some((end, _)) = line.char_indices().nth(QUOTED_CHARS_MAX) {
            line.replace_range(end.., "…");
        }
        (!line.is_empty()).then(|| escape(&line).into_owned())
    }
}

fn long_parts<'a>(text: &'a str, separators: &'a [char]) -> impl Iterator<Item = &'a str> {
    text.split(separators).filter(|part| part.len() >= SECRET_PART_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use http::{HeaderValue, Response};

    use super::*;

    const NOW: &str = "Sun, 06 Nov 1994 08:49:00 GMT";

    fn refusal(status: u16, headers: &[(&str, &str)], body: &str) -> Refusal {
        let response = Response::builder().status(status);
        let response =
            headers.iter().fold(response, |response, (name, value)| response.header(*name, *value));
        let mut token = HeaderValue::from_static("Bearer t0ken");
        token.set_sensitive(true);
        let url = Uri::from_static("http://me:p%40ss@host/in/hook-s3cret?key=query-s3cret");
        let secrets = Secrets::of(&url, &HeaderMap::from_iter([(header::AUTHORIZATION, token)]));
        Refusal::new(
            &response.body(()).unwrap().into_parts().0,
            body.as_bytes(),
            &secrets,
            date(NOW).unwrap(),
        )
    }

    #[test]
    fn retry_after_is_seconds_or_a_date_and_is_bounded() {
        let table = [
            ("60", Some(60)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(37)),
            ("Sunday, 06-Nov-94 08:49:37 GMT", Some(37)),
            ("Sun Nov  6 08:49:37 1994", Some(37)),
            ("86400", Some(600)),
            ("99999999999999999999999", Some(600)),
            ("Fri, 31 Dec 9999 23:59:59 GMT", Some(600)),
            ("Sun, 06 Nov 1994 08:48:00 GMT", None),
            ("0", None),
            ("-5", None),
            ("soon", None),
            ("", None),
        ];
        for (given, seconds) in table {
            let wait = refusal(503, &[("retry-after", given)], "").retry_after;
            assert_eq!(wait, seconds.map(Duration::from_secs), "{given}");
        }
        let slow_clock =
            [("date", "Sun, 06 Nov 1994 07:00:00 GMT"), ("retry-after", "Sun, 06 Nov 1994 07:00:05 GMT")];
        assert_eq!(refusal(429, &slow_clock, "").retry_after, Some(Duration::from_secs(5)));
    }

    #[test]
    fn a_refusal_says_why_without_secrets() {
        let moved = [("location", "https://you:other@new.host/in/hook-s3cret/?key=other")];
        let table = [
            (
                refusal(308, &moved, ""),
                "308 Permanent Redirect to https://new.host/in/(removed)/; redirects are not",
            ),
            (refusal(301, &[("location", "/v2/in")], ""), "301 Moved Permanently to /v2/in; redirects"),
            (
                refusal(400, &[], "bad\r\n\u{1b}[0m t0ken p@ss query-s3cret\n"),
                "400 Bad Request, saying \"bad \\u{1b}[0m (removed) (removed) (removed)\"; no batch is skipped",
            ),
            (refusal(401, &[], "t0k… has expired"), "401 Unauthorized; check the exporter's token_file"),
            (
                refusal(429, &[("retry-after", "60")], ""),
                "429 Too Many Requests; waiting 1m as Retry-After asks",
            ),
        ];
        for (refusal, expected) in table {
            assert!(refusal.to_string().starts_with(expected), "{refusal}");
        }
        assert_eq!(
            refusal(500, &[], &"é".repeat(10_000)).body.unwrap().chars().count(),
            QUOTED_CHARS_MAX + 1
        );
    }

    #[test]
    fn an_origin_has_no_user_path_or_query() {
        for (url, expected) in [
            ("https://user:secret@hooks.example.net/secret?token=secret", "https://hooks.example.net"),
            ("http://[::1]:8000/secret", "http://[::1]:8000"),
        ] {
            assert_eq!(origin(&url.parse().unwrap()), expected);
        }
    }
}
