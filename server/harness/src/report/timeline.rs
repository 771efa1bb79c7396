//! Draws the latency of all operations below a lane for each kind of fault.
//!
//! Operations that fall on the same spot share a mark, so the size of the page is bounded.

use std::collections::BTreeSet;
use std::time::Duration;

use strandline_cli_common::report::{duration, escape};

use crate::history::{Operation, Outcome};
use crate::name;
use crate::nemesis::{Event, Fault};

/// The layout, in pixels.
const WIDTH: f64 = 1100.0;
const LEFT: f64 = 70.0;
const PLOT_WIDTH: f64 = 1010.0;
const LANE_HEIGHT: f64 = 18.0;
const DECADE_HEIGHT: f64 = 60.0;
const MARK_SIZE: f64 = 2.0;
/// The scale covers 100 microseconds to 10 seconds.
const POWER_MIN: i32 = 2;
const POWER_MAX: i32 = 7;
/// The style and the label of each kind of mark. Later ones are drawn on top.
const MARKS: [&str; 3] = ["answered", "refused", "unknown"];

struct Scale {
    seconds: f64,
    bottom: f64,
}

impl Scale {
    fn x(&self, time: Duration) -> f64 {
        LEFT + PLOT_WIDTH * time.as_secs_f64() / self.seconds
    }

    fn y(&self, micros: f64) -> f64 {
        let power = micros.log10().clamp(POWER_MIN.into(), POWER_MAX.into());
        self.bottom - DECADE_HEIGHT * (power - f64::from(POWER_MIN))
    }
}

pub(super) fn draw(operations: &[Operation], events: &[Event], took: Duration) -> String {
    let lanes: BTreeSet<Fault> = events.iter().map(|event| event.fault).collect();
    let top = LANE_HEIGHT * (lanes.len() + 1) as f64;
    let bottom = top + DECADE_HEIGHT * f64::from(POWER_MAX - POWER_MIN);
    let scale = Scale { seconds: took.as_secs_f64(), bottom };

    let height = bottom + 3.0 * LANE_HEIGHT;
    let mut svg = format!("<svg viewBox='0 0 {WIDTH} {height}' aria-label='Latency and faults'>\n");
    for (lane, fault) in lanes.into_iter().enumerate() {
        svg += &draw_lane(fault, LANE_HEIGHT * lane as f64, events, &scale);
    }
    svg + &draw_axes(top, &scale) + &draw_marks(operations, &scale) + "</svg>\n"
}

fn draw_lane(fault: Fault, y: f64, events: &[Event], scale: &Scale) -> String {
    let class = if fault.is_planned() { "planned" } else { "failure" };
    let mut svg = format!("<text y='{}'>{}</text><g class='{class}'>", y + 7.0, name(&fault));
    for event in events.iter().filter(|event| event.fault == fault) {
        let x = scale.x(event.begin);
        let height = scale.bottom - y;
        let place = format!("x='{x:.1}' y='{y}' width='{:.1}'", (scale.x(event.end) - x).max(1.0));
        svg += &format!(
            "<rect class='band' {place} height='{height}'/>\
             <rect {place} height='14'><title>{}</title></rect>\n",
            escape(&event.description)
        );
    }
    svg + "</g>"
}

fn draw_axes(top: f64, scale: &Scale) -> String {
    let mut svg = String::new();
    for micros in (POWER_MIN..=POWER_MAX).map(|power| 10_f64.powi(power)) {
        let y = scale.y(micros);
        let label = duration(micros).replace(".0", "");
        svg += &format!(
            "<path class='grid' d='M{LEFT} {y}h{PLOT_WIDTH}'/><text y='{y}'>{label}</text>"
        );
    }

    let seconds = scale.seconds as u64;
    let bottom = scale.bottom;
    let step = [1, 2, 5, 10, 30, 60, 120].into_iter().find(|step| seconds / step <= 15);
    for second in (0..=seconds).step_by(step.unwrap_or(300) as usize) {
        let x = scale.x(Duration::from_secs(second));
        let y = bottom + 12.0;
        svg += &format!(
            "<path class='grid' d='M{x:.1} {top}V{bottom}'/>\
             <text x='{x:.1}' y='{y}' text-anchor='middle'>{second} s</text>\n"
        );
    }
    svg
}

fn draw_marks(operations: &[Operation], scale: &Scale) -> String {
    let mut spots: [BTreeSet<(u32, u32)>; MARKS.len()] = Default::default();
    for operation in operations {
        let kind = match operation.outcome {
            Outcome::Done | Outcome::Declined => 0,
            Outcome::Refused(_) => 1,
            _ => 2,
        };
        let micros = (operation.end - operation.begin).as_secs_f64() * 1e6;
        let snap = |pixels: f64| ((pixels / MARK_SIZE).round() * MARK_SIZE) as u32;
        spots[kind].insert((snap(scale.x(operation.begin)), snap(scale.y(micros))));
    }

    let mut svg = String::new();
    for (at, (kind, spots)) in MARKS.into_iter().zip(spots).enumerate() {
        let path: String = spots.iter().map(|(x, y)| format!("M{x} {y}h0")).collect();
        let x = LEFT + 100.0 * at as f64;
        let y = scale.bottom + 2.0 * LANE_HEIGHT;
        svg += &format!(
            "<g class='{kind}'><path class='marks' d='{path}M{x} {y}h12'/></g>\
             <text x='{}' y='{y}'>{kind}</text>\n",
            x + 18.0
        );
    }
    svg
}
