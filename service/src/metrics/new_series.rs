//! Lets each counter begin at 0 in Prometheus. Pure.
//!
//! `rate()` and `increase()` ignore the first sample of a series, and pulls come in bursts.
//! Creating series in advance would not be enough: the names of registries are not known, and a new
//! node pulls its images before its first scrape. So scrapers get 0 for a new series until one of
//! them comes a second time. By then its replicas have seen the 0 too. All scrapers get the same
//! values, so none sees a counter fall.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

/// After so long without a scrape, new series keep their values, or old traffic would look like a
/// burst.
const MAX_GAP: Duration = Duration::from_secs(10 * 60);
/// A proxy may give each scrape another address.
const MAX_SCRAPERS: usize = 4;

#[derive(Debug)]
pub struct NewSeries {
    /// By name and labels.
    series: HashMap<String, SeriesStart>,
    /// Before the first scrape, the start of the process.
    scraped_at: Instant,
}

#[derive(Debug)]
enum SeriesStart {
    ZeroSeenBy(Vec<IpAddr>),
    Over,
}

impl NewSeries {
    pub fn new(now: Instant) -> Self {
        Self {
            series: HashMap::new(),
            scraped_at: now,
        }
    }

    /// `text`, which has the classic format, with 0 for the new series of counters and histograms.
    pub fn begin_at_zero(&mut self, text: &str, scraper: IpAddr, now: Instant) -> String {
        let is_recent = now.duration_since(self.scraped_at) <= MAX_GAP;
        self.scraped_at = now;
        let (mut scraped, mut is_cumulative) = (String::with_capacity(text.len()), false);
        for line in text.lines() {
            let (head, last) = line.rsplit_once(' ').unwrap_or_default();
            if line.starts_with("# TYPE ") {
                is_cumulative = matches!(last, "counter" | "histogram");
            }
            if is_cumulative && !line.starts_with('#') && self.is_new(head, scraper, is_recent) {
                scraped.extend([head, " 0\n"]);
            } else {
                scraped.extend([line, "\n"]);
            }
        }
        scraped
    }

    fn is_new(&mut self, series: &str, scraper: IpAddr, is_recent: bool) -> bool {
        let start = self.series.entry(series.to_owned());
        let start = start.or_insert(SeriesStart::ZeroSeenBy(Vec::new()));
        if let SeriesStart::ZeroSeenBy(scrapers) = start
            && is_recent
            && !scrapers.contains(&scraper)
            && scrapers.len() < MAX_SCRAPERS
        {
            scrapers.push(scraper);
            return true;
        }
        *start = SeriesStart::Over;
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(count: u8) -> String {
        format!(
            "# TYPE a_total counter\na_total{{b=\"c d\"}} {count}\n# HELP e E.\n# TYPE e gauge\ne 5\n\
             # TYPE f histogram\nf_count {count}\n"
        )
    }

    /// Each scrape is the number of a scraper, and what it gets for a count of 7.
    fn check(after: Duration, scrapes: &[(u8, u8)]) {
        let start = Instant::now();
        let mut series = NewSeries::new(start);
        for &(scraper, expected) in scrapes {
            let got = series.begin_at_zero(&text(7), [127, 0, 0, scraper].into(), start + after);
            assert_eq!(got, text(expected), "{scrapes:?}");
        }
    }

    #[test]
    fn replicas_see_the_zero_and_a_scraper_with_a_new_address_sees_no_reset() {
        check(Duration::ZERO, &[(1, 0), (2, 0), (1, 7), (2, 7), (3, 7)]);
    }

    #[test]
    fn a_scraper_whose_address_always_changes_gets_the_value() {
        check(Duration::ZERO, &[(1, 0), (2, 0), (3, 0), (4, 0), (5, 7)]);
    }

    #[test]
    fn old_traffic_is_no_burst() {
        check(2 * MAX_GAP, &[(1, 7), (2, 7)]);
    }
}
