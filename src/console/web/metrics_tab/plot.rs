//! Draws one chart as SVG.
//!
//! Invariants:
//! - A chart's line has a gap wherever a data point has no value.
//! - The color constants below must match `metrics.css`, which selects SVG elements by these colors
//!   and applies the theme's colors instead.

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use time::OffsetDateTime;

use pontoon_console_monitoring::metrics_history::{Metric, Metrics, Range};
use pontoon_control::events;

use super::units;

/// A chart's width and height in pixels. This is about its size on a phone, so that the labels are
/// not scaled down there.
const SIZE: (u32, u32) = (330, 170);
const LINES: [RGBColor; 3] = [
    RGBColor(0x00, 0x66, 0xCC),
    RGBColor(0xCC, 0x66, 0x00),
    RGBColor(0x00, 0x99, 0x66),
];
const FAILOVER: RGBColor = RGBColor(0xCC, 0x00, 0x00);
const SWITCHOVER: RGBColor = RGBColor(0x00, 0x66, 0x00);
const GRID: RGBColor = RGBColor(0xDD, 0xDD, 0xDD);
const AXES: RGBColor = RGBColor(0x66, 0x66, 0x66);
/// The distance between two labels of the Y axis, in chart coordinates. Values are scaled to
/// integers, because plotters supports custom label positions only on integer axes.
const STEP_HEIGHT: i64 = 1000;
/// Number of marker letters (F for failover, S for switchover) that fit across a chart.
const LETTERS_MAX: i64 = 25;

pub(super) struct Plot {
    pub svg: String,
    /// Where the time axis starts and ends, as fractions of the width.
    pub left: f64,
    pub right: f64,
}

/// Draws up to three `lines`, which have the same unit, and the changes of primary.
pub(super) fn draw(metrics: &Metrics, lines: impl Iterator<Item = Metric>) -> anyhow::Result<Plot> {
    let lines: Vec<Metric> = lines.collect();
    let first = *lines.first().unwrap_or(&Metric::Operations);
    let values = lines
        .iter()
        .flat_map(|line| metrics.values(*line))
        .flatten();
    let least_max = match first {
        Metric::HitRate => 100.0,
        Metric::AsyncLag => 1000.0,
        _ => 1.0,
    };
    let max = values.copied().fold(least_max, f64::max);
    let step = units::step(max, first.unit());
    // Subtract a small tolerance, so that a floating-point error just above 100% does not extend
    // the Y axis by a whole step.
    let top = (max / step - 1e-9).ceil() as i64 * STEP_HEIGHT;
    let levels = (0..=top).step_by(STEP_HEIGHT as usize).collect();
    let start_ms = metrics.start_ms;
    let end_ms = metrics.start_ms + metrics.range.span_ms();

    let mut svg = String::new();
    let (left, right) = {
        let root = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        let mut chart = ChartBuilder::on(&root)
            .margin_top(16)
            .margin_right(18)
            .x_label_area_size(22)
            .y_label_area_size(70)
            .build_cartesian_2d(
                (start_ms..end_ms).with_key_points(time_labels(metrics.range, start_ms)),
                (0..top).with_key_points(levels),
            )?;
        let font = ("sans-serif", 15).into_font();
        chart
            .configure_mesh()
            .disable_x_mesh()
            .set_all_tick_mark_size(3)
            .bold_line_style(GRID)
            .axis_style(AXES)
            .label_style(font.color(&AXES))
            .x_label_formatter(&|at_ms| time_label(metrics.range, *at_ms))
            .y_label_formatter(&|y| units::format((y / STEP_HEIGHT) as f64 * step, first.unit()))
            .draw()?;

        // Draw failovers first, so that where marker letters would overlap, the F is the one shown.
        let mut lettered: Vec<i64> = Vec::new();
        for (change, letter, color) in [
            (events::FAILOVER, "F", FAILOVER),
            (events::SWITCHOVER, "S", SWITCHOVER),
        ] {
            for marker in metrics.markers.iter().filter(|m| m.event == change) {
                let at_ms = marker.at_ms.min(end_ms);
                chart.draw_series([PathElement::new([(at_ms, 0), (at_ms, top)], color)])?;
                let letter_ms = metrics.range.span_ms() / LETTERS_MAX;
                if lettered.iter().all(|ms| (at_ms - ms).abs() >= letter_ms) {
                    let style = font.color(&color).pos(Pos::new(HPos::Center, VPos::Bottom));
                    chart.draw_series([Text::new(letter, (at_ms, top), style)])?;
                    lettered.push(at_ms);
                }
            }
        }

        // The first line is drawn last, on top.
        for (line, color) in lines.iter().zip(LINES).rev() {
            let middles = (0..).map(|i: i64| start_ms + i * metrics.step_ms + metrics.step_ms / 2);
            let points = middles.zip(metrics.values(*line)).map(|(at_ms, value)| {
                value.map(|value| (at_ms, (value / step * STEP_HEIGHT as f64) as i64))
            });
            for run in points.collect::<Vec<_>>().split(Option::is_none) {
                let run: Vec<(i64, i64)> = run.iter().flatten().copied().collect();
                if run.len() > 1 {
                    chart.draw_series([PathElement::new(run.clone(), color.stroke_width(2))])?;
                }
                // A line of up to three points may be only a pixel long, so mark it with a dot.
                if let (Some(last), 1..=3) = (run.last(), run.len()) {
                    chart.draw_series([Circle::new(*last, 2, color.filled())])?;
                }
            }
        }

        root.present()?;
        let x = |at_ms: i64| f64::from(chart.backend_coord(&(at_ms, 0)).0) / f64::from(SIZE.0);
        (x(start_ms), x(end_ms))
    };
    Ok(Plot { svg, left, right })
}

