//! Moving averages and oscillators for technical analysis.
//!
//! Each function consumes values in order and produces no result for the first few (the hold period).
//!
//! Warmup is the phase before a full period of values has been seen. It matches InfluxDB, so that dashboards
//! show the same graph from the first point. During warmup, an average gives the newest value more weight
//! than it does later, and an oscillator treats the first value as a change from zero.

use std::collections::VecDeque;

use super::table::Function;

/// How an average behaves until it has seen a full period of values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Warmup {
    /// Exponential from the start, using the number of values seen as the period.
    Exponential,
    /// The arithmetic mean of the values seen.
    Simple,
    /// Oscillators only: plain sums, no smoothing.
    None,
}

/// An exponential moving average.
#[derive(Debug, Clone)]
struct Average {
    period: usize,
    count: usize,
    last: f64,
    /// The weight of a new value after warmup.
    weight: f64,
    warmup: Warmup,
}

impl Average {
    fn new(period: usize, warmup: Warmup) -> Self {
        Self { period, count: 0, last: 0.0, weight: 2.0 / (period as f64 + 1.0), warmup }
    }

    /// Creates an average with Wilder's smoothing. It averages changes between values, so its warmup takes
    /// `period + 1` values to see `period` changes.
    fn wilder(period: usize, warmup: Warmup) -> Self {
        Self { weight: 1.0 / period as f64, ..Self::new(period + 1, warmup) }
    }

    fn add(&mut self, value: f64) -> f64 {
        let count = self.count as f64;
        self.last = match self.warmup {
            _ if self.count == 0 => value,
            _ if self.is_warm() => (value - self.last) * self.weight + self.last,
            Warmup::Simple => (self.last * count + value) / (count + 1.0),
            _ => (value - self.last) * (2.0 / (count + 2.0)) + self.last,
        };
        self.count = (self.count + 1).min(self.period);
        self.last
    }

    fn is_warm(&self) -> bool {
        self.count == self.period
    }

    /// Returns whether this average's output may feed the next nested average.
    fn is_ready(&self) -> bool {
        self.warmup != Warmup::Simple || self.is_warm()
    }
}

#[derive(Debug, Clone)]
enum Kind {
    /// One to three averages, each fed by the previous one: a single, double or triple exponential moving
    /// average.
    Nested(Vec<Average>),
    /// The rate of change of a triple average, in percent.
    Trix {
        averages: Vec<Average>,
        last: f64,
    },
    /// The relative strength index: smoothed gains as a share of all smoothed movement.
    Rsi(GainsAndLosses),
    /// Chande's momentum, smoothed.
    SmoothMomentum(GainsAndLosses),
    Momentum(MomentumOscillator),
    Efficiency(EfficiencyRatio),
    /// Kaufman's adaptive average.
    Adaptive {
        efficiency: EfficiencyRatio,
        count: usize,
        last: f64,
    },
}

/// Moving averages of gains and losses.
#[derive(Debug, Clone)]
struct GainsAndLosses {
    up: Average,
    down: Average,
    last: f64,
}

impl GainsAndLosses {
    fn new(period: usize, warmup: Warmup) -> Self {
        let average = Average::wilder(period, warmup);
        Self { up: average.clone(), down: average, last: 0.0 }
    }

    /// Consumes a value and returns the average gain and the average loss.
    fn add(&mut self, value: f64) -> (f64, f64) {
        let change = value - std::mem::replace(&mut self.last, value);
        (self.up.add(change.max(0.0)), self.down.add((-change).max(0.0)))
    }
}

/// Chande's momentum oscillator: `(gains - losses) / (gains + losses)` over one period.
#[derive(Debug, Clone)]
struct MomentumOscillator {
    changes: VecDeque<f64>,
    last: Option<f64>,
    rise: f64,
    fall: f64,
}

impl MomentumOscillator {
    fn new(period: usize) -> Self {
        Self { changes: VecDeque::from(vec![0.0; period]), last: None, rise: 0.0, fall: 0.0 }
    }

