//! Holt-Winters forecasting with a damped trend and multiplicative seasonality, fitted by the Nelder-Mead
//! method.
//!
//! The model, initial guesses and search match InfluxDB's, so that existing dashboards show the same
//! forecasts. That includes three quirks: the model is fed its own forecasts instead of the observed points;
//! each evaluation writes its final seasonal factors and clamped weights back to the parameters; and only two
//! vertices are reevaluated when the simplex shrinks.
//!
//! Fitting many points is slow, so it periodically yields and checks for cancellation.

use super::steps::steps;
use crate::context::QueryContext;
use crate::error::{Result, bail};

/// The arguments of a `holt_winters` call.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct HoltWinters {
    /// Points to forecast.
    pub horizon: usize,
    /// Points per season. Values below 2 disable seasonality.
    pub season: usize,
    /// Whether to return the fitted points as well.
    pub with_fit: bool,
    /// The spacing of the points, in nanoseconds.
    pub interval: i64,
}

/// The grid of initial guesses for alpha, beta, gamma and phi.
const GUESSES_LOWER: f64 = 0.3;
const GUESSES_UPPER: f64 = 1.0;
const GUESSES_STEP: f64 = 0.4;
/// The initial level and trend are this fraction of the first value and the first difference.
const INITIAL_WEIGHT: f64 = 0.5;
/// The search stops when the standard deviation of the vertices' errors falls below this value.
const EPSILON: f64 = 1.0e-4;
const ITERATIONS_MAX: usize = 1000;
/// Maximum number of windows in the input, because fitting iterates over them thousands of times. A longer
/// input produces no forecast.
const WINDOWS_MAX: usize = 1 << 20;
/// Maximum season length. The size of the simplex grows quadratically with it.
const SEASON_MAX: usize = 1024;
/// Estimated cost of evaluating the model for one point, in nanoseconds.
const POINT_NS: usize = 20;

/// Returns the forecast for one series, preceded by the fitted points if requested. The input may have gaps.
pub(crate) async fn forecast(
    options: HoltWinters,
    times: &[i64],
    values: &[f64],
    context: &QueryContext,
) -> Result<Vec<(i64, f64)>> {
    let interval = options.interval.max(1);
    let season = if options.season > 1 { options.season } else { 0 };
    let (Some(&first), Some(&last)) = (times.first(), times.last()) else { return Ok(Vec::new()) };
    if times.len() < season || window_index(last, interval) <= window_index(first, interval) {
        return Ok(Vec::new());
    }
    if season > SEASON_MAX {
        bail!("holt_winters() season length must be at most {SEASON_MAX}, got {season}");
    }
    if window_index(last, interval) - window_index(first, interval) >= WINDOWS_MAX as i64 {
        return Ok(Vec::new());
    }
    // Each window has a value, and may have a point in the result.
    let windows = (window_index(last, interval) - window_index(first, interval)) as u64;
    context.make_room(windows * size_of::<(f64, (i64, f64))>() as u64)?;
    let series = resample(times, values, interval, context).await?;
    let window_count = series.len();
    let model = Model { season, series };
    let mut best: Option<(f64, Vec<f64>)> = None;
    let mut guess = model.first_guess();
    let guesses = || {
        std::iter::successors(Some(GUESSES_LOWER), |at| Some(at + GUESSES_STEP))
            .take_while(|at| *at < GUESSES_UPPER)
    };
    for alpha in guesses() {
        for beta in guesses() {
            for gamma in guesses() {
                for phi in guesses() {
                    guess[..4].copy_from_slice(&[alpha, beta, gamma, phi]);
                    let (error, parameters) = minimize(&model, &guess, context).await?;
                    if best.as_ref().is_none_or(|(best_error, _)| error < *best_error) {
                        best = Some((error, parameters));
                    }
                }
            }
        }
    }
    let Some((_, mut parameters)) = best else { return Ok(Vec::new()) };
    let mut points = Vec::new();
    let collect = |window: usize, value: f64| match options.with_fit {
        _ if !value.is_finite() => {}
        true => points.push((first + window as i64 * interval, value)),
        false if window < window_count => {}
        false => points.push((last + (window - window_count + 1) as i64 * interval, value)),
    };
    model.run(&mut parameters, window_count + options.horizon, context, collect).await?;
    Ok(points)
}

