// A line chart of the last few minutes.

import { byId, create, setChildren, setText } from "./dom.js";

/** @typedef {[timeMs: number, value: number]} Point A value of NaN breaks the line. */

/**
 * Draws into a figure of index.html. The legend has each line's latest value.
 * @param {string} id
 * @param {[name: string, points: Point[]][]} lines
 * @param {(value: number) => string} format
 */
export function draw(id, lines, format) {
  const [legend, scale, span] = byId(id).querySelectorAll("p");
  const points = lines.flatMap(([, points]) => points);
  const end = points.at(-1)?.[0] ?? 0;
  const minutes = Math.max(1, Math.ceil((end - (points[0]?.[0] ?? 0)) / 60_000));
  const top = roundUp(Math.max(1, ...points.map(([, value]) => value || 0)));
  setText(scale, format(top));
  setText(span, `Last ${minutes === 1 ? "minute" : `${minutes} minutes`}`);

  setChildren(legend, lines.map(([name, points]) => {
    const latest = points.at(-1)?.[1] ?? NaN;
    return create("span", "", create("strong", "", Number.isNaN(latest) ? "–" : format(latest)), ` ${name}`);
  }));
  byId(id).querySelectorAll("path").forEach((path, line) => {
    const steps = lines[line][1].map(([time, value], index, all) => {
      if (Number.isNaN(value)) return "";
      const command = Number.isNaN(all[index - 1]?.[1] ?? NaN) ? "M" : "L";
      // `h0` makes a lone point visible.
      return `${command}${100 - (end - time) / (600 * minutes)} ${100 - (100 * value) / top}h0`;
    });
    path.setAttribute("d", steps.join(""));
  });
}

/** The next of 1, 2, 5, 10, 20 and so on. */
function roundUp(/** @type {number} */ value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 5].find((step) => value <= step * power) ?? 10);
}