    fn add(&mut self, value: f64) -> f64 {
        if let Some(oldest) = self.changes.pop_front() {
            self.rise -= oldest.max(0.0);
            self.fall -= (-oldest).max(0.0);
        }
        let change = self.last.replace(value).map_or(0.0, |last| value - last);
        self.rise += change.max(0.0);
        self.fall += (-change).max(0.0);
        self.changes.push_back(change);
        if self.rise == 0.0 && self.fall == 0.0 {
            return 0.0;
        }
        100.0 * ((self.rise - self.fall) / (self.rise + self.fall))
    }
}

/// Kaufman's efficiency ratio: the net change over a period, divided by the sum of the absolute changes in
/// that period.
#[derive(Debug, Clone)]
struct EfficiencyRatio {
    /// The most recent values, each with its absolute change.
    history: VecDeque<(f64, f64)>,
    total_change: f64,
}

impl EfficiencyRatio {
    fn new(period: usize) -> Self {
        Self { history: VecDeque::from(vec![(0.0, 0.0); period]), total_change: 0.0 }
    }

    fn last(&self) -> f64 {
        self.history.back().map_or(0.0, |(number, _)| *number)
    }

    fn add(&mut self, value: f64) -> f64 {
        let change = (value - self.last()).abs();
        let (oldest, oldest_change) = self.history.pop_front().unwrap_or_default();
        self.total_change -= oldest_change;
        self.total_change += change;
        self.history.push_back((value, change));
        let net = (value - oldest).abs();
        if net == 0.0 || self.total_change == 0.0 { 0.0 } else { net / self.total_change }
    }
}

/// The state of a technical analysis function for one call and series.
#[derive(Debug, Clone)]
pub(crate) struct TechnicalIndicator {
    kind: Kind,
    /// The number of values still to consume before the first result.
    hold: usize,
}

impl TechnicalIndicator {
    /// Creates the function called `name`, or returns `None` if there is none. `hold` is the number of values
    /// consumed before the first result, and defaults to the function's warmup length.
    pub(crate) fn new(
        function: Function,
        period: usize,
        hold: Option<usize>,
        warmup: Option<Warmup>,
    ) -> Option<Self> {
        let average_warmup = warmup.unwrap_or(Warmup::Exponential);
        let averages = |count| vec![Average::new(period, average_warmup); count];
        // With simple warmup, each nested average starts only after the previous one is warm.
        let default_hold =
            |count| if average_warmup == Warmup::Simple { count * (period - 1) } else { period - 1 };
        let (kind, default_hold) = match function {
            Function::Ema => (Kind::Nested(averages(1)), default_hold(1)),
            Function::DoubleEma => (Kind::Nested(averages(2)), default_hold(2)),
            Function::TripleEma => (Kind::Nested(averages(3)), default_hold(3)),
            Function::Trix => (Kind::Trix { averages: averages(3), last: 0.0 }, default_hold(3) + 1),
            Function::Rsi => (Kind::Rsi(GainsAndLosses::new(period, average_warmup)), period),
            Function::Momentum => match warmup.unwrap_or(Warmup::None) {
                Warmup::None => (Kind::Momentum(MomentumOscillator::new(period)), period - 1),
                warmup => (Kind::SmoothMomentum(GainsAndLosses::new(period, warmup)), period),
            },
            Function::Efficiency => (Kind::Efficiency(EfficiencyRatio::new(period)), period),
            Function::AdaptiveAverage => {
                (Kind::Adaptive { efficiency: EfficiencyRatio::new(period), count: 0, last: 0.0 }, period)
            }
            _ => return None,
        };
        Some(Self { kind, hold: hold.unwrap_or(default_hold) })
    }

    /// Consumes a value. Returns `None` during the hold period or if the result is not finite.
    pub(crate) fn next(&mut self, value: f64) -> Option<f64> {
        let result = self.kind.next(value);
        if self.hold > 0 {
            self.hold -= 1;
            return None;
        }
        Some(result).filter(|result| result.is_finite())
    }
}

