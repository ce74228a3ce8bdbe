//! The mergeable state of a standard deviation.

use tidemark_model::dispatch;

/// The number of independent sums, which hides the latency of addition.
const LANES: usize = 16;

/// A window with at most this many points keeps them. Its result is then the same, to the last bit, however
/// its series are spread over cores.
const POINTS_MAX: usize = 32;

#[derive(Debug, Clone, PartialEq, Default)]
pub struct Moments {
    pub(crate) sums: Sums,
    /// Times and values that are not in `sums`.
    pub(crate) points: Vec<(i64, f64)>,
}

/// Sums of the deviations of some values from `center`, which is their mean apart from rounding. Unlike sums
/// of the values themselves, these stay accurate if the mean is much larger than the deviations.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) struct Sums {
    pub count: f64,
    pub center: f64,
    pub deviations: f64,
    pub squares: f64,
}

impl Moments {
    pub(crate) fn add(&mut self, times: impl Iterator<Item = i64>, values: &[f64]) {
        if self.sums.count == 0.0 && self.points.len() + values.len() <= POINTS_MAX {
            self.points.reserve(values.len());
            self.points.extend(times.zip(values.iter().copied()));
        } else {
            self.sum_points();
            self.sums.merge(Sums::of(values));
        }
    }

    pub fn merge(&mut self, other: Self) {
        self.sums.merge(other.sums);
        self.points.extend(other.points);
        if self.sums.count > 0.0 || self.points.len() > POINTS_MAX {
            self.sum_points();
        }
    }

    fn sum_points(&mut self) {
        if !self.points.is_empty() {
            let values: Vec<f64> = std::mem::take(&mut self.points).iter().map(|(_, value)| *value).collect();
            self.sums.merge(Sums::of(&values));
        }
    }

    pub fn bytes(&self) -> usize {
        self.points.capacity() * size_of::<(i64, f64)>()
    }

    /// Returns the sample standard deviation, which is NaN for one value and `None` for none.
    pub fn standard_deviation(&self, descending: bool) -> Option<f64> {
        if self.points.is_empty() {
            return (self.sums.count > 0.0).then(|| (self.sums.squares / (self.sums.count - 1.0)).sqrt());
        }
        let mut points = self.points.clone();
        points.sort_unstable_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        if descending {
            points.reverse();
        }
        Some(standard_deviation(points.iter().map(|(_, value)| *value)))
    }
}

/// Returns the sample standard deviation, with InfluxDB's order of operations.
fn standard_deviation(values: impl Iterator<Item = f64> + Clone) -> f64 {
    let (mut mean, mut count) = (0.0, 0.0);
    for value in values.clone() {
        count += 1.0;
        mean += (value - mean) / count;
    }
    (values.map(|value| (value - mean).powi(2)).sum::<f64>() / (count - 1.0)).sqrt()
}

impl Sums {
    fn of(values: &[f64]) -> Self {
        let (count, Some(&first)) = (values.len() as f64, values.first()) else { return Self::default() };
        dispatch!(|| {
            let center = first + sum_by(values, |value| value - first) / count;
            let deviations = sum_by(values, |value| value - center);
            let squares = sum_by(values, |value| (value - center) * (value - center));
            Self { count, center, deviations, squares }
        })
    }

    fn merge(&mut self, other: Self) {
        if self.count == 0.0 || other.count == 0.0 {
            *self = if self.count == 0.0 { other } else { *self };
            return;
        }
        let count = self.count + other.count;
        let shift = (other.center - self.center) * other.count + self.deviations + other.deviations;
        let center = self.center + shift / count;
        let (left, right) = (self.recentered(center), other.recentered(center));
        let (deviations, squares) = (left.deviations + right.deviations, left.squares + right.squares);
        *self = Self { count, center, deviations, squares };
    }

    fn recentered(self, center: f64) -> Self {
        let shift = self.center - center;
        let deviations = self.deviations + self.count * shift;
        Self { center, deviations, squares: self.squares + shift * (self.deviations + deviations), ..self }
    }
}

#[inline(always)]
fn sum_by(values: &[f64], term: impl Fn(f64) -> f64) -> f64 {
    let (chunks, tail) = values.as_chunks::<LANES>();
    let mut lanes = [0.0; LANES];
    for chunk in chunks {
        for (lane, value) in lanes.iter_mut().zip(chunk) {
            *lane += term(*value);
        }
    }
    let in_lanes: f64 = if chunks.is_empty() { 0.0 } else { lanes.iter().sum() };
    in_lanes + tail.iter().map(|value| term(*value)).sum::<f64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(values: &[f64], part_length: usize) -> f64 {
        let mut moments = Moments::default();
        values.chunks(part_length).for_each(|part| moments.add(0.., part));
        moments.standard_deviation(false).expect("no values")
    }

    #[test]
    fn small_deviations_from_a_large_mean_stay_accurate_in_any_split() {
        let values: Vec<f64> = (0..1001).map(|at| 1e12 + f64::from(at * 8 % 1001)).collect();
        let exact = (1001.0 * 1002.0 / 12.0_f64).sqrt();
        for part_length in [1, 7, 100, 1001] {
            let error = merged(&values, part_length) / exact - 1.0;
            assert!(error.abs() < 1e-14, "parts of {part_length}: {error}");
        }
    }

    #[test]
    fn equal_values_have_no_deviation() {
        for (value, part_length) in [(0.1, 3), (0.1, 77), (f64::MAX, 1), (f64::MAX, 77)] {
            assert_eq!(merged(&[value; 200], part_length), 0.0);
        }
    }
}
