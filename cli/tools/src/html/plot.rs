//! Line plots over time, as inline SVG. This file computes the coordinates, and `plot.html` holds
//! the markup.

use std::ops::Range;

use minijinja::{Value, context};

/// The plot's own units; the page scales them.
const WIDTH: f64 = 640.0;
const HEIGHT: f64 = 230.0;
const LEFT: f64 = 64.0;
const RIGHT: f64 = WIDTH - 22.0;
const TOP: f64 = 24.0;
const BOTTOM: f64 = HEIGHT - 28.0;
/// An estimate, for keeping labels apart.
const CHARACTER_WIDTH: f64 = 8.0;

/// The vertical axis.
#[derive(Clone, Copy, Debug, Default)]
pub enum Axis {
    /// Linear, from zero.
    #[default]
    Rate,
    /// Logarithmic, in microseconds.
    Latency,
}

/// One line.
pub struct Line {
    /// Its CSS classes.
    pub class: String,
    /// Seconds and value. `None` leaves a gap.
    pub points: Vec<Option<(f64, f64)>>,
}

/// A vertical line.
#[derive(Clone)]
pub struct Marker {
    /// Its CSS class.
    pub class: &'static str,
    /// Its position.
    pub at_s: f64,
    /// Shown above the plot, unless empty.
    pub label: String,
}

/// A plot.
#[derive(Default)]
pub struct Plot {
    /// For screen readers and tooltips.
    pub title: String,
    /// The length of the time axis.
    pub seconds: f64,
    /// The vertical axis.
    pub axis: Axis,
    /// The data.
    pub lines: Vec<Line>,
    /// Shaded periods: CSS class and seconds.
    pub bands: Vec<(&'static str, Range<f64>)>,
    /// In order of time.
    pub markers: Vec<Marker>,
}

impl Plot {
    /// The `<svg>` element.
    #[doc(hidden)]
    pub fn svg(&self) -> Value {
        let step_s = round_step(self.seconds.max(1e-3) / 7.0, &[1.0, 2.0, 5.0]);
        let times = (0..=(self.seconds / step_s) as u32).map(|n| f64::from(n) * step_s);
        self.svg_over(times.map(|at_s| {
            (
                at_s,
                if at_s == 0.0 {
                    "0 s".into()
                } else {
                    time(at_s * 1e6)
                },
            )
        }))
    }

    /// Like [`Self::svg`], with these positions and labels on the horizontal axis, which then need
    /// not be time.
    pub(crate) fn svg_over(&self, ticks: impl IntoIterator<Item = (f64, String)>) -> Value {
        let columns = ticks
            .into_iter()
            .map(|(at, label)| context! { x => self.x(at), label });
        let values: Vec<f64> = self
            .lines
            .iter()
            .flat_map(|line| line.points.iter().flatten())
            .map(|p| p.1)
            .collect();
        let scale = match self.axis {
            Axis::Rate => Scale::linear(&values),
            Axis::Latency => Scale::logarithmic(&values),
        };
        let rows = scale
            .ticks
            .iter()
            .map(|(value, label)| context! { y => scale.y(*value), label });
        let bands = self.bands.iter().map(|(class, period)| {
            context! { class => *class, x => self.x(period.start), width => tenths(self.x(period.end) - self.x(period.start)) }
        });
        let markers = self.markers.iter().enumerate().map(|(at, marker)| {
            // A label moves to the left of its line when the next marker or the edge is in its way.
            let x = self.x(marker.at_s);
            let limit = self
                .markers
                .get(at + 1)
                .map_or(WIDTH, |next| self.x(next.at_s));
            let before = x + (marker.label.chars().count() + 1) as f64 * CHARACTER_WIDTH > limit
                && x > limit - x;
            context! { class => marker.class, x, label => &marker.label, before }
        });
        let lines = self
            .lines
            .iter()
            .map(|line| context! { class => &line.class, path => self.path(line, &scale) });
        let context = context! {
            title => &self.title,
            width => WIDTH, height => HEIGHT, left => LEFT, right => RIGHT, top => TOP, bottom => BOTTOM,
            rows => Value::from_iter(rows),
            columns => Value::from_iter(columns),
            bands => Value::from_iter(bands),
            markers => Value::from_iter(markers),
            lines => Value::from_iter(lines),
        };
        super::fragment(include_str!("plot.html"), context)
    }

    fn x(&self, at_s: f64) -> f64 {
        tenths(LEFT + (at_s / self.seconds.max(1e-3)).clamp(0.0, 1.0) * (RIGHT - LEFT))
    }

