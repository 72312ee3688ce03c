// DOM building blocks. Strings always become text nodes, and updates touch only what changed,
// so that polling disturbs neither the focus nor a selection.

import { describe } from "./format.js";

/** @typedef {"good" | "warn" | "bad" | ""} Tone */
/** @typedef {[name: string, value: string, tone?: Tone]} Fact */

export const MASK = "••••••••";

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`no element with id ${id}`);
  return element;
}

/** @param {string} id */
export function input(id) {
  return /** @type {HTMLInputElement} */ (byId(id));
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string} className
 * @param {(Node | string)[]} children
 */
export function create(tag, className, ...children) {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...children);
  return element;
}

export function createButton(/** @type {string} */ text, /** @type {() => unknown} */ act, className = "") {
  const button = create("button", className, text);
  button.type = "button";
  onClick(button, act);
  return button;
}

/** A value that enters the DOM only while its button shows it. */
export function createMasked(/** @type {string} */ name, /** @type {string} */ value) {
  const cell = create("code", "", MASK);
  const toggle = createButton("Show", () => {
    const isMasked = toggle.textContent === "Hide";
    setText(cell, isMasked ? MASK : value);
    setText(toggle, isMasked ? "Show" : "Hide");
    toggle.ariaLabel = `${toggle.textContent}: ${name}`;
  });
  toggle.ariaLabel = `Show: ${name}`;
  return { cell, toggle };
}

/** Runs `act` on a click, and shows its error in the notice. */
export function onClick(/** @type {HTMLElement} */ button, /** @type {() => unknown} */ act) {
  button.addEventListener("click", async () => {
    try {
      await act();
    } catch (error) {
      notify(describe(error), "bad");
    }
  });
}

/** @param {Element} element @param {string} text */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Shows or hides an element, and returns `isShown`. */
export function show(/** @type {string} */ id, /** @type {boolean} */ isShown) {
  byId(id).hidden = !isShown;
  return isShown;
}

/** Shows or hides a fieldset. A hidden one is disabled, so that its fields are not required. */
export function showFields(/** @type {string} */ id, /** @type {boolean} */ isShown) {
  input(id).disabled = !show(id, isShown);
}

/**
 * Fills a definition list.
 * @param {HTMLElement} list
 * @param {Fact[]} facts
 */
export function setFacts(list, facts) {
  while (list.children.length > 2 * facts.length) list.lastElementChild?.remove();
  while (list.children.length < 2 * facts.length) list.append(create("dt", ""), create("dd", ""));
  facts.forEach(([name, value, tone = ""], index) => {
    setText(list.children[2 * index], name);
    setText(list.children[2 * index + 1], value);
    list.children[2 * index + 1].className = tone;
  });
  return list;
}

/** Replaces only the children that differ. They must have no listeners. */
export function setChildren(/** @type {Element} */ parent, /** @type {Element[]} */ children) {
  while (parent.children.length > children.length) parent.lastElementChild?.remove();
  children.forEach((child, index) => {
    const old = parent.children[index];
    if (!old) parent.append(child);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
}

/** Runs `redraw`, which replaces the buttons in `parent`, and moves the focus to the same new one. */
export function keepFocus(/** @type {Element} */ parent, /** @type {() => void} */ redraw) {
  const focused = document.activeElement;
  redraw();
  if (!focused || focused.isConnected) return;
  const label = (/** @type {Element} */ it) => it.ariaLabel ?? it.textContent;
  const twin = [...parent.querySelectorAll("button")].find((it) => label(it) === label(focused));
  twin?.focus({ preventScroll: true });
}

/** @param {(Node | string)[]} cells */
export function createRow(...cells) {
  return create("tr", "", ...cells.map((cell) => create("td", "", cell)));
}

/** Shows a labelled progress bar. Without a total, it is indeterminate. */
export function setProgress(/** @type {string} */ id, /** @type {string} */ text, done = 0, total = 0) {
  show(id, true);
  const [label, bar] = byId(id).children;
  setText(label, text);
  if (total > 0) bar.setAttribute("value", String(done / total));
  else bar.removeAttribute("value");
}

/**
 * Runs `action` when a form is submitted, one at a time, and shows its error in the form.
 * The button is only marked as disabled, because disabling it would drop the focus.
 * @param {string | HTMLElement} target The form or its id.
 * @param {() => Promise<void>} action
 */
export function onSubmit(target, action) {
  const form = typeof target === "string" ? byId(target) : target;
  const [button, message] = ["button:not([type])", ".error"].map((it) => form.querySelector(it));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (!button || button.ariaDisabled === "true") return;
    button.ariaDisabled = "true";
    message?.replaceChildren();
    try {
      await action();
    } catch (error) {
      message?.replaceChildren(describe(error));
    } finally {
      button.ariaDisabled = "false";
    }
  });
}

/** Reports an action's progress or outcome until it is dismissed or replaced. */
export function notify(/** @type {string} */ text, /** @type {Tone} */ tone) {
  byId("notice").className = `alert ${tone}`;
  show("notice", true);
  setText(byId("notice-text"), text);
}

/** Copies text without showing it. Call it during a click. */
export async function copyText(/** @type {string} */ text, /** @type {string} */ subject) {
  if (navigator.clipboard) {
    await navigator.clipboard.writeText(text);
  } else {
    // Browsers offer the clipboard API only over TLS and on loopback.
    document.oncopy = (event) => {
      event.clipboardData?.setData("text/plain", text);
      event.preventDefault();
    };
    const isCopied = document.execCommand("copy");
    document.oncopy = null;
    if (!isCopied) throw new Error(`the browser refused to copy ${subject}`);
  }
  notify(`Copied ${subject}.`, "good");
}

/** Passes a file to the browser's download manager. */
export function saveFile(/** @type {string} */ name, /** @type {Blob} */ content) {
  const link = create("a", "");
  link.href = URL.createObjectURL(content);
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

/** Makes the browser ask before leaving the page, until the returned function is called. */
export function guardUnload() {
  const guard = new AbortController();
  addEventListener("beforeunload", (event) => event.preventDefault(), { signal: guard.signal });
  return () => guard.abort();
}

byId("notice-dismiss").addEventListener("click", () => show("notice", false));
