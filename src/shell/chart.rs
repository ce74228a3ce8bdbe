//! Draws time series as line charts in Braille characters. Each character is a grid of 2 by 4 dots.

use std::io::{self, Write};

use chrono::DateTime;
use nu_ansi_term::Color;
use serde_json::Value;

use super::format::{Formatter, escape_controls};
use super::response::{QueryResponse, Series};

/// Columns and rows to assume when the output is not a terminal.
const DEFAULT_SIZE: (usize, usize) = (80, 24);
/// Maximum height of a chart, in terminal rows.
const HEIGHT_MAX: usize = 24;
/// Maximum number of points to plot. This is far more than a terminal can resolve.
const POINTS_MAX: usize = 1_000_000;
/// Maximum number of lines to plot. More would be hard to distinguish.
const LINES_MAX: usize = 12;

const COLORS: [Color; 6] = [Color::Cyan, Color::Yellow, Color::Green, Color::Purple, Color::Red, Color::Blue];

pub(crate) struct Chart {
    /// The terminal's columns and rows.
    size: (usize, usize),
    is_terminal: bool,
    lines: Vec<Line>,
    point_count: usize,
    skipped_lines: usize,
}

/// One plotted line, which shows a numeric column of a series.
struct Line {
    name: String,
    /// Pairs of a timestamp in nanoseconds and a value.
    points: Vec<(i64, f64)>,
}

impl Chart {
    /// Creates a chart. `size` is the terminal's columns and rows, or `None` if there is no terminal.
    pub(crate) fn new(size: Option<(usize, usize)>) -> Self {
        Self {
            size: size.unwrap_or(DEFAULT_SIZE),
            is_terminal: size.is_some(),
            lines: Vec::new(),
            point_count: 0,
            skipped_lines: 0,
        }
    }

    fn add_series(&mut self, series: &Series) {
        let Some(time_index) = series.columns.iter().position(|column| column == "time") else { return };
        for (at, column) in series.columns.iter().enumerate() {
            let is_numeric = series.values.iter().any(|row| row.get(at).is_some_and(Value::is_number));
            if at == time_index || !is_numeric {
                continue;
            }
            let name = line_name(series, column);
            let position = match self.lines.iter().position(|line| line.name == name) {
                Some(position) => position,
                None if self.lines.len() < LINES_MAX => {
                    self.lines.push(Line { name, points: Vec::new() });
                    self.lines.len() - 1
                }
                None => {
                    self.skipped_lines += 1;
                    continue;
                }
            };
            for row in &series.values {
                let time = row.get(time_index).and_then(Value::as_i64);
                let value = row.get(at).and_then(Value::as_f64).filter(|value| value.is_finite());
                if let (Some(time), Some(value), true) = (time, value, self.point_count < POINTS_MAX) {
                    self.lines[position].points.push((time, value));
                    self.point_count += 1;
                }
            }
        }
    }
}

fn line_name(series: &Series, column: &str) -> String {
    let mut name = series.name.clone();
    for (key, value) in series.sorted_tags() {
        name.push_str(&format!(",{key}={value}"));
    }
    format!("{name} {column}")
}

impl Formatter for Chart {
    fn write_chunk(&mut self, response: QueryResponse, _: &mut dyn Write) -> io::Result<()> {
        response.series().for_each(|series| self.add_series(series));
        Ok(())
    }

    fn finish(&mut self, out: &mut dyn Write) -> io::Result<()> {
        self.lines.retain(|line| !line.points.is_empty());
        let Some(bounds) = Bounds::from_lines(&self.lines) else {
            return writeln!(out, "(nothing to chart: the result has no numeric time series)");
        };
        self.draw(&bounds, out)?;
        for (at, line) in self.lines.iter().enumerate() {
            writeln!(out, "  {} {}", self.colorize("⣿", at), escape_controls(&line.name))?;
        }
        if self.skipped_lines > 0 {
            writeln!(out, "  some series are omitted: a chart shows at most {LINES_MAX} lines")?;
        }
        if self.point_count == POINTS_MAX {
            writeln!(out, "  showing only the first {POINTS_MAX} points; use GROUP BY time() to downsample")?;
        }
        Ok(())
    }
}