/// Returns `time / interval`, rounded to the nearest integer.
fn window_index(time: i64, interval: i64) -> i64 {
    time / interval + i64::from(time % interval > interval / 2)
}

/// Returns one value per interval, with NaN for gaps. The first point in each interval wins.
async fn resample(times: &[i64], values: &[f64], interval: i64, context: &QueryContext) -> Result<Vec<f64>> {
    let first = window_index(times[0], interval);
    let mut series = Vec::new();
    for (time, value) in times.iter().zip(values) {
        let window = (window_index(*time, interval) - first) as usize;
        if window >= series.len() {
            series.resize(window, f64::NAN);
            series.push(*value);
        }
        context.consume_cpu_budget(POINT_NS as u64).await?;
    }
    Ok(series)
}

/// The series to fit. Methods take a parameter vector laid out as `[alpha, beta, gamma, phi, initial level,
/// initial trend, seasonal factors…]`.
struct Model {
    /// Points per season, or 0 without seasonality.
    season: usize,
    series: Vec<f64>,
}

impl Model {
    fn first_guess(&self) -> Vec<f64> {
        let (season, series) = (self.season, &self.series);
        let is_present = |value: &f64| !value.is_nan();
        let mut guess = vec![0.0; 4];
        if season == 0 {
            let step = Some(series[1] - series[0]).filter(is_present);
            guess.extend([INITIAL_WEIGHT * series[0], INITIAL_WEIGHT * step.unwrap_or(0.0)]);
            return guess;
        }
        let first = &series[..season.min(series.len())];
        let level = first
            .iter()
            .filter(|value| is_present(value))
            .fold(0.0, |sum, value| sum + 1.0 / season as f64 * value);
        let steps =
            series.iter().skip(season).zip(first).map(|(later, value)| later - value).filter(is_present);
        let trend = steps.fold(0.0, |sum, step| sum + 1.0 / (season * season) as f64 * step);
        guess.extend([level, trend]);
        let factors = (0..season)
            .map(|at| first.get(at).copied().filter(is_present).map_or(0.0, |value| value / level));
        guess.extend(factors);
        guess
    }

    /// Calls `visit` with `length` windows and their values: the fit, followed by the forecast. As in
    /// InfluxDB, this also clamps the weights and updates the seasonal factors in `parameters`.
    async fn run(
        &self,
        parameters: &mut [f64],
        length: usize,
        context: &QueryContext,
        mut visit: impl FnMut(usize, f64),
    ) -> Result<()> {
        let (weights, rest) = parameters.split_at_mut(4);
        // NaN weights stay NaN.
        weights.iter_mut().for_each(|weight| *weight = weight.clamp(0.0, 1.0));
        let [alpha, beta, gamma, phi] = [weights[0], weights[1], weights[2], weights[3]];
        let mut state = (self.series[0], rest[0], rest[1], phi);
        let seasons = &mut rest[2..];
        let mut powers = Powers::new(phi, length);
        visit(0, state.0);
        for step in steps(1..length) {
            // Variables that do not live across an `await` stay in registers.
            let (mut value, mut level, mut trend, mut damping) = state;
            for (window, power) in step.clone().zip(powers.up_to(step.end)[step.start..].iter()) {
                let (last_level, projected) = (level, level + phi * trend);
                let mut advance = |deseasonalized: f64| {
                    level = alpha * deseasonalized + (1.0 - alpha) * projected;
                    trend = beta * (level - last_level) + (1.0 - beta) * phi * trend;
                    level + damping * trend
                };
                value = match (2 * window - 2).checked_rem(self.season) {
                    None => advance(value),
                    Some(at) => {
                        let (seasonal, ahead) = (seasons[at], seasons[(at + window) % self.season]);
                        seasons[at] = gamma * (value / projected) + (1.0 - gamma) * seasonal;
                        advance(value / seasonal) * ahead
                    }
                };
                damping += power;
                visit(window, value);
            }
            state = (value, level, trend, damping);
            context.consume_cpu_budget((POINT_NS * (step.len() + seasons.len())) as u64).await?;
        }
        Ok(())
    }

