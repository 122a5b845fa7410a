//! Parses a time as people type it, and refuses one that could mean several instants.

use std::time::{Duration, UNIX_EPOCH};

use evenkeel_input::parse_duration;

use crate::format::Time;

const EXAMPLES: &str = "write a time such as 2027-01-05T14:03:00Z, '2027-01-05 15:03 +01:00' or '10m ago'";
const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const DAY: Duration = Duration::from_secs(86_400);

/// The error says what is wrong or ambiguous, and what to write.
pub fn parse(text: &str, now: Time) -> Result<Time, String> {
    let text = text.trim().to_lowercase().replace('\u{2212}', "-");
    if text == "now" {
        return Ok(now);
    }
    let before_now = text.strip_prefix("now").unwrap_or(&text).trim_start().strip_prefix('-');
    if let Some(span) = text.strip_suffix("ago").or(before_now) {
        let span = span.trim();
        let one = span.strip_prefix("an ").or(span.strip_prefix("a ")).map(|unit| format!("1{unit}"));
        let span = parse_duration(one.as_deref().unwrap_or(span));
        return span
            .map(|span| now.minus(span))
            .map_err(|_| format!("the duration is unreadable; {EXAMPLES}"));
    }
    if let Some(time) = unix_time(&text) {
        return Ok(time);
    }
    if text.ends_with(char::is_alphabetic) && parse_duration(&text).is_ok() {
        return Err(format!("a duration is no time; write '{text} ago'"));
    }
    let mut parts = Parts::default();
    words(&text).split_whitespace().try_for_each(|word| parts.take(word))?;
    parts.time(now)
}

/// Seconds, or with 13 digits milliseconds.
fn unix_time(text: &str) -> Option<Time> {
    let text = text.strip_prefix('@').unwrap_or(text);
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = match (whole.len(), fraction) {
        (10, _) => format!("{whole}{:0<3.3}", fraction),
        (13, "") => whole.to_owned(),
        _ => return None,
    };
    Some((UNIX_EPOCH + Duration::from_millis(number(&digits)?)).into())
}

/// The text with spaces for all separators.
fn words(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let is_digit = |at: Option<usize>| at.and_then(|at| chars.get(at)).is_some_and(char::is_ascii_digit);
    let separated = chars.iter().enumerate().map(|(at, c)| {
        let is_between_digits = is_digit(at.checked_sub(1)) && is_digit(Some(at + 1));
        match c {
            't' | '_' if is_between_digits => ' ',
            ',' if is_between_digits => '.',
            ',' | '(' | ')' => ' ',
            other => *other,
        }
    });
    separated.collect()
}

fn number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

/// What the words so far have said.
#[derive(Default)]
struct Parts {
    year: Option<u64>,
    month: Option<u64>,
    day: Option<u64>,
    days_ago: Option<u32>,
    /// Hour, minute, second and millisecond.
    clock: Option<[u64; 4]>,
    is_pm: Option<bool>,
    /// Minutes east of UTC.
    offset: Option<i64>,
    /// A word that may be the name of a zone.
    unknown: Option<String>,
}

impl Parts {
    fn take(&mut self, word: &str) -> Result<(), String> {
        let named = |names: &[&str]| names.iter().position(|name| word.len() >= 3 && name.starts_with(word));
        let offset = ["utc", "gmt"].iter().find_map(|zone| word.strip_prefix(zone)).unwrap_or(word);
        match word {
            "at" => Some(()),
            "today" => once(&mut self.days_ago, 0),
            "yesterday" => once(&mut self.days_ago, 1),
            "am" | "pm" => once(&mut self.is_pm, word == "pm"),
            "z" | "utc" | "gmt" => self.offset.replace(0).is_none_or(|other| other == 0).then_some(()),
            _ if offset.starts_with(['+', '-']) => {
                self.offset.take_if(|utc| *utc == 0);
                minutes_east(offset).and_then(|minutes| once(&mut self.offset, minutes))
            }
            _ if word.starts_with(|c: char| c.is_ascii_digit()) => return self.take_digits(word),
            _ if named(&WEEKDAYS).is_some() => Some(()),
            _ => match named(&MONTHS) {
                Some(index) => once(&mut self.month, index as u64 + 1),
                None => once(&mut self.unknown, word.to_uppercase()),
            },
        }
        .ok_or_else(|| unreadable(word))
    }

