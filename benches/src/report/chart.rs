//! Draws results as an SVG image, with one small bar chart for each workload.
//!
//! The input is the JSON output of `compare`, so the results of several suites can be combined.
//! Each panel has its own linear scale that starts at zero. Skipped rows are left out.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use serde::Deserialize;

use super::abbreviate;
use crate::report::Filter;
use crate::{Error, Result, StoreError};

// Layout, in pixels.
const PANEL_WIDTH: u32 = 300;
const COLUMNS_MAX: u32 = 3;
const MARGIN: u32 = 20;
const FOOTER_HEIGHT: u32 = 24;
const TITLE_HEIGHT: u32 = 48;
const ROW_HEIGHT: u32 = 25;
const PANEL_GAP: u32 = 22;
const BAR_LEFT: i32 = 86;
const BAR_WIDTH_MAX: f64 = 145.0;
const BAR_HALF_HEIGHT: i32 = 8;

const FONT: &str = "Helvetica, Arial, sans-serif";
const ACCENT: RGBColor = RGBColor(0x0b, 0x72, 0x85);
const PEER: RGBColor = RGBColor(0xb8, 0xc1, 0xcb);
const INK: RGBColor = RGBColor(0x1f, 0x23, 0x28);
const MUTED: RGBColor = RGBColor(0x59, 0x63, 0x6e);

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// The fields of a JSON row that the chart uses.
#[derive(Deserialize)]
struct SavedRow {
    workload: String,
    concurrency: usize,
    pipeline: Option<usize>,
    peer: String,
    #[serde(alias = "ours_count")]
    ours_ops_per_s: Option<f64>,
    #[serde(alias = "peer_count")]
    peer_ops_per_s: Option<f64>,
    unit: Option<String>,
}

/// One bar chart. The first bar is Strandline's.
struct Panel {
    title: String,
    subtitle: String,
    bars: Vec<(String, f64)>,
}

/// Draws the rows of `json_lines` that `filter` selects, and returns the SVG document.
///
/// # Errors
///
/// Fails if the input is not the JSON output of `compare`, or has no selected row with a result.
pub fn draw(json_lines: &str, filter: &Filter) -> Result<String> {
    let svg = panels(json_lines, filter).and_then(|panels| render(&panels));
    svg.map_err(|error| Error::Chart(error.to_string()))
}

fn panels(json_lines: &str, filter: &Filter) -> Result<Vec<Panel>, StoreError> {
    let mut panels: Vec<Panel> = Vec::new();
    for row in serde_json::Deserializer::from_str(json_lines).into_iter::<SavedRow>() {
        let row =
            row.map_err(|error| format!("expected the output of `compare --json`: {error}"))?;
        let (Some(ours), Some(theirs)) = (row.ours_ops_per_s, row.peer_ops_per_s) else { continue };
        if !filter.selects(&row.workload, &row.peer, row.concurrency) {
            continue;
        }
        let (title, subtitle) = describe(&row);
        let existing = panels.iter().position(|p| p.title == title && p.subtitle == subtitle);
        let index = existing.unwrap_or_else(|| {
            panels.push(Panel { title, subtitle, bars: vec![("Strandline".into(), ours)] });
            panels.len() - 1
        });
        panels[index].bars.push((display_name(&row.peer).into(), theirs));
    }
    if panels.is_empty() {
        return Err(
            "no selected row has a result; check --workload, --peer and --concurrency".into()
        );
    }
    Ok(panels)
}

/// Returns the title and subtitle of a row's panel.
fn describe(row: &SavedRow) -> (String, String) {
    let (title, operations, client) = match (row.workload.as_str(), row.pipeline) {
        ("append", _) => ("WAL: durable appends", "appends", "thread"),
        ("block", _) => ("WAL: 4 KiB appends", "appends", "thread"),
        ("large", _) => ("WAL: 1 MiB appends", "appends", "thread"),
        ("sync_method", _) => ("WAL: sync methods", "appends", "thread"),
        ("reopen", _) => ("WAL: recovery after a kill", "openings", "thread"),
        ("put", _) => ("Embedded: durable writes", "writes", "thread"),
        ("load", _) => ("Embedded: bulk load", "pairs", "thread"),
        ("put-after-load", _) => ("Embedded: writes after a load", "writes", "thread"),
        ("read", _) => ("Embedded: random reads", "reads", "thread"),
        ("range", _) => ("Embedded: ranges of 10 keys", "scans", "thread"),
        ("overwrite-scan", _) => ("Embedded: scans of hot keys", "scans", "thread"),
        ("queue", _) => ("Embedded: queue", "rounds", "thread"),
        ("create", _) => ("Embedded: create and close", "stores", "thread"),
        ("set", None) => ("Three nodes: replicated writes", "writes", "connection"),
        ("set", Some(_)) => ("Server: durable SET", "requests", "connection"),
        ("get", _) => ("Server: GET", "requests", "connection"),
        (other, _) => (other, "operations", "thread"),
    };
    if let Some(unit) = &row.unit {
        return (title.into(), format!("{unit}, lower is better"));
    }
    let plural = if row.concurrency == 1 { "" } else { "s" };
    let mut subtitle = format!("{operations}/s, {} {client}{plural}", row.concurrency);
    if let Some(depth) = row.pipeline.filter(|depth| *depth > 1) {
        subtitle += &format!(", pipeline of {depth}");
    }
    (title.into(), subtitle)
}