    /// Returns the sum of the squared errors of the fit.
    async fn sum_squared_errors(&self, parameters: &mut [f64], context: &QueryContext) -> Result<f64> {
        let (mut error, mut is_undefined) = (0.0, false);
        let add = |window: usize, fit: f64| {
            let value = self.series[window];
            if !value.is_nan() {
                is_undefined |= fit.is_nan();
                error += (fit - value) * (fit - value);
            }
        };
        self.run(parameters, self.series.len(), context, add).await?;
        Ok(if is_undefined { f64::INFINITY } else { error })
    }
}

/// The powers of a number, with one multiplication each. They are rounded as in exponentiation by squaring,
/// which InfluxDB uses. The search amplifies any difference in the last bit.
struct Powers(Vec<f64>);

impl Powers {
    fn new(base: f64, capacity: usize) -> Self {
        let mut powers = Vec::with_capacity(capacity);
        powers.extend([1.0, base]);
        Self(powers)
    }

    /// Returns the powers for the exponents `0..end`.
    fn up_to(&mut self, end: usize) -> &[f64] {
        for exponent in self.0.len()..end {
            let high = 1 << (exponent - 1).ilog2();
            self.0.push(self.0[exponent - high] * self.0[high]);
        }
        &self.0[..end]
    }
}

/// Runs Nelder-Mead from `start` and returns the smallest error and its parameters.
async fn minimize(model: &Model, start: &[f64], context: &QueryContext) -> Result<(f64, Vec<f64>)> {
    let n = start.len();
    let size = n as f64;
    let near = ((size + 1.0).sqrt() - 1.0) / (size * 2f64.sqrt());
    let far = ((size + 1.0).sqrt() - 1.0 + size) / (size * 2f64.sqrt());
    let mut vertices = vec![start.to_vec()];
    vertices.extend((0..n).map(|vertex| {
        start
            .iter()
            .enumerate()
            .map(|(at, x)| if at == vertex { far + x } else { near + x })
            .collect::<Vec<f64>>()
    }));
    let mut errors = Vec::with_capacity(n + 1);
    for vertex in &mut vertices {
        errors.push(model.sum_squared_errors(vertex, context).await?);
    }
    for _ in 0..ITERATIONS_MAX {
        let (best, second, worst) = rank_vertices(&errors);
        let mut center = vec![0.0; n];
        for (_, vertex) in vertices.iter().enumerate().filter(|(at, _)| *at != worst) {
            center.iter_mut().zip(vertex).for_each(|(sum, x)| *sum += x);
            context.consume_cpu_budget(n as u64).await?;
        }
        center.iter_mut().for_each(|sum| *sum /= size);
        // Moves from the centroid toward `point` by `factor`.
        let towards = |point: &[f64], factor: f64| -> Vec<f64> {
            center.iter().zip(point).map(|(center, x)| center + factor * (x - center)).collect()
        };
        let mut reflected: Vec<f64> =
            center.iter().zip(&vertices[worst]).map(|(center, x)| center + (center - x)).collect();
        let error = model.sum_squared_errors(&mut reflected, context).await?;
        if error < errors[second] && error >= errors[best] {
            (vertices[worst], errors[worst]) = (reflected.clone(), error);
        }
        if error < errors[best] {
            let mut expanded = towards(&reflected, 2.0);
            let expanded_error = model.sum_squared_errors(&mut expanded, context).await?;
            (vertices[worst], errors[worst]) =
                if expanded_error < error { (expanded, expanded_error) } else { (reflected.clone(), error) };
        }
        if error >= errors[second] {
            let is_outside = error < errors[worst];
            let mut contracted = towards(if is_outside { &reflected } else { &vertices[worst] }, 0.5);
            let contracted_error = model.sum_squared_errors(&mut contracted, context).await?;
            if contracted_error < errors[worst] {
                (vertices[worst], errors[worst]) = (contracted, contracted_error);
            } else {
                let anchor = vertices[best].clone();
                for (_, vertex) in vertices.iter_mut().enumerate().filter(|(at, _)| *at != best) {
                    vertex.iter_mut().zip(&anchor).for_each(|(x, anchor)| *x = anchor + (*x - anchor) / 2.0);
                }
                errors[worst] = model.sum_squared_errors(&mut vertices[worst], context).await?;
                errors[second] = model.sum_squared_errors(&mut vertices[second], context).await?;
            }
        }
        let average = errors.iter().sum::<f64>() / (size + 1.0);
        let spread =
            errors.iter().map(|error| (error - average) * (error - average) / size).sum::<f64>().sqrt();
        if spread < EPSILON {
            break;
        }
    }
    let (best, ..) = rank_vertices(&errors);
    let parameters = vertices[best].clone();
    Ok((model.sum_squared_errors(&mut vertices[best], context).await?, parameters))
}

