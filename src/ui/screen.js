// A view that is drawn afresh for each URL: `#/VIEW/NAME/NAME?MODE`. Every drawing has an element
// of its own, so a late response can neither replace a newer page nor outlive the token.

/** @import { View } from "./views.js" */
import * as address from "./address.js";
import { hasToken, isUncertain, statusOf } from "./api.js";
import { confirm, dismiss } from "./dialog.js";
import { byId, create, notify, onSubmit, show } from "./dom.js";
import { describe, reason } from "./format.js";
import { isRejected, isSignedIn } from "./state.js";
import { isInView } from "./views.js";

/**
 * @typedef {object} Page
 * @property {HTMLElement} root
 * @property {string[]} names The URL's segments after the view.
 * @property {string} mode The URL's query, such as `new`.
 * @property {() => boolean} isChanged A form sets this, so that leaving asks first.
 * @property {(fragment?: string) => void} go Opens a URL without asking, or draws this one again.
 */

export class Screen {
  /** @type {Page | undefined} */
  #page;
  #fragment = "";
  #wasShown = false;
  #isAsking = false;

  /** @param {View} view @param {(page: Page) => Promise<void>} draw */
  constructor(view, draw) {
    this.view = view;
    this.draw = draw;
    addEventListener("beforeunload", (event) => this.#isChanged() && event.preventDefault());
  }

  render() {
    const isShown = show(this.view, isSignedIn() && isInView(this.view));
    if (this.#page && (!hasToken() || isRejected())) {
      dismiss();
      this.#clear();
    } else if (!isShown) {
      // An unsaved form waits while the user looks something up in another view.
      if (this.#page && !this.#isChanged()) this.#clear();
    } else if (!this.#wasShown && this.#page && location.hash === address.to(this.view)) {
      address.set(this.#fragment);
    } else if (!this.#page || location.hash !== this.#fragment) {
      if (this.#isChanged()) this.#askToLeave();
      else this.#open();
    }
    this.#wasShown = isShown;
  }

  #isChanged() {
    return this.#page?.isChanged() ?? false;
  }

  #clear() {
    this.#page = undefined;
    byId(this.view).replaceChildren();
  }

  async #askToLeave() {
    if (this.#isAsking) return;
    this.#isAsking = true;
    const body = [create("p", "", "Your edit has not been saved.")];
    const question = { title: "Discard your changes?", body, verb: "Discard", isDestructive: true };
    const isDiscarded = await confirm(question);
    this.#isAsking = false;
    if (isDiscarded) this.#clear();
    else if (this.#page) address.set(this.#fragment, true);
    this.render();
  }

  async #open() {
    const root = create("div", "page");
    /** @type {Page} */
    const page = {
      root,
      names: [],
      mode: "",
      isChanged: () => false,
      go: (fragment) => {
        if (this.#page !== page) return;
        if (fragment && this.#wasShown) address.set(fragment, true);
        this.#clear();
        this.render();
      },
    };
    [this.#page, this.#fragment] = [page, location.hash];
    byId(this.view).replaceChildren(root);
    try {
      await this.draw(Object.assign(page, address.within(this.view)));
    } catch (error) {
      root.append(create("p", "alert", describe(error)));
    }
    if (document.activeElement === document.body) root.querySelector("h2")?.focus({ preventScroll: true });
  }
}

/** A section with a heading, and buttons or links beside it. */
export function createSection(/** @type {string} */ title, /** @type {(Node | false)[]} */ ...actions) {
  const heading = Object.assign(create("h2", "", title), { tabIndex: -1 });
  const buttons = create("div", "buttons", ...actions.filter((it) => it !== false));
  return create("section", "", create("div", "heading", heading, buttons));
}

export function createLink(/** @type {string} */ text, /** @type {string} */ fragment, className = "") {
  return Object.assign(create("a", className, text), { href: fragment });
}

/** A list of links, with a filter if it is long. @param {HTMLAnchorElement[]} links */
export function createList(links) {
  const items = links.map((link) => create("li", "", link));
  const filter = Object.assign(create("input", ""), { type: "search", placeholder: "Filter" });
  Object.assign(filter, { ariaLabel: "Filter", hidden: links.length <= 12 });
  filter.addEventListener("input", () => {
    for (const it of items) it.hidden = !it.textContent.toLowerCase().includes(filter.value.toLowerCase());
  });
  return create("div", "names", filter, create("ul", "", ...items));
}

/**
 * A form that runs `action`, and shows its error above the buttons.
 * @param {string} verb The label of the submitting button.
 * @param {Node[]} inputs
 * @param {() => Promise<void>} action
 * @param {Node[]} buttons
 */
export function createForm(verb, inputs, action, ...buttons) {
  const error = Object.assign(create("p", "error"), { role: "alert" });
  const row = create("div", "buttons", create("button", "primary", verb), ...buttons);
  const fields = create("fieldset", "", ...inputs);
  const form = create("form", "", fields, create("div", "submit", error, row));
  onSubmit(form, () => {
    // An earlier outcome would cover this form's error, and contradict it.
    show("notice", false);
    return action();
  });
  return form;
}

/** A rejection handler that names the capability behind a 403, and says if a write may have happened. */
export function needs(/** @type {string} */ capability, /** @type {string} */ path) {
  return (/** @type {unknown} */ error) => {
    if (statusOf(error) === 403) {
      throw new Error(`permission denied: the token needs ${capability} on ${path}`, { cause: error });
    }
    const isWrite = !/^(read|list)/.test(capability);
    if (isWrite && isUncertain(error)) throw new Error(`the outcome is unknown: ${reason(error)}`);
    throw error;
  };
}

/** Reports a write, with the server's warnings. */
export function notifyDone(/** @type {string} */ text, /** @type {{warnings?: string[]}} */ { warnings }) {
  notify([text, ...(warnings ?? []).map(describe)].join(" "), warnings?.length ? "warn" : "good");
}
