//! Entity tags of records, and the conditional headers that name them (RFC 9110, section 13). Pure.

use axum::http::{HeaderMap, HeaderValue};
use evenkeel_protocol::Revision;
use evenkeel_protocol::v1::Precondition;
use evenkeel_protocol::v1::precondition::Condition;

use crate::refusals::Refusal;

const IF_MATCH: &str = "If-Match";
const IF_NONE_MATCH: &str = "If-None-Match";

/// A record's `ETag` is its revision, which never repeats.
pub(super) fn etag(revision: Revision) -> Option<HeaderValue> {
    format!("\"{revision}\"").try_into().ok()
}

/// The condition of a write. Brokers evaluate a single one, so lists and weak tags are refused.
pub(super) fn precondition(headers: &HeaderMap) -> Result<Option<Precondition>, Refusal> {
    let condition = match (Tags::of(headers, IF_MATCH)?, Tags::of(headers, IF_NONE_MATCH)?) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => return Err(bad(IF_MATCH, "comes with If-None-Match; give one of them")),
        (None, Some(Tags::Any)) => Condition::MustNotExist(true),
        (None, Some(Tags::List(_))) => {
            return Err(bad(IF_NONE_MATCH, "a write takes only *: the record must not exist"));
        }
        (Some(tags), None) => if_match(&tags).map_err(|problem| bad(IF_MATCH, problem))?,
    };
    Ok(Some(Precondition { condition: Some(condition) }))
}

fn if_match(tags: &Tags<'_>) -> Result<Condition, &'static str> {
    let Tags::List(tags) = tags else { return Ok(Condition::MustExist(true)) };
    let [Tag { is_weak: false, text }] = tags[..] else {
        return Err("a write takes no list and no weak tag; give one ETag, or *");
    };
    match text.parse::<Revision>() {
        Ok(revision) => Ok(Condition::RevisionEquals(revision.into())),
        Err(_) => Err("not a revision; give an ETag from /v2/records, unchanged"),
    }
}

/// The conditions of a `GET` or `HEAD`.
#[derive(Debug)]
pub(super) struct ReadConditions<'a> {
    if_match: Option<Tags<'a>>,
    if_none_match: Option<Tags<'a>>,
}

/// How to respond to a read of a record that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    Full,
    NotModified,
    PreconditionFailed,
}

impl<'a> ReadConditions<'a> {
    pub(super) fn of(headers: &'a HeaderMap) -> Result<Self, Refusal> {
        Ok(Self { if_match: Tags::of(headers, IF_MATCH)?, if_none_match: Tags::of(headers, IF_NONE_MATCH)? })
    }

    /// `If-Match` compares strongly and comes first. `If-None-Match` compares weakly.
    pub(super) fn evaluate(&self, revision: Option<Revision>) -> ReadOutcome {
        let is_current = |tag: &Tag<'_>| revision.is_some() && tag.text.parse().ok() == revision;
        let matches = |tags: &Tags<'_>, weak_too: bool| match tags {
            Tags::Any => true,
            Tags::List(tags) => tags.iter().any(|tag| is_current(tag) && (weak_too || !tag.is_weak)),
        };
        if self.if_match.as_ref().is_some_and(|tags| !matches(tags, false)) {
            ReadOutcome::PreconditionFailed
        } else if self.if_none_match.as_ref().is_some_and(|tags| matches(tags, true)) {
            ReadOutcome::NotModified
        } else {
            ReadOutcome::Full
        }
    }
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Debug)]
enum Tags<'a> {
    Any,
    List(Vec<Tag<'a>>),
}

#[derive(Debug)]
struct Tag<'a> {
    is_weak: bool,
    /// Without the quotes.
    text: &'a str,
}