/// Returns the indexes of the smallest, second largest and largest errors.
fn rank_vertices(errors: &[f64]) -> (usize, usize, usize) {
    let (mut best, mut worst) = (0, 0);
    for (at, error) in errors.iter().enumerate() {
        if *error > errors[worst] {
            worst = at;
        }
        if *error < errors[best] {
            best = at;
        }
    }
    let mut second = best;
    for (at, error) in errors.iter().enumerate() {
        if *error > errors[second] && *error < errors[worst] {
            second = at;
        }
    }
    (best, second, worst)
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::Limits;

    #[test]
    fn powers_are_rounded_as_in_exponentiation_by_squaring() {
        for base in [0.0, 0.3, 0.987_654_321, 1.0] {
            for (exponent, power) in Powers::new(base, 0).up_to(5_000).iter().enumerate() {
                let squares = std::iter::successors(Some(base), |square| Some(square * square));
                let factors = (0..13).zip(squares).filter(|(bit, _)| exponent >> bit & 1 == 1);
                assert_eq!(*power, factors.map(|(_, square)| square).product::<f64>(), "{base}^{exponent}");
            }
        }
    }

    /// Recorded from influxd 1.6.7.
    #[test]
    fn forecasts_match_influxdb() {
        let values = [10.0, 20.0, 30.0, 20.0, 12.0, 22.0, 32.0, 22.0, 14.0, 24.0, 34.0, 24.0];
        let times: Vec<i64> = (0..12).map(|at| 60 * at).collect();
        for (horizon, season, expected) in [
            (4, 4, &[20.318307752144307, 19.079532175931806, 30.140263348515635, 20.76832955722446][..]),
            (3, 0, &[23.122116818559707, 23.122116818547887, 23.122116818547063]),
        ] {
            let options = HoltWinters { horizon, season, with_fit: false, interval: 60 };
            let context = QueryContext::new(Limits::default());
            let points = block_on(forecast(options, &times, &values, &context)).expect("forecast failed");
            let times: Vec<i64> = points.iter().map(|(time, _)| *time).collect();
            assert_eq!(times, (12..12 + horizon as i64).map(|at| 60 * at).collect::<Vec<_>>());
            for ((_, value), expected) in points.iter().zip(expected) {
                assert!((value / expected - 1.0).abs() < 1e-9, "expected {expected}, got {value}");
            }
        }
    }
}
