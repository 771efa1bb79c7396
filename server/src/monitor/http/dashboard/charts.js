// The five-minute charts. All of them share one time axis and one cursor.

import { NONE, clock, count, html, micros, svg } from "./common.js";

export const SPAN_S = 300;

const CHARTS = [
  {
    title: "Commands per second", format: count,
    series: [["commands_per_s", "served"], ["throttled_per_s", "throttled", "alarm"]],
  },
  {
    title: "Latency", format: micros,
    series: [["latency_p50_us", "median"], ["latency_p99_us", "p99", "tail"]],
  },
  {
    title: "Fsync time", format: micros,
    series: [["sync_p50_us", "median"], ["sync_p99_us", "p99", "tail"]],
  },
];
const MARGIN = { left: 50, right: 4, top: 7, bottom: 6 };
const AXIS_HEIGHT = 16;

/** Returns a round number that is at least `value`. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 10)));
  return power * [1, 2, 3, 4, 6, 8, 10].find((step) => step * power >= value);
}

/** Splits a series into runs of points, with a break wherever nothing was measured. */
function runs(samples, key) {
  const all = [];
  let previous = -Infinity;
  for (const sample of samples.filter((sample) => sample[key] != null)) {
    if (sample.time_s - previous > 3) all.push([]);
    all.at(-1).push([(previous = sample.time_s), sample[key]]);
  }
  return all;
}

export class Charts {
  constructor(root) {
    this.parts = CHARTS.map((chart) => {
      const [legend, plot] = [html("span", { class: "legend" }), html("div", { class: "plot" })];
      root.append(html("figure", {}, html("figcaption", {}, html("h2", {}, chart.title), legend), plot));
      plot.addEventListener("pointermove", (event) => {
        const { left, width } = plot.getBoundingClientRect();
        this.cursor = (event.clientX - left - MARGIN.left) / (width - MARGIN.left - MARGIN.right);
        this.draw();
      });
      plot.addEventListener("pointerleave", () => {
        this.cursor = null;
        this.draw();
      });
      return { chart, legend, plot };
    });
  }

  show(samples, events, endS) {
    Object.assign(this, { samples, events, endS });
    this.draw();
  }

  draw() {
    if (!this.samples) return;
    const cursorS = this.cursor == null ? null : Math.round(this.endS - SPAN_S * (1 - this.cursor));
    const pointed = this.samples.find((sample) => sample.time_s === cursorS);
    for (const part of this.parts) {
      const series = part.chart.series.filter(
        ([key, , style]) => style !== "alarm" || this.samples.some((sample) => sample[key] > 0));
      const shown = pointed ?? this.samples.at(-1);
      part.legend.replaceChildren(
        pointed ? html("span", {}, clock(pointed.time_s * 1000)) : "",
        ...series.map(([key, name, style]) => html("span", {},
          html("i", { class: style }), name, html("b", {}, shown ? part.chart.format(shown[key]) : NONE))));
      part.plot.replaceChildren(this.plot(part, series, pointed, part === this.parts.at(-1)));
    }
  }

  plot({ chart, plot }, series, pointed, hasAxis) {
    const { clientWidth: width, clientHeight: height } = plot;
    const floor = height - MARGIN.bottom - (hasAxis ? AXIS_HEIGHT : 0);
    const top = ceiling(Math.max(0, ...series.flatMap(([key]) => this.samples.map((it) => it[key] ?? 0))));
    const x = (timeS) => MARGIN.left + (1 - (this.endS - timeS) / SPAN_S) * (width - MARGIN.left - MARGIN.right);
    const y = (value) => floor - (value / top) * (floor - MARGIN.top);
    const upright = (timeS, kind) => svg("line", { class: kind, x1: x(timeS), x2: x(timeS), y1: 2, y2: floor });

    const grid = [0, top / 2, top].map((value) => [
      svg("line", { class: "grid", x1: MARGIN.left, x2: width - MARGIN.right, y1: y(value), y2: y(value) }),
      svg("text", { x: MARGIN.left - 8, y: y(value) + 3.5, "text-anchor": "end" }, value ? chart.format(value) : "0"),
    ]);
    const axis = [4, 3, 2, 1, 0].map((minutes) => svg("text",
      { x: x(this.endS - 60 * minutes), y: height - 3, "text-anchor": minutes ? "middle" : "end" },
      minutes ? `−${minutes} min` : "now"));
    const markers = this.events
      .filter((event) => event.time_ms / 1000 > this.endS - SPAN_S && event.severity !== "info")
      .map((event) => upright(Math.min(event.time_ms / 1000, this.endS), "marker"));
    const lines = series.flatMap(([key, , style]) => runs(this.samples, key).map((run) => {
      const points = run.map(([timeS, value]) => `${x(timeS).toFixed(1)} ${y(value).toFixed(1)}`).join("L");
      const area = `M${x(run[0][0])} ${floor}L${points}V${floor}z`;
      return [!style && svg("path", { class: "area", d: area }),
        svg("path", { class: `line ${style ?? ""}`, d: `M${points}h.01` })];
    }));
    return svg("svg", { width, height, role: "img", "aria-label": `${chart.title}, last five minutes` },
      grid, hasAxis && axis, markers, lines, pointed && upright(pointed.time_s, "cursor"));
  }
}