impl Kind {
    fn next(&mut self, value: f64) -> f64 {
        match self {
            Self::Nested(averages) => {
                let mut results = [0.0; 3];
                update_nested(averages, value, &mut results);
                match averages.len() {
                    1 => results[0],
                    2 => 2.0 * results[0] - results[1],
                    _ => 3.0 * results[0] - 3.0 * results[1] + results[2],
                }
            }
            Self::Trix { averages, last } => {
                let mut results = [0.0; 3];
                update_nested(averages, value, &mut results);
                (results[2] / std::mem::replace(last, results[2]) - 1.0) * 100.0
            }
            Self::Rsi(moves) => {
                let (up, down) = moves.add(value);
                100.0 - (100.0 / (1.0 + up / down))
            }
            Self::SmoothMomentum(moves) => {
                let (up, down) = moves.add(value);
                100.0 * ((up - down) / (up + down))
            }
            Self::Momentum(momentum) => momentum.add(value),
            Self::Efficiency(efficiency) => efficiency.add(value),
            Self::Adaptive { efficiency, count, last } => {
                // During the first period, the previous input value takes the place of the previous average.
                if *count <= efficiency.history.len() {
                    *last = efficiency.last();
                    *count += 1;
                }
                // The efficiency ratio interpolates between the smoothing constants for periods 2 and 30.
                let smoothing = (efficiency.add(value) * (2.0 / 3.0 - 2.0 / 31.0) + 2.0 / 31.0).powi(2);
                *last += smoothing * (value - *last);
                *last
            }
        }
    }
}

/// Feeds `value` through the averages, each consuming the previous one's output, and stores the outputs in
/// `results`. An average is skipped until the previous one is ready, and its result is then its input.
fn update_nested(averages: &mut [Average], value: f64, results: &mut [f64; 3]) {
    let (mut input, mut may_begin) = (value, true);
    for (average, result) in averages.iter_mut().zip(results) {
        if may_begin {
            input = average.add(input);
            may_begin = average.is_ready();
        }
        *result = input;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded from influxd 1.6.7.
    #[test]
    fn warmup_matches_influxdb() {
        let prices = [10.0, 20.0, 40.0, 30.0, 60.0, 50.0, 80.0, 20.0];
        for (name, expected) in [
            (
                "exponential_moving_average",
                &[
                    28.333333333333332,
                    29.166666666666664,
                    44.58333333333333,
                    47.291666666666664,
                    63.64583333333333,
                    41.822916666666664,
                ][..],
            ),
            (
                "double_exponential_moving_average",
                &[
                    35.27777777777778,
                    33.05555555555556,
                    54.23611111111111,
                    53.47222222222222,
                    74.91319444444444,
                    36.545138888888886,
                ],
            ),
            (
                "triple_exponential_moving_average",
                &[
                    38.00925925925927,
                    32.89351851851852,
                    57.03703703703704,
                    53.13657407407409,
                    77.28877314814818,
                    29.460358796296312,
                ],
            ),
            (
                "triple_exponential_derivative",
                &[
                    23.58490566037734,
                    32.279171210468924,
                    23.206924979389964,
                    25.702576112412178,
                    4.155299753809305,
                ],
            ),
            (
                "relative_strength_index",
                &[
                    69.23076923076923,
                    85.71428571428571,
                    67.6056338028169,
                    83.39350180505414,
                    33.87096774193549,
                ],
            ),
            ("chande_momentum_oscillator", &[100.0, 50.0, 66.66666666666666, 20.0, 71.42857142857143, -40.0]),
        ] {
            let mut function = Function::named(name)
                .and_then(|it| TechnicalIndicator::new(it, 3, None, None))
                .expect("unknown function name");
            let actual: Vec<f64> = prices.iter().filter_map(|price| function.next(*price)).collect();
            assert_eq!(actual, expected, "{name}");
        }
    }
}