/// Returns the times at which the time axis has labels, such as every full quarter of an hour.
fn time_labels(range: Range, start_ms: i64) -> Vec<i64> {
    let every_ms: i64 = match range {
        Range::Hour => 15 * 60_000,
        Range::Day => 6 * 3_600_000,
        Range::Week => 2 * 86_400_000,
    };
    let times = (start_ms / every_ms..).map(|n| n * every_ms);
    let times = times.skip_while(|at_ms| *at_ms < start_ms);
    let end_ms = start_ms + range.span_ms();
    times.take_while(|at_ms| *at_ms <= end_ms).collect()
}

fn time_label(range: Range, at_ms: i64) -> String {
    match (range, OffsetDateTime::from_unix_timestamp(at_ms / 1000)) {
        (Range::Week, Ok(at)) => format!("{:.3} {}", at.month().to_string(), at.day()),
        (_, Ok(at)) => format!("{:02}:{:02}", at.hour(), at.minute()),
        (_, Err(_)) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics_tab::testing::hour;

    #[test]
    fn a_chart_has_axes_units_gaps_and_markers() {
        let metrics = hour(&[Some(1.0), Some(4096.0), None, Some(2.0), Some(3.0)]);
        let plot = draw(&metrics, [Metric::Disk].into_iter()).unwrap();
        for label in ["0 B", "4 KiB", "00:15", "01:00", "F"] {
            assert!(plot.svg.contains(&format!("\n{label}\n")), "{}", plot.svg);
        }
        assert_eq!(plot.svg.matches("stroke=\"#0066CC\"").count(), 2);
        assert!(0.0 < plot.left && plot.left < plot.right && plot.right < 1.0);
    }

    #[test]
    fn the_style_sheet_themes_every_color() {
        for RGBColor(r, g, b) in LINES.into_iter().chain([FAILOVER, SWITCHOVER, GRID, AXES]) {
            let color = format!("\"#{r:02X}{g:02X}{b:02X}\"");
            assert!(include_str!("../metrics.css").contains(&color), "{color}");
        }
    }

    #[test]
    fn a_week_is_labelled_with_dates() {
        let labels = time_labels(Range::Week, 1).into_iter();
        let labels: Vec<_> = labels.map(|at| time_label(Range::Week, at)).collect();
        assert_eq!(labels, ["Jan 3", "Jan 5", "Jan 7"]);
    }
}
