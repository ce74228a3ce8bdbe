//! Models of how a metric changes from one sample to the next.
//!
//! A value is a whole number of *units*, such as pages or hundredths of a second, because that granularity
//! decides how well real metrics compress.

use crate::workload::Random;

/// How a kind of metric behaves. Each series gets its own [`Signal`] of this shape.
#[derive(Clone, Copy)]
pub struct Shape {
    motion: Motion,
    /// The typical first value, in units.
    level: f64,
    /// The typical change per sample, in units.
    step: f64,
    /// The probability that a sample differs from the previous one.
    activity: f64,
    /// A unit is `multiplier / divisor`. Dividing last yields the float nearest to a decimal.
    multiplier: f64,
    divisor: f64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Motion {
    Constant,
    Counter,
    Gauge,
    Noise,
}

/// A running counter has typically been counting for this many samples: about a week of scrapes.
const COUNTER_AGE: f64 = 40_000.0;

pub const ZERO: Shape = Shape::constant(0.0);

impl Shape {
    const fn new(motion: Motion, level: f64, step: f64) -> Self {
        Self { motion, level, step, activity: 1.0, multiplier: 1.0, divisor: 1.0 }
    }

    pub const fn constant(value: f64) -> Self {
        Self::new(Motion::Constant, value, 0.0)
    }

    pub const fn counter(step: f64) -> Self {
        Self::new(Motion::Counter, step * COUNTER_AGE, step)
    }

    /// A random walk that never goes below zero.
    pub const fn gauge(level: f64, step: f64) -> Self {
        Self::new(Motion::Gauge, level, step)
    }

    /// Independent values, such as the durations of an operation.
    pub const fn noise(level: f64) -> Self {
        Self::new(Motion::Noise, 0.0, level)
    }

    /// Makes the unit a page of 4 KiB, and the value its bytes.
    pub const fn pages(self) -> Self {
        Self { multiplier: 4096.0, ..self }
    }

    /// Makes the unit the last of this many decimal places.
    pub const fn decimals(self, places: u32) -> Self {
        Self { divisor: 10u64.pow(places) as f64, ..self }
    }

    /// Changes the value in only this share of the samples.
    pub const fn activity(self, activity: f64) -> Self {
        Self { activity, ..self }
    }
}

/// The values of one series.
pub struct Signal {
    shape: Shape,
    units: f64,
}

impl Signal {
    /// Returns the signal of a source that has been running for a while. Sources differ in size and load.
    pub fn new(mut shape: Shape, random: &mut Random) -> Self {
        if shape.motion == Motion::Constant {
            return Self { shape, units: shape.level };
        }
        shape.step *= random.log_normal(0.8);
        Self { shape, units: (shape.level * random.log_normal(0.4)).round() }
    }

    /// Resets a counter, as starting its process does.
    pub fn restart(&mut self) {
        if self.shape.motion == Motion::Counter {
            self.units = 0.0;
        }
    }

    pub fn next(&mut self, random: &mut Random) -> f64 {
        let Shape { motion, step, activity, multiplier, divisor, .. } = self.shape;
        if motion != Motion::Constant && random.chance(activity) {
            let change = (step * random.log_normal(0.5)).ceil();
            self.units = match motion {
                Motion::Noise => change,
                Motion::Gauge if random.chance(0.5) => (self.units - change).abs(),
                _ => self.units + change,
            };
        }
        self.units * multiplier / divisor
    }
}

/// Metrics that share a shape. Their names are separated by spaces.
pub type Group = (&'static str, Shape);

/// Returns each metric's name and shape.
pub fn metrics(groups: &[Group]) -> impl Iterator<Item = Group> {
    groups.iter().flat_map(|&(names, shape)| names.split(' ').map(move |name| (name, shape)))
}
