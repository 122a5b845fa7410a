// Who uses the console, and what they may do. The gateway enforces roles; this only spares people its refusals.

import { get } from "./api.js";

/** @typedef {{name: string, roles: string[], prefixes?: string[]}} Caller */

/** @type {Caller | null} */
let caller = null;
let turn = 0;

/** Everything is offered until the gateway says otherwise. */
export const mayOperate = () => caller?.roles.includes("operate") ?? true;

/**
 * The prefixes that the caller is limited to, or null if there is no limit. Those that are no text cannot be browsed.
 * @returns {string[] | null}
 */
export function ownPrefixes() {
  if (!caller?.prefixes?.length) return null;
  const decoded = (word) => {
    try {
      return [decodeURIComponent(word.slice(word.indexOf("=") + 1))];
    } catch {
      return [];
    }
  };
  return [...new Set(caller.prefixes.flatMap(decoded))];
}

/**
 * The attributes of a button that needs the role operate.
 * @param {boolean} [disabled] whether it is disabled for another reason
 * @returns {{disabled: boolean, title: string | null}}
 */
export const operating = (disabled = false) => ({
  disabled: disabled || !mayOperate(),
  title: mayOperate() ? null : "Needs the role operate",
});

/**
 * Asks the gateway. Without an answer, what was known stays.
 * @returns {Promise<Caller | null>}
 */
export async function identify() {
  turn += 1;
  const mine = turn;
  const answer = await get("/cluster/v2/caller").catch(() => caller);
  if (mine === turn) caller = answer;
  return caller;
}
