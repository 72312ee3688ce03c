// A text area with line numbers, which can point at a line.

import { create } from "./dom.js";

/** @param {string} text @param {string} title */
export function createSource(text, title) {
  const area = Object.assign(create("textarea", ""), { value: text, ariaLabel: title, wrap: "off" });
  Object.assign(area, { name: "policy", autocapitalize: "off", spellcheck: false, required: true });
  const gutter = Object.assign(create("div", "gutter"), { ariaHidden: "true" });
  // The area grows with its text and never scrolls down, so the numbers stay beside their lines.
  const number = () => {
    const { length } = area.value.split("\n");
    area.rows = Math.max(length + 1, 14);
    while (gutter.children.length > length) gutter.lastElementChild?.remove();
    while (gutter.children.length < length) gutter.append(create("div", "", `${gutter.children.length + 1}`));
    gutter.querySelector(".bad")?.classList.remove("bad");
    area.ariaInvalid = null;
  };
  area.addEventListener("input", number);
  number();
  const untouched = area.value;

  return {
    element: create("div", "source", gutter, area),
    area,
    isChanged: () => area.value !== untouched,
    /** A text area drops carriage returns, so an untouched one stands for the stored text. */
    text: () => (area.value === untouched ? text : area.value),
    /** Marks a line, counted from 1, and puts the cursor there. */
    pointAt(/** @type {number} */ line) {
      const index = Math.min(line, gutter.children.length) - 1;
      const start = area.value.split("\n").slice(0, index).reduce((sum, it) => sum + it.length + 1, 0);
      area.ariaInvalid = "true";
      area.focus({ preventScroll: true });
      area.setSelectionRange(start, start);
      gutter.children[index].classList.add("bad");
      gutter.children[index].scrollIntoView({ block: "center" });
    },
  };
}