    fn take_digits(&mut self, word: &str) -> Result<(), String> {
        let has_date = self.days_ago.is_some() || self.year.and(self.month).and(self.day).is_some();
        if word.contains(':') || has_date {
            let end = word.find(|c: char| !c.is_ascii_digit() && c != ':' && c != '.').unwrap_or(word.len());
            let (digits, rest) = word.split_at(end);
            clock(digits).and_then(|clock| once(&mut self.clock, clock)).ok_or_else(|| unreadable(word))?;
            return if rest.is_empty() { Ok(()) } else { self.take(rest) };
        }
        let fields: Vec<&str> = word.split(['-', '/', '.']).collect();
        let set = |field: &mut Option<u64>, text: &str| once(field, number(text)?);
        let mut date = |year, month, day| {
            set(&mut self.year, year).and(set(&mut self.month, month)).and(set(&mut self.day, day))
        };
        match fields[..] {
            [year, month, day] if year.len() == 4 => date(year, month, day),
            [_, _, _] => {
                return Err(format!("the order of day and month in {word} is ambiguous; {EXAMPLES}"));
            }
            [all] if all.len() == 8 && all.is_ascii() => date(&all[..4], &all[4..6], &all[6..]),
            [year] if year.len() == 4 => set(&mut self.year, year),
            [day] => set(&mut self.day, day),
            _ => None,
        }
        .ok_or_else(|| unreadable(word))
    }

    fn time(self, now: Time) -> Result<Time, String> {
        let Some([hour, minute, second, milli]) = self.clock else {
            return Err(match self.day.is_some() || self.days_ago.is_some() {
                true => format!("a day without a time could mean its start or its end; {EXAMPLES}"),
                false => format!("it is no time; {EXAMPLES}"),
            });
        };
        let offset = match (self.offset, self.unknown) {
            (Some(offset), None) => offset,
            // As in `+0100 CET`.
            (Some(offset), Some(name)) if offset != 0 && name.len() <= 5 => offset,
            (Some(_), Some(word)) => return Err(unreadable(&word.to_lowercase())),
            (None, Some(name)) => {
                return Err(format!(
                    "{name} is no known zone, and names such as CST or IST are ambiguous; write UTC, or an offset such \
                     as +01:00"
                ));
            }
            (None, None) => {
                return Err(
                    "it has no zone, so it could mean UTC or local time; add Z or UTC, or an offset such as \
                            +01:00"
                        .to_owned(),
                );
            }
        };
        let shifted = |time: Time, minutes: i64| match Duration::from_secs(minutes.unsigned_abs() * 60) {
            span if minutes < 0 => time.minus(span),
            span => time.plus(span),
        };
        let date = match (self.year, self.month, self.day, self.days_ago) {
            (Some(year), Some(month), Some(day), None) => format!("{year:04}-{month:02}-{day:02}"),
            (None, None, None, Some(days)) => {
                format!("{:.10}", shifted(now, offset).minus(DAY * days).to_string())
            }
            _ => {
                return Err(format!(
                    "it has no complete date; add one, `today` or `yesterday`, or {EXAMPLES}"
                ));
            }
        };
        let hour = match self.is_pm {
            Some(is_pm) if hour <= 12 => hour % 12 + 12 * u64::from(is_pm),
            Some(false) => return Err(unreadable("am")),
            _ => hour,
        };
        let time = format!("{date}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z").parse::<Time>();
        time.map(|time| shifted(time, -offset)).map_err(|_| "there is no such date or time of day".to_owned())
    }
}

/// `None` if the field was set before.
fn once<T>(field: &mut Option<T>, value: T) -> Option<()> {
    field.replace(value).is_none().then_some(())
}

