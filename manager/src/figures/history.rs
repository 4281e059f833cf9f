//! Time series of totals, for charts: in small steps for the last half hour, in larger ones for a
//! day. While nothing changes, two points are enough, so idle nodes cost next to no memory.

use std::collections::VecDeque;

/// How far back a chart goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ChartSpan {
    #[default]
    HalfHour,
    SixHours,
    Day,
}

/// Totals at a time, Unix time in ms.
pub type Point<const N: usize> = (i64, [u64; N]);

/// A time series of `N` totals.
#[derive(Debug, Clone)]
pub struct History<const N: usize> {
    /// Steps in each span.
    steps: i64,
    levels: [VecDeque<Point<N>>; 3],
}

impl ChartSpan {
    /// All spans, the shortest first.
    pub const ALL: [Self; 3] = [Self::HalfHour, Self::SixHours, Self::Day];

    /// Its length in ms.
    pub const fn ms(self) -> i64 {
        let minutes = match self {
            Self::HalfHour => 30,
            Self::SixHours => 6 * 60,
            Self::Day => 24 * 60,
        };
        minutes * 60_000
    }
}

impl<const N: usize> History<N> {
    /// An empty history with `steps` steps in each span.
    pub fn new(steps: i64) -> Self {
        Self {
            steps,
            levels: Default::default(),
        }
    }

    /// Adds the totals at `at`.
    pub fn push(&mut self, at: i64, totals: [u64; N]) {
        for (span, level) in ChartSpan::ALL.into_iter().zip(&mut self.levels) {
            // Less than a whole step, as the clock that calls this is not exact.
            let step = span.ms() / self.steps * 3 / 4;
            let mut latest = level.iter().rev();
            if let (Some(last), Some(before)) = (latest.next(), latest.next())
                && (last.0 - before.0 < step || (last.1 == totals && before.1 == totals))
            {
                level.pop_back();
            }
            level.push_back((at, totals));
            // One point before the span tells the rate at its start.
            while level
                .get(1)
                .is_some_and(|(next, _)| *next <= at - span.ms())
            {
                level.pop_front();
            }
        }
    }

    /// The points of a span, oldest first.
    pub fn points(&self, span: ChartSpan) -> impl DoubleEndedIterator<Item = Point<N>> + '_ {
        let at = ChartSpan::ALL.iter().position(|other| *other == span);
        self.levels[at.unwrap_or(0)].iter().copied()
    }

    /// What was added per second over the last `ms`.
    pub fn rate(&self, ms: i64) -> [u64; N] {
        let points: Vec<_> = self.points(ChartSpan::HalfHour).collect();
        match points.last() {
            Some((now, _)) => rate(&points, now - ms, *now),
            None => [0; N],
        }
    }
}

/// What was added per second between two times, at most until the last point.
pub fn rate<const N: usize>(points: &[Point<N>], from: i64, to: i64) -> [u64; N] {
    let (before, after) = (totals_at(points, from), totals_at(points, to));
    let ms = u128::try_from(to - from).unwrap_or(0).max(1);
    std::array::from_fn(|at| {
        let added = u128::from(after[at].saturating_sub(before[at]));
        u64::try_from(added * 1000 / ms).unwrap_or(u64::MAX)
    })
}

/// The totals at a time, between the points around it.
fn totals_at<const N: usize>(points: &[Point<N>], at: i64) -> [u64; N] {
    let next = points.partition_point(|(when, _)| *when < at);
    let (Some((to, after)), true) = (points.get(next), next > 0) else {
        let nearest = points.get(next).or(points.last());
        return nearest.map_or([0; N], |(_, totals)| *totals);
    };
    let (from, before) = points[next - 1];
    let part = |of: i64| u128::try_from(of).unwrap_or(0);
    std::array::from_fn(|index| {
        let added = u128::from(after[index].saturating_sub(before[index]));
        let added = added * part(at - from) / part(to - from).max(1);
        before[index] + u64::try_from(added).unwrap_or(0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: i64 = 5000;

    #[test]
    fn a_day_is_kept_in_few_points() {
        let mut history = History::<1>::new(360);
        let day = ChartSpan::Day.ms() / STEP;
        for at in 0..2 * day {
            history.push(at * STEP, [u64::try_from(at).unwrap()]);
        }
        let now = (2 * day - 1) * STEP;
        for span in ChartSpan::ALL {
            let points: Vec<_> = history.points(span).collect();
            assert!((350..500).contains(&points.len()), "{}", points.len());
            assert_eq!(points.last().unwrap().0, now, "the latest is never late");
            assert!(points[0].0 <= now - span.ms() && points[1].0 > now - span.ms());
            // The total grows by one every five seconds.
            assert_eq!(rate(&points, now - 1_000_000, now), [0]);
            assert_eq!(
                totals_at(&points, now - 1_000_000)[0] + 200,
                points.last().unwrap().1[0]
            );
        }
    }

    #[test]
    fn an_idle_period_takes_two_points_and_ends_sharply() {
        let mut history = History::<2>::new(360);
        for at in 0..300 {
            history.push(at * STEP, [7, 9]);
        }
        assert_eq!(history.points(ChartSpan::HalfHour).count(), 2);
        assert_eq!(history.rate(10_000), [0, 0]);
        history.push(300 * STEP, [100_007, 9]);
        assert_eq!(history.rate(10_000), [10_000, 0]);
        assert_eq!(History::<1>::new(360).rate(10_000), [0]);
    }
}
