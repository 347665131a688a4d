//! Times in the arguments and the output of the verbs for snapshots and backups. All are in UTC.

use std::time::Duration;

use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo, Timestamp};

/// Parses a duration, and returns its milliseconds.
pub fn interval(text: &str) -> Result<u64, String> {
    let duration = text
        .parse::<Span>()
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let milliseconds = duration
        .ok()
        .and_then(|duration| u64::try_from(duration.as_millis()).ok());
    milliseconds
        .ok_or_else(|| "expected a duration in s, m, h, d or w, such as 15m or 1d".to_owned())
}

/// Parses a time in the future, and returns it in Unix milliseconds.
pub fn future(text: &str) -> Result<u64, String> {
    future_from(text, Timestamp::now())
}

/// Parses a time that has come, and returns it in Unix milliseconds. A duration counts back from
/// now.
pub fn past(text: &str) -> Result<u64, String> {
    let now = Timestamp::now();
    let time = parse(text, &|ago| now.checked_sub(ago))?;
    match u64::try_from(time.as_millisecond()) {
        Ok(unix_ms) if time <= now => Ok(unix_ms),
        _ => Err("that time is in the future, or before 1970".to_owned()),
    }
}

fn future_from(text: &str, now: Timestamp) -> Result<u64, String> {
    let time = parse(text, &|ahead| now.checked_add(ahead))?;
    match u64::try_from(time.as_millisecond()) {
        Ok(unix_ms) if time > now => Ok(unix_ms),
        _ => Err("that time is in the past".to_owned()),
    }
}

fn parse(
    text: &str,
    from_now: &dyn Fn(Duration) -> Result<Timestamp, jiff::Error>,
) -> Result<Timestamp, String> {
    let time = if let Ok(ms) = interval(text) {
        from_now(Duration::from_millis(ms))
    } else if text.len() == "2031-01-31".len() {
        text.parse::<Date>()
            .and_then(|date| date.to_zoned_datetime(TimeZone::UTC))
            .map(|midnight| midnight.timestamp())
    } else {
        text.parse::<Timestamp>()
    };
    let advice = "expected a duration such as 30d, a date such as 2031-01-31, or a time such as 2031-01-31T12:00Z";
    time.map_err(|_| advice.to_owned())
}

pub fn show(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX)
        .strftime("%Y-%m-%dT%H:%M:%SZ")
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn future_time_is_a_duration_a_date_or_a_time_with_an_offset() {
        let now: Timestamp = "2030-01-01T06:00Z".parse().unwrap();
        for (text, expected) in [
            ("30d", "2030-01-31T06:00:00Z"),
            ("2031-01-31", "2031-01-31T00:00:00Z"),
            ("2031-01-31T12:00+02:00", "2031-01-31T10:00:00Z"),
        ] {
            assert_eq!(future_from(text, now).map(show).as_deref(), Ok(expected));
        }
        for bad in [
            "",
            "30",
            "0s",
            "-1d",
            "2030-01-01",
            "2031-01-31T12:00",
            "2031-02-31",
            "forever",
        ] {
            assert!(future_from(bad, now).is_err(), "{bad}");
        }
    }
}
