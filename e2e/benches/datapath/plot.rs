//! Draws the results as SVG: Darner's cost relative to other programs, and how cost grows.

use std::fmt::Write as _;

const WIDTH: f64 = 860.0;
/// The x coordinate where labels end and bars begin.
const LEFT: f64 = 470.0;
const LINE: f64 = 20.0;
const PANEL: f64 = 190.0;

/// A measurement as a function of one parameter.
#[derive(Debug)]
pub(crate) struct Series {
    pub(crate) name: String,
    pub(crate) x_label: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) points: Vec<(f64, f64)>,
}

/// Darner's result divided by another program's.
#[derive(Debug)]
pub(crate) struct Ratio {
    pub(crate) name: String,
    pub(crate) ratio: f64,
}

/// One SVG document with all ratios and series.
pub(crate) fn picture(ratios: &[Ratio], series: &[Series]) -> String {
    let bars = 50.0 + ratios.len() as f64 * LINE;
    let height = bars + series.len() as f64 * (PANEL + 30.0) + 20.0;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height:.0}\" \
         font-family=\"sans-serif\" font-size=\"12\" fill=\"#222\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n"
    );
    text(
        &mut svg,
        (10.0, 20.0),
        "Darner's figure over the other's; the line is 1",
    );
    let largest = ratios.iter().map(|one| one.ratio).fold(1.5, f64::max);
    let scale = (WIDTH - LEFT - 60.0) / largest;
    for (index, one) in ratios.iter().enumerate() {
        let y = 40.0 + index as f64 * LINE;
        text(&mut svg, (10.0, y + 12.0), &one.name);
        rectangle(&mut svg, (LEFT, y), one.ratio * scale, LINE - 5.0);
        let end = LEFT + one.ratio * scale + 5.0;
        text(&mut svg, (end, y + 12.0), &format!("{:.2}", one.ratio));
    }
    if !ratios.is_empty() {
        let x = LEFT + scale;
        line(&mut svg, &[(x, 34.0), (x, bars - 10.0)], "#b00");
    }
    for (index, one) in series.iter().enumerate() {
        panel(&mut svg, bars + index as f64 * (PANEL + 30.0), one);
    }
    svg.push_str("</svg>\n");
    svg
}

/// Draws a series. The y axis starts at zero, and the points are evenly spaced along the x axis.
fn panel(svg: &mut String, top: f64, series: &Series) {
    let title = format!("{}, {}, along {}", series.name, series.unit, series.x_label);
    text(svg, (10.0, top + 15.0), &title);
    let (left, right, bottom) = (60.0, WIDTH - 60.0, top + PANEL);
    let steps = (series.points.len().max(2) - 1) as f64;
    let largest = series.points.iter().map(|(_, y)| *y).fold(0.0, f64::max);
    let largest = largest.max(f64::MIN_POSITIVE) * 1.15;
    let position = |(index, (_, y)): (usize, &(f64, f64))| {
        let x = left + index as f64 * (right - left) / steps;
        (x, bottom - y / largest * (PANEL - 30.0))
    };
    let positions: Vec<_> = series.points.iter().enumerate().map(position).collect();
    line(svg, &[(left, bottom), (right, bottom)], "#888");
    line(svg, &positions, "#06c");
    for ((x, y), (at, value)) in positions.iter().zip(&series.points) {
        text(svg, (*x - 12.0, y - 6.0), &format!("{value:.3}"));
        text(svg, (*x - 8.0, bottom + 14.0), &format!("{at}"));
    }
}

fn text(svg: &mut String, (x, y): (f64, f64), text: &str) {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    // Writing to a string cannot fail.
    let _ = writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>");
}

fn rectangle(svg: &mut String, (x, y): (f64, f64), width: f64, height: f64) {
    let _ = writeln!(
        svg,
        "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{height:.1}\" fill=\"#06c\"/>"
    );
}

fn line(svg: &mut String, points: &[(f64, f64)], colour: &str) {
    let points = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}"));
    let points = points.collect::<Vec<_>>().join(" ");
    let _ = writeln!(
        svg,
        "<polyline points=\"{points}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\"/>"
    );
}