impl Chart {
    fn draw(&self, bounds: &Bounds, out: &mut dyn Write) -> io::Result<()> {
        let height = (self.size.1 * 2 / 3).clamp(6, HEIGHT_MAX);
        let labels: Vec<String> = (0..height).map(|row| bounds.label(row, height)).collect();
        let margin = labels.iter().map(String::len).max().unwrap_or_default();
        let width = self.size.0.saturating_sub(margin + 3).max(10);
        let mut canvas = Canvas::new(width, height);
        for (at, line) in self.lines.iter().enumerate() {
            let mut points = line.points.clone();
            points.sort_unstable_by_key(|point| point.0);
            let mut previous = None;
            for (time, value) in points {
                let dot = bounds.to_dot(time, value, &canvas);
                canvas.draw_segment(previous.unwrap_or(dot), dot, at);
                previous = Some(dot);
            }
        }
        for (row, label) in labels.iter().enumerate() {
            // Label every fourth row and the last row.
            let label = if row % 4 == 0 || row + 1 == height { label.as_str() } else { "" };
            write!(out, "{label:>margin$} ┤")?;
            for column in 0..width {
                let (dots, line) = canvas.cells[row * width + column];
                match char::from_u32(0x2800 + u32::from(dots)).filter(|_| dots != 0) {
                    Some(char) => write!(out, "{}", self.colorize(&char.to_string(), usize::from(line)))?,
                    None => write!(out, " ")?,
                }
            }
            writeln!(out)?;
        }
        writeln!(out, "{:margin$} └{}", "", "─".repeat(width))?;
        let (start, end) = bounds.time_labels();
        let gap = width.saturating_sub(start.len() + end.len());
        writeln!(out, "{:margin$}  {start}{:gap$}{end}", "", "")
    }

    fn colorize(&self, text: &str, line: usize) -> String {
        match self.is_terminal && std::env::var_os("NO_COLOR").is_none() {
            true => COLORS[line % COLORS.len()].paint(text).to_string(),
            false => text.to_owned(),
        }
    }
}

/// The ranges of both axes.
struct Bounds {
    time_first: i64,
    time_last: i64,
    low: f64,
    high: f64,
}

impl Bounds {
    fn from_lines(lines: &[Line]) -> Option<Self> {
        let points = || lines.iter().flat_map(|line| &line.points);
        let (mut low, mut high) = (f64::INFINITY, f64::NEG_INFINITY);
        for &(_, value) in points() {
            low = low.min(value);
            high = high.max(value);
        }
        // Widen an empty range so that a constant series is centered.
        if low == high {
            let padding = if low == 0.0 { 1.0 } else { low.abs() / 2.0 };
            (low, high) = (low - padding, high + padding);
        }
        Some(Self {
            time_first: points().map(|point| point.0).min()?,
            time_last: points().map(|point| point.0).max()?,
            low,
            high,
        })
    }

    /// Returns the y-axis label of a row.
    fn label(&self, row: usize, height: usize) -> String {
        let fraction = 1.0 - row as f64 / (height - 1) as f64;
        let value = self.low * (1.0 - fraction) + self.high * fraction;
        let magnitude = self.low.abs().max(self.high.abs());
        match magnitude {
            magnitude if magnitude >= 1e7 || (magnitude < 1e-3 && magnitude > 0.0) => format!("{value:.3e}"),
            magnitude if magnitude >= 1000.0 => format!("{value:.0}"),
            magnitude if magnitude >= 10.0 => format!("{value:.1}"),
            _ => format!("{value:.3}"),
        }
    }

    /// Maps a point to `(x, y)` dot coordinates, with the origin at the top left of the canvas.
    fn to_dot(&self, time: i64, value: f64, canvas: &Canvas) -> (i64, i64) {
        let span = (i128::from(self.time_last) - i128::from(self.time_first)).max(1) as f64;
        let x_fraction = (i128::from(time) - i128::from(self.time_first)) as f64 / span;
        // Halve before subtracting, because the difference of two large values can overflow.
        let y_fraction = (value / 2.0 - self.low / 2.0) / (self.high / 2.0 - self.low / 2.0);
        let (right, bottom) = ((canvas.width * 2 - 1) as f64, (canvas.height * 4 - 1) as f64);
        ((x_fraction * right).round() as i64, ((1.0 - y_fraction) * bottom).round() as i64)
    }

