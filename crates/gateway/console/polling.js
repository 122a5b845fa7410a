// Keeps a page up to date with a resource that the gateway does not stream.

import { Source } from "./age.js";
import { get } from "./api.js";

const INTERVAL_MS = 2_000;
// For progress, which people watch.
export const OFTEN_MS = 1_000;

/** Asks again and again while the page is seen. */
export class Poll extends Source {
  /** The last response. */
  value = null;
  #ask;
  #draw;
  #intervalMs;
  #timer;
  #turn = 0;
  #isClosed = false;

  /**
   * @param {string | (() => Promise<any>)} resource a path, or how to get it
   * @param {() => void} draw is called after each attempt, and when the value becomes old
   * @param {number} [intervalMs]
   */
  constructor(resource, draw, intervalMs = INTERVAL_MS) {
    super(draw);
    this.#ask = typeof resource === "function" ? resource : () => get(resource);
    [this.#draw, this.#intervalMs] = [draw, intervalMs];
    this.#timer = setTimeout(this.again);
    document.addEventListener("visibilitychange", this.again);
  }

  /** Asks at once. An earlier attempt that responds later is ignored. */
  again = async () => {
    clearTimeout(this.#timer);
    this.#turn += 1;
    const mine = this.#turn;
    if (this.#isClosed || document.visibilityState === "hidden") return;
    const { value, error } = await this.#ask().then(
      (value) => ({ value }),
      (error) => ({ error }),
    );
    if (mine !== this.#turn) return;
    // The gateway logs each refusal of a role, and does not change its mind.
    if (error?.reason !== "FORBIDDEN") this.#timer = setTimeout(this.again, this.#intervalMs);
    if (error?.status === 404) [this.value, this.heardAt] = [null, null];
    if (error) return this.outdate(error);
    this.value = value;
    this.heard();
    this.#draw();
  };

  close() {
    super.close();
    this.#isClosed = true;
    this.#turn += 1;
    clearTimeout(this.#timer);
    document.removeEventListener("visibilitychange", this.again);
  }
}
