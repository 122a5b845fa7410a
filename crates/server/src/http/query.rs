//! Reads the query string, for routes that use little of it.

use axum::http::{StatusCode, Uri};
use axum::response::Response;
use evenkeel_input::parse_bool;

use super::problem::problem_with_reason;

/// Whether the query contains `NAME=true`, in any usual spelling. If it is missing, the response is no. The error is boxed because
/// responses are large.
///
/// # Errors
/// The response to a request in which the value is no boolean, or is given twice.
pub fn switch(uri: &Uri, name: &str) -> Result<bool, Box<Response>> {
    let pairs = uri.query().unwrap_or_default().split('&').filter_map(|pair| match pair.split_once('=') {
        Some((found, value)) => (found == name).then_some(value),
        None => (pair == name).then_some(""),
    });
    let given: Vec<&str> = pairs.collect();
    match given.iter().map(|value| parse_bool(value)).collect::<Vec<_>>()[..] {
        [] => Ok(false),
        [Ok(value)] => Ok(value),
        _ => {
            let detail =
                format!("{name} = {:?} is no switch; write ?{name}=true, or leave it out", given.join(", "));
            Err(Box::new(problem_with_reason(StatusCode::BAD_REQUEST, uri, detail, "BAD_PARAMETER")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_is_true_or_false_and_given_once() {
        let of = |query: &str| switch(&format!("/a{query}").parse().unwrap(), "soft").map_err(|_| ());
        assert_eq!([of(""), of("?soft=false"), of("?other=1")], [Ok(false); 3]);
        assert_eq!([of("?other&soft=true"), of("?soft=True"), of("?soft=1")], [Ok(true); 3]);
        assert_eq!([of("?soft"), of("?soft=2"), of("?soft=true&soft=true")], [Err(()); 3]);
    }
}
