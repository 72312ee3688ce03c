// Repeated reads. They pause while the tab is hidden.

import { statusOf } from "./api.js";
import { reason } from "./format.js";

/**
 * The last successful response of a poll, and the error of the last attempt if it failed.
 * @template Value
 * @typedef {{value?: Value, time?: Date, error?: unknown}} Reading
 */

/** Keeps a token that lacks a capability from filling the audit log with denials. */
const DENIED_INTERVAL_MS = 60_000;

/** Fires `change` after every poll, and `denied` with the poll that got a 403. */
export const updates = new EventTarget();

/** @type {Poll<unknown>[]} */
export const polls = [];

/** @template Value */
export class Poll {
  /** @type {Reading<Value>} */
  reading = {};
  #round = 0;
  #timer = 0;

  /**
   * @param {() => Promise<Value | undefined>} load
   * @param {() => number} intervalMs
   */
  constructor(load, intervalMs) {
    this.load = load;
    this.intervalMs = intervalMs;
    polls.push(this);
  }

  get isDenied() {
    return statusOf(this.reading.error) === 403;
  }

  /** Says why there is no current value, if there is none. */
  note(/** @type {string} */ subject) {
    const { value, error } = this.reading;
    if (error) return `Cannot read ${subject}: ${reason(error)}.`;
    return value ? "" : "Loading…";
  }

  /** Polls now, and discards the response to any earlier request. */
  async refresh() {
    clearTimeout(this.#timer);
    const round = ++this.#round;
    const reading = await this.load().then(
      (value) => ({ value, time: new Date() }),
      (error) => (statusOf(error) === 403 ? { error } : { ...this.reading, error }),
    );
    if (round !== this.#round) return;
    this.reading = reading;
    const delayMs = this.isDenied ? DENIED_INTERVAL_MS : this.intervalMs();
    this.#timer = setTimeout(() => document.hidden || this.refresh(), delayMs);
    if (this.isDenied) updates.dispatchEvent(new CustomEvent("denied", { detail: this }));
    updates.dispatchEvent(new Event("change"));
  }
}

export function sleep(/** @type {number} */ durationMs) {
  return new Promise((resolve) => setTimeout(resolve, durationMs));
}