fn display_name(peer: &str) -> &str {
    match peer {
        "redis-server" => "Redis",
        "valkey-server" => "Valkey",
        "kvrocks" => "Kvrocks",
        "rocksdb" => "RocksDB",
        "lmdb" => "LMDB",
        "disk" => "raw disk",
        "strandline-alone" => "ours, 1 node",
        "direct-fdatasync" => "direct",
        "buffered-fdatasync" => "buffered",
        other => other,
    }
}

fn render(panels: &[Panel]) -> Result<String, StoreError> {
    // Four panels look better as a square than as a row of three and a single one.
    let columns = if panels.len() == 4 { 2 } else { COLUMNS_MAX };
    let mut placed = Vec::new();
    let mut top = MARGIN;
    for line in panels.chunks(usize::try_from(columns)?) {
        let bars = u32::try_from(line.iter().map(|panel| panel.bars.len()).max().unwrap_or(0))?;
        let height = TITLE_HEIGHT + bars * ROW_HEIGHT + PANEL_GAP;
        let corners = (0..).map(|column| (MARGIN + column * PANEL_WIDTH, top));
        placed.extend(line.iter().zip(corners).map(|(panel, corner)| (panel, corner, height)));
        top += height;
    }
    let width = 2 * MARGIN + PANEL_WIDTH * columns.min(u32::try_from(panels.len())?);

    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (width, top + FOOTER_HEIGHT)).into_drawing_area();
    // An opaque background keeps the chart readable on dark pages.
    root.fill(&WHITE)?;
    for (panel, corner, height) in placed {
        draw_panel(&root.clone().shrink(corner, (PANEL_WIDTH, height)), panel)?;
    }
    let note = "Medians of interleaved rounds, at equal durability.";
    let position = (i32::try_from(MARGIN)?, i32::try_from(top)? + 4);
    root.draw_text(note, &style(14, &MUTED, FontStyle::Normal), position)?;
    root.present()?;
    drop(root);
    Ok(svg)
}

fn draw_panel(area: &Area<'_>, panel: &Panel) -> Result<(), StoreError> {
    area.draw_text(&panel.title, &style(19, &INK, FontStyle::Bold), (0, 10))?;
    area.draw_text(&panel.subtitle, &style(15, &MUTED, FontStyle::Normal), (0, 29))?;
    let longest = panel.bars.iter().map(|(_, value)| *value).fold(f64::MIN_POSITIVE, f64::max);
    for (index, (name, value)) in (0..).zip(&panel.bars) {
        let y = i32::try_from(TITLE_HEIGHT + index * ROW_HEIGHT + ROW_HEIGHT / 2)?;
        let (fill, label) = match index {
            0 => (ACCENT, style(16, &INK, FontStyle::Bold)),
            _ => (PEER, style(16, &MUTED, FontStyle::Normal)),
        };
        let right = BAR_LEFT + (value / longest * BAR_WIDTH_MAX).round().max(1.0) as i32;
        let corners = [(BAR_LEFT, y - BAR_HALF_HEIGHT), (right, y + BAR_HALF_HEIGHT)];
        area.draw(&Rectangle::new(corners, fill.filled()))?;
        area.draw_text(name, &label, (0, y))?;
        area.draw_text(&abbreviate(*value), &label, (right + 6, y))?;
    }
    Ok(())
}

fn style(size: u32, color: &'static RGBColor, weight: FontStyle) -> TextStyle<'static> {
    (FONT, size, weight).into_font().color(color).pos(Pos::new(HPos::Left, VPos::Center))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROWS: &str = r#"
        {"workload":"put","concurrency":8,"peer":"fjall","ours_ops_per_s":2000,"peer_ops_per_s":1}
        {"workload":"put","concurrency":8,"peer":"redb","ours_ops_per_s":2000,"peer_ops_per_s":3}
        {"workload":"put","concurrency":8,"peer":"rocksdb","skipped":"not built"}
        {"workload":"load-space","concurrency":1,"peer":"redb","ours_count":5,"peer_count":6,
         "unit":"MiB"}
    "#;

    #[test]
    fn comparable_rows_are_grouped_into_panels() {
        let panels = panels(ROWS, &Filter::default()).unwrap();
        let names: Vec<_> = panels[0].bars.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!((panels.len(), &names[..]), (2, &["Strandline", "fjall", "redb"][..]));
        let svg = draw(ROWS, &Filter::default()).unwrap();
        assert!(svg.contains("2.00k") && svg.contains("MiB, lower is better"), "{svg}");
    }

    #[test]
    fn unusable_input_is_an_error() {
        let nothing = Filter { peers: vec!["rocksdb".into()], ..Filter::default() };
        assert!(draw(ROWS, &nothing).unwrap_err().to_string().contains("no selected row"));
        assert!(draw("put 8", &Filter::default()).unwrap_err().to_string().contains("--json"));
    }
}
