// Builds elements and formats numbers. Strings always become text nodes, never markup.

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    // The content security policy forbids style attributes, but allows setting properties.
    if (name === "style") Object.entries(value).forEach((pair) => element.style.setProperty(...pair));
    else if (value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat(2).filter((child) => child != null && child !== false));
  return element;
}

export const html = (tag, attributes, ...children) =>
  fill(document.createElement(tag), attributes, children);

export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** Replaces an element's children only if they differ, which keeps selections and tooltips. */
export function update(element, ...children) {
  const next = fill(document.createElement("div"), {}, children);
  if (next.innerHTML !== element.innerHTML) element.replaceChildren(...next.childNodes);
}

export const NONE = "–";

/** Formats with at most three significant digits, in the largest unit that fits. */
function scaled(value, step, units) {
  if (value == null) return NONE;
  let unit = 0;
  for (; value >= 999.5 && unit < units.length - 1; unit++) value /= step;
  return Number(value.toPrecision(3)) + units[unit];
}

export const count = (value) => scaled(value, 1000, ["", "k", "M", "B"]);
export const bytes = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
export const micros = (value) => scaled(value, 1000, [" µs", " ms", " s"]);
export const plural = (value, one, many = one + "s") => `${value} ${value === 1 ? one : many}`;
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const clock = (ms) => new Date(ms).toLocaleTimeString([], { hourCycle: "h23" });

export function age(seconds) {
  const units = [[86400, "d"], [3600, "h"], [60, "min"]];
  const [length, unit] = units.find(([length]) => seconds >= 2 * length) ?? [1, "s"];
  return `${Math.max(0, Math.floor(seconds / length))} ${unit}`;
}

const ICONS = {
  ok: ["M12 2a10 10 0 1 0 0 20 10 10 0 0 0 0-20", "M7.5 12.5l3 3 6-6.5"],
  info: ["M12 2a10 10 0 1 0 0 20 10 10 0 0 0 0-20", "M12 11v6M12 7.3v.1"],
  warning: ["M12 2.5l10.5 18.5h-21z", "M12 9.5v5M12 17.7v.1"],
  critical: ["M8 2h8l6 6v8l-6 6H8l-6-6V8z", "M8.5 8.5l7 7M15.5 8.5l-7 7"],
};

/** Each severity has its own shape, so colour is never the only signal. */
export function icon(severity) {
  const [shape, mark] = ICONS[severity];
  return svg("svg", { class: `icon ${severity}`, viewBox: "0 0 24 24", role: "img", "aria-label": severity },
    svg("path", { class: "shape", d: shape }), svg("path", { class: "mark", d: mark }));
}