    /// Formats both ends of the time axis, with a precision that suits its length.
    fn time_labels(&self) -> (String, String) {
        let day = 86_400_000_000_000i128;
        let span = i128::from(self.time_last) - i128::from(self.time_first);
        let pattern = match span {
            span if span > 60 * day => "%Y-%m-%d",
            span if span > 10_000_000_000 => "%Y-%m-%d %H:%M:%S",
            _ => "%Y-%m-%d %H:%M:%S%.6f",
        };
        let format_time = |time: i64| DateTime::from_timestamp_nanos(time).format(pattern).to_string();
        (format_time(self.time_first), format_time(self.time_last))
    }
}

/// A grid of Braille characters. `width` and `height` count characters, not dots.
struct Canvas {
    width: usize,
    height: usize,
    /// For each character, its dot bitmask and the index of the last line drawn through it.
    cells: Vec<(u8, u8)>,
}

impl Canvas {
    fn new(width: usize, height: usize) -> Self {
        Self { width, height, cells: vec![(0, 0); width * height] }
    }

    fn set_dot(&mut self, x: i64, y: i64, line: usize) {
        let (Ok(x), Ok(y)) = (usize::try_from(x), usize::try_from(y)) else { return };
        let (column, row) = (x / 2, y / 4);
        if column < self.width && row < self.height {
            const DOTS: [[u8; 4]; 2] = [[0x01, 0x02, 0x04, 0x40], [0x08, 0x10, 0x20, 0x80]];
            let cell = &mut self.cells[row * self.width + column];
            *cell = (cell.0 | DOTS[x % 2][y % 4], line as u8);
        }
    }

    /// Draws a straight line between two dots.
    fn draw_segment(&mut self, from: (i64, i64), to: (i64, i64), line: usize) {
        let steps = (to.0 - from.0).abs().max((to.1 - from.1).abs());
        for step in 0..=steps {
            let interpolate = |from: i64, to: i64| match steps {
                0 => from,
                steps => from + ((to - from) * step + (to - from).signum() * steps / 2) / steps,
            };
            self.set_dot(interpolate(from.0, to.0), interpolate(from.1, to.1), line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chart(text: &str) -> String {
        let (mut chart, mut out) = (Chart::new(None), Vec::new());
        chart.write_chunk(serde_json::from_str(text).unwrap(), &mut out).unwrap();
        chart.finish(&mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn increasing_values_slope_upward() {
        let text = chart(
            r#"{"results":[{"series":[{"name":"m","tags":{"h":"a"},"columns":["time","v","s"],
                "values":[[0,0,"x"],[60000000000,10,"y"]]}]}]}"#,
        );
        let rows: Vec<&str> = text.lines().collect();
        assert!(
            rows[0].starts_with("10.0 ┤")
                && rows[0].ends_with('⠔'.to_string().as_str())
                    | rows[0].ends_with('⡠')
                    | rows[0].ends_with('⠊')
                    | rows[0].ends_with('⠁')
                    | rows[0].ends_with('⠉'),
            "{text}"
        );
        let first_dot = |row: &str| row.chars().position(|char| ('\u{2801}'..='\u{28ff}').contains(&char));
        let drawn: Vec<usize> = rows.iter().take(16).filter_map(|row| first_dot(row)).collect();
        assert!(drawn.windows(2).all(|pair| pair[0] > pair[1]), "{text}");
        assert!(text.contains("1970-01-01 00:00:00") && text.contains("m,h=a v"), "{text}");
        assert!(!text.contains('\x1b'));
    }

    #[test]
    fn empty_constant_and_extreme_values_do_not_panic() {
        assert!(chart(r#"{"results":[{}]}"#).starts_with("(nothing to chart"));
        for values in [
            "[[5,1]]",
            "[[1,0],[2,0]]",
            "[[1,1e308],[2,-1e308]]",
            "[[-9223372036854775806,1],[9223372036854775806,2]]",
        ] {
            let text = format!(
                r#"{{"results":[{{"series":[{{"name":"m","columns":["time","v"],"values":{values}}}]}}]}}"#
            );
            assert!(chart(&text).contains("⣿ m v"), "{values}");
        }
    }
}