impl<'a> Tags<'a> {
    /// Several lines of one header form one list.
    fn of(headers: &'a HeaderMap, name: &str) -> Result<Option<Self>, Refusal> {
        let malformed = || bad(name, "give an ETag as GET shows it, with its quotes");
        let lines: Result<Vec<&str>, _> = headers.get_all(name).iter().map(HeaderValue::to_str).collect();
        let lines = lines.map_err(|_| malformed())?;
        match lines[..] {
            [] => return Ok(None),
            ["*"] => return Ok(Some(Self::Any)),
            _ => {}
        }
        let mut tags = Vec::new();
        for mut rest in lines {
            loop {
                rest = rest.trim_start_matches([' ', '\t', ',']);
                if rest.is_empty() {
                    break;
                }
                let strong = rest.strip_prefix("W/").unwrap_or(rest);
                let quoted = strong.strip_prefix('"').and_then(|open| open.split_once('"'));
                let (text, after) = quoted.ok_or_else(malformed)?;
                tags.push(Tag { is_weak: strong.len() < rest.len(), text });
                rest = after;
            }
        }
        Ok(Some(Self::List(tags)))
    }
}

fn bad(header: &str, problem: &str) -> Refusal {
    Refusal::invalid("BAD_PRECONDITION", header, format!("{header}: {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REVISION: &str = "67e5504410b1426f9247bb680e5fe0c8-42";

    fn revision() -> Revision {
        REVISION.parse().unwrap()
    }

    /// `R` in a value stands for [`REVISION`].
    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let value = |value: &str| value.replace('R', REVISION).parse().unwrap();
        pairs.iter().map(|(name, text)| (name.parse().unwrap(), value(text))).collect()
    }

    fn condition(pairs: &[(&str, &str)]) -> Result<Option<Condition>, Refusal> {
        Ok(precondition(&headers(pairs))?.and_then(|given| given.condition))
    }

    #[test]
    fn writes_take_one_strong_revision() {
        assert_eq!(condition(&[]), Ok(None));
        let accepted = [
            ((IF_MATCH, "\"R\""), Condition::RevisionEquals(revision().into())),
            ((IF_MATCH, "*"), Condition::MustExist(true)),
            ((IF_NONE_MATCH, "*"), Condition::MustNotExist(true)),
        ];
        for (header, expected) in accepted {
            assert_eq!(condition(&[header]), Ok(Some(expected)));
        }
        let tag = "\"R\"";
        let refused: [&[(&str, &str)]; 8] = [
            &[(IF_MATCH, "\"7\"")],
            &[(IF_MATCH, "R")],
            &[(IF_MATCH, "")],
            &[(IF_MATCH, &format!("W/{tag}"))],
            &[(IF_MATCH, &format!("{tag}, {tag}"))],
            &[(IF_MATCH, tag), (IF_MATCH, tag)],
            &[(IF_NONE_MATCH, tag)],
            &[(IF_MATCH, tag), (IF_NONE_MATCH, "*")],
        ];
        for pairs in refused {
            assert!(condition(pairs).is_err(), "{pairs:?}");
        }
    }

    #[test]
    fn reads_follow_rfc_9110() {
        use ReadOutcome::{Full, NotModified, PreconditionFailed};
        let table: [(&[(&str, &str)], ReadOutcome); 9] = [
            (&[], Full),
            (&[(IF_NONE_MATCH, "\"other\"")], Full),
            (&[(IF_NONE_MATCH, "\"a,b\", W/\"R\"")], NotModified),
            (&[(IF_NONE_MATCH, "\"a\""), (IF_NONE_MATCH, "\"R\"")], NotModified),
            (&[(IF_NONE_MATCH, "*")], NotModified),
            (&[(IF_MATCH, "\"a\", \"R\"")], Full),
            (&[(IF_MATCH, "W/\"R\"")], PreconditionFailed),
            (&[(IF_MATCH, "*"), (IF_NONE_MATCH, "\"R\"")], NotModified),
            (&[(IF_MATCH, "\"a\""), (IF_NONE_MATCH, "\"R\"")], PreconditionFailed),
        ];
        for (pairs, expected) in table {
            let headers = headers(pairs);
            let outcome = ReadConditions::of(&headers).unwrap().evaluate(Some(revision()));
            assert_eq!(outcome, expected, "{pairs:?}");
        }
    }

    #[test]
    fn a_record_without_a_revision_matches_no_tag() {
        let headers = headers(&[(IF_NONE_MATCH, "\"\"")]);
        assert_eq!(ReadConditions::of(&headers).unwrap().evaluate(None), ReadOutcome::Full);
    }
}