    fn path(&self, line: &Line, scale: &Scale) -> String {
        let runs = line
            .points
            .split(Option::is_none)
            .filter(|run| !run.is_empty())
            .map(|run| {
                let points: Vec<String> = run
                    .iter()
                    .flatten()
                    .map(|(at_s, value)| format!("{} {}", self.x(*at_s), scale.y(*value)))
                    .collect();
                // A single point is drawn as a short dash.
                format!(
                    "M{}{}",
                    points.join("L"),
                    if points.len() == 1 { "h2" } else { "" }
                )
            });
        runs.collect()
    }
}

struct Scale {
    from: f64,
    to: f64,
    logarithmic: bool,
    ticks: Vec<(f64, String)>,
}

impl Scale {
    fn linear(values: &[f64]) -> Self {
        let highest = values.iter().copied().fold(1.0, f64::max);
        let step = round_step(highest / 4.0, &[1.0, 2.0, 2.5, 5.0]);
        let count = (highest / step).ceil() as u32;
        let ticks = (0..=count)
            .map(|n| (f64::from(n) * step, short(f64::from(n) * step)))
            .collect();
        Self {
            from: 0.0,
            to: f64::from(count) * step,
            logarithmic: false,
            ticks,
        }
    }

    fn logarithmic(values: &[f64]) -> Self {
        let positive = || values.iter().copied().filter(|us| *us > 0.0);
        let lowest = positive().fold(f64::INFINITY, f64::min);
        let highest = positive().fold(1.0, f64::max);
        let from = 10f64.powf(lowest.min(highest).log10().floor());
        let to = 10f64.powf(highest.log10().ceil()).max(from * 10.0);
        let decades = (to / from).log10().round() as i32;
        let steps: &[f64] = if decades <= 2 {
            &[1.0, 2.0, 5.0]
        } else {
            &[1.0]
        };
        let ticks =
            (0..=decades).flat_map(|n| steps.iter().map(move |step| step * from * 10f64.powi(n)));
        let ticks = ticks
            .filter(|us| *us <= to * 1.001)
            .map(|us| (us, time(us)))
            .collect();
        Self {
            from,
            to,
            logarithmic: true,
            ticks,
        }
    }

    fn y(&self, value: f64) -> f64 {
        let part = if self.logarithmic {
            (value.max(self.from) / self.from).log10() / (self.to / self.from).log10()
        } else {
            value / self.to
        };
        tenths(BOTTOM - part.clamp(0.0, 1.0) * (BOTTOM - TOP))
    }
}

/// The smallest step from `rough` up that is one of `multiples` times a power of ten.
fn round_step(rough: f64, multiples: &[f64]) -> f64 {
    let power = 10f64.powf(rough.log10().floor());
    multiples
        .iter()
        .map(|multiple| multiple * power)
        .find(|step| *step >= rough)
        .unwrap_or(10.0 * power)
}

fn tenths(coordinate: f64) -> f64 {
    (coordinate * 10.0).round() / 10.0
}

/// A number that fits beside an axis.
fn short(value: f64) -> String {
    match value {
        v if v >= 1e6 => format!("{}M", trimmed(v / 1e6)),
        v if v >= 1e4 => format!("{}k", trimmed(v / 1e3)),
        v => trimmed(v),
    }
}

fn trimmed(value: f64) -> String {
    format!("{value:.2}")
        .trim_end_matches('0')
        .trim_end_matches('.')
        .to_owned()
}

/// Microseconds in the largest unit that fits.
fn time(us: f64) -> String {
    match us {
        us if us >= 1e6 => format!("{} s", trimmed(us / 1e6)),
        us if us >= 1e3 => format!("{} ms", trimmed(us / 1e3)),
        us => format!("{} µs", trimmed(us)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_have_round_numbers() {
        assert_eq!(
            [short(25_000.0), short(1500.0), short(2.5e6), short(0.0)],
            ["25k", "1500", "2.5M", "0"]
        );
        assert_eq!(
            [time(50.0), time(2000.0), time(1.5e6)],
            ["50 µs", "2 ms", "1.5 s"]
        );
    }

    #[test]
    fn a_gap_lifts_the_pen() {
        let line = Line {
            class: "s0".into(),
            points: vec![Some((0.0, 0.0)), Some((1.0, 4.0)), None, Some((2.0, 0.0))],
        };
        let svg = Plot {
            seconds: 2.0,
            lines: vec![line],
            ..Plot::default()
        }
        .svg()
        .to_string();
        assert!(svg.contains(r#"d="M64 202L341 24M618 202h2""#), "{svg}");
    }

    #[test]
    fn a_plot_without_data_has_finite_coordinates() {
        for axis in [Axis::Rate, Axis::Latency] {
            let svg = Plot {
                axis,
                ..Plot::default()
            }
            .svg()
            .to_string();
            assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
        }
    }
}