/// `14:03`, `14:03:07.5`, `1403` or `140307`.
fn clock(text: &str) -> Option<[u64; 4]> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let milli = number(&format!("{fraction:0<3.3}"))?;
    match whole.split(':').collect::<Vec<_>>()[..] {
        [hour, minute, second] => Some([number(hour)?, number(minute)?, number(second)?, milli]),
        [all] if all.len() == 6 => Some([number(&all[..2])?, number(&all[2..4])?, number(&all[4..])?, milli]),
        _ if !fraction.is_empty() => None,
        [hour, minute] => Some([number(hour)?, number(minute)?, 0, 0]),
        [all] if all.len() == 4 => Some([number(&all[..2])?, number(&all[2..])?, 0, 0]),
        [hour] if hour.len() <= 2 => Some([number(hour)?, 0, 0, 0]),
        _ => None,
    }
}

/// `+01:00`, `+0100`, `-5`.
fn minutes_east(text: &str) -> Option<i64> {
    let (sign, digits) = text.split_at(1);
    let (hours, minutes) = match digits.split_once(':') {
        Some(parts) => parts,
        None if digits.len() == 4 => digits.split_at_checked(2)?,
        None => (digits, "0"),
    };
    let (hours, minutes) = (number(hours).filter(|it| *it < 24)?, number(minutes).filter(|it| *it < 60)?);
    let east = (hours * 60 + minutes) as i64;
    Some(if sign == "-" { -east } else { east })
}

fn unreadable(word: &str) -> String {
    format!("{word:?} does not fit into a time; {EXAMPLES}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parsed(text: &str) -> Result<String, String> {
        parse(text, "2027-01-05T14:13:00Z".parse().unwrap()).map(|time| time.to_string())
    }

    #[test]
    fn one_instant_has_many_spellings() {
        for text in [
            "2027-01-05T14:03:00Z",
            " 2027-01-05t14:03:00.000000z ",
            "2027-01-05 14:03Z",
            "2027-01-05 14:03 UTC",
            "2027/1/5 2:03pm GMT",
            "2027-01-05T15:03:00,000+01:00",
            "2027-01-05 15:03:00 +0100 CET",
            "2027-01-05 14:03:00 +0000 UTC",
            "2027-01-05 15:03:00+01",
            "2027-01-05 15:03 UTC+1",
            "2027-01-05 09:03 \u{2212}05:00",
            "2027-01-06 00:33+10:30",
            "20270105T140300Z",
            "Tue Jan  5 14:03:00 UTC 2027",
            "Tue, 05 Jan 2027 15:03:00 +0100",
            "January 5, 2027 at 2:03 PM UTC",
            "today 14:03 UTC",
            "today 00:03 +10",
            "@1799157780",
            "1799157780000",
            "10m ago",
            "10 minutes ago",
            "PT10M ago",
            "-10m",
            "now-600s",
        ] {
            assert_eq!(parsed(text).as_deref(), Ok("2027-01-05T14:03:00.000Z"), "{text}");
        }
        for (text, time) in [
            ("now", "2027-01-05T14:13:00.000Z"),
            ("an hour ago", "2027-01-05T13:13:00.000Z"),
            ("yesterday 12:30am utc", "2027-01-04T00:30:00.000Z"),
            ("2027-01-05T14:03:07.1239Z", "2027-01-05T14:03:07.123Z"),
            ("@1799157780.5", "2027-01-05T14:03:00.500Z"),
        ] {
            assert_eq!(parsed(text).as_deref(), Ok(time), "{text}");
        }
    }

    #[test]
    fn what_is_ambiguous_is_named() {
        for (text, problem) in [
            ("2027-01-05 14:03", "it has no zone"),
            ("2027-01-05 14:03 CST", "CST is no known zone"),
            ("2027-01-05", "its start or its end"),
            ("14:03Z", "no complete date"),
            ("01/05/2027 14:03Z", "order of day and month"),
            ("10m", "write '10m ago'"),
            ("some time ago", "duration is unreadable"),
            ("2027-02-30 14:03Z", "no such date"),
            ("2027-01-05 14:03 +01:00 UTC", "does not fit"),
            ("", "it is no time"),
        ] {
            let error = parsed(text).unwrap_err();
            assert!(error.contains(problem), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_a_time_or_an_error(text in "(2027-01-05 |today |@)?[0-9ü:.,+ tz/-]{0,24}( ago| utc)?") {
            let _ = parsed(&text);
        }
    }
}
