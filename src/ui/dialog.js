// The confirmation dialog. Polling never changes or closes it.

import { byId, input, setText } from "./dom.js";

const dialog = /** @type {HTMLDialogElement} */ (byId("dialog"));

/** @type {Promise<unknown>} */
let previous = Promise.resolve();

/**
 * @typedef {object} Question
 * @property {string} title
 * @property {Node[]} body
 * @property {string} verb The label of the confirming button.
 * @property {boolean} isDestructive
 * @property {boolean} [isRefused] The operator can only cancel.
 */

/**
 * Resolves to whether the operator confirmed. A question waits for the one before it, so that
 * one click cannot answer both.
 * @param {Question} question
 */
export function confirm(question) {
  const answer = previous.then(() => ask(question));
  previous = answer;
  return answer;
}

/** Answers the open question with no. */
export function dismiss() {
  dialog.close();
  byId("dialog-title").replaceChildren();
  byId("dialog-body").replaceChildren();
}

/** @param {Question} question @returns {Promise<boolean>} */
function ask({ title, body, verb, isDestructive, isRefused = false }) {
  setText(byId("dialog-title"), title);
  byId("dialog-body").replaceChildren(...body);
  const button = input("dialog-confirm");
  setText(button, verb);
  button.className = isDestructive ? "danger" : "primary";
  button.disabled = isRefused;
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "confirm"), { once: true });
  });
}
