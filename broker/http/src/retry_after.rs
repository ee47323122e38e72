//! Reads how long a service asks its client to wait.

use std::time::{Duration, SystemTime};

use http::{HeaderMap, header};

/// `Retry-After` is a number of seconds, or a date. The service's own `Date` tells how far away that is, if clocks differ.
pub fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    if let Ok(seconds) = text(header::RETRY_AFTER)?.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let now = date(header::DATE).unwrap_or(now);
    date(header::RETRY_AFTER)?.duration_since(now).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_counts_from_the_clock_of_the_service_if_it_is_known() {
        let asked = |lines: &[(&'static str, &str)]| {
            let header =
                |(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
            let now = SystemTime::UNIX_EPOCH + Duration::from_secs(10);
            retry_after(&lines.iter().map(header).collect(), now).map(|wait| wait.as_secs())
        };
        let date = ("retry-after", "Thu, 01 Jan 1970 00:01:00 GMT");
        assert_eq!(asked(&[("retry-after", "7")]), Some(7));
        assert_eq!(asked(&[date]), Some(50));
        assert_eq!(
            asked(&[date, ("date", "Thu, 01 Jan 1970 00:00:55 GMT")]),
            Some(5)
        );
        assert_eq!(
            asked(&[date, ("date", "Thu, 01 Jan 1970 00:02:00 GMT")]),
            None
        );
        assert_eq!(asked(&[("retry-after", "soon")]), None);
    }
}
