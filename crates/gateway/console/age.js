// The age of what the console shows. All of it comes from a source, which the gateway confirms again and again.
// What a source has told looks old as soon as an attempt fails, or the gateway has been silent for a few seconds.
//
// Old data is inside an element of the class "stale". The stylesheet takes its colours away, puts its claims in the
// past tense, and hides its advice. So no page has to think of that.

import { h } from "./page.js";
import { trouble } from "./remedies.js";
import { clock } from "./words.js";

// A healthy source is heard at least every 2 s.
const AGE_MS_MAX = 4_000;
const TICK_MS = 250;

/** @type {Set<Source>} */
const sources = new Set();
setInterval(() => {
  if (document.visibilityState === "hidden") return;
  for (const source of sources) source.age();
}, TICK_MS);

export class Source {
  /** @type {Date | null} When the gateway last confirmed it. */
  heardAt = null;
  /** @type {Error | null} Why the last attempt failed. */
  error = null;
  isOld = false;
  #openedAt = Date.now();
  #changed;

  /** @param {() => void} changed is called when the source becomes old, or current */
  constructor(changed) {
    this.#changed = changed;
    sources.add(this);
  }

  get isCurrent() {
    return this.heardAt !== null && !this.isOld;
  }

  heard() {
    const wasCurrent = this.isCurrent;
    [this.heardAt, this.error, this.isOld] = [new Date(), null, false];
    if (!wasCurrent) this.#changed();
  }

  /** @param {Error | null} error null if no attempt has failed */
  outdate(error = null) {
    [this.error, this.isOld] = [error, true];
    this.#changed();
  }

  age() {
    // The clock may have been set back.
    if (!this.isOld && Math.abs(Date.now() - (this.heardAt ?? this.#openedAt)) > AGE_MS_MAX) this.outdate();
  }

  /** Nobody shows it any more, or what it has told is final. */
  close() {
    sources.delete(this);
  }
}

/**
 * Since when an old source has been silent.
 * @param {Source} source
 */
export const silence = ({ heardAt }) =>
  heardAt ? `No update since ${clock(heardAt)}.` : "The gateway has not responded yet.";

/**
 * Shows what a source has told, below a note if that is old.
 * @param {Source} source
 * @param {...any} children
 */
export function dated(source, ...children) {
  const { heardAt, error, isOld } = source;
  // The page's header says it if the gateway does not respond.
  const refusal = error?.status > 0 && trouble(error);
  const note = isOld && (heardAt || !refusal) && h("p", { class: "age" }, silence(source));
  const loading = !heardAt && !isOld && h("p", { class: "loading" }, "Loading…");
  return h("div", null, h("div", null, loading, note, refusal), h("div", { class: isOld && "stale" }, children));
}

/**
 * Advice to go ahead, which is withheld once its data is old.
 * @param {HTMLElement} shown
 * @param {string} question what is unknown then
 */
export const advice = (shown, question) => [
  h("div", { class: "if-current" }, shown),
  h("p", { class: "if-stale" }, `Whether ${question} is unknown.`),
];
