// What an operator can do to a pool. Each action asks first, and then shows what came of it.

import { confirmAction } from "./action.js";
import { ask } from "./api.js";
import { operating } from "./caller.js";
import { h } from "./page.js";
import { plural } from "./words.js";

// Members have 30 s to respond.
const RESPONSE_MS_MAX = 45_000;

const call = async (method, pool, path, body) =>
  (await ask(method, `/v1/pools/${pool.name}/${path}`, { body, signal: AbortSignal.timeout(RESPONSE_MS_MAX) })).value;

const ownedBy = (pool, id) => pool.members.find((member) => member.memberId === id)?.owns ?? [];
const owns = (pool, id, shard) => ownedBy(pool, id).some((grant) => grant.shard === shard);

/**
 * A button that opens a dialog.
 * @param {string} verb
 * @param {string} object
 * @param {string} effect
 * @param {() => Promise<string>} act returns the outcome
 * @param {() => any} [form]
 */
function action(verb, object, effect, act, form) {
  const title = `${verb} ${object}`;
  const onclick = () =>
    confirmAction({
      title,
      form,
      preview: () => h("p", null, effect),
      label: () => verb,
      waiting: "Waiting for the members…",
      run: async () => ({ outcome: await act() }),
    });
  return h("button", { type: "button", "aria-label": title, onclick, ...operating() }, verb);
}

export function rebalanceButton(pool) {
  const effect = "Members with more than their share are asked to release the excess.";
  return action("Rebalance", `pool ${pool.name}`, effect, async () => {
    const counts = Object.values(await call("PUT", pool, "rebalance"));
    const sum = (field) => counts.reduce((total, member) => total + (member[field] ?? 0), 0);
    const asked = sum("requested_unload_count");
    return asked ? `Released ${sum("accepted_unload_count")} of ${plural(asked, "shard")}.` : "Nothing to move.";
  });
}

/** Null if no other member would take the shard. */
export function moveButton(pool, shard) {
  const takers = pool.members.filter(({ state, memberId }) => state === "active" && !owns(pool, memberId, shard));
  const option = (member) => h("option", { value: member.memberId }, member.name);
  const form = () => [h("label", { for: "taker" }, "To member"), h("select", { id: "taker" }, takers.map(option))];
  const act = async () => {
    const to = document.getElementById("taker").value;
    const after = await call("POST", pool, "moves", { shard, to });
    return owns(after, to, shard) ? "Moved." : "Not moved: a member declined or did not respond.";
  };
  const effect = "Its owner is asked to release it, and may decline.";
  return takers.length > 0 ? action("Move", `shard ${shard}`, effect, act, form) : null;
}

export function memberButtons(pool, { memberId, name, state }) {
  const button = (verb, method, path, effect) => {
    const act = async () => {
      const after = await call(method, pool, `members/${memberId}${path}`);
      return `Done. It owns ${plural(ownedBy(after, memberId).length, "shard")} now.`;
    };
    return action(verb, name, effect, act);
  };
  return [
    state === "drained"
      ? button("Undrain", "DELETE", "/drain", "It may take shards again.")
      : button("Drain", "PUT", "/drain", "It is asked for all of its shards, and gets no more."),
    button("Evict", "DELETE", "", "Its lease ends. Its shards pass on once it has stopped them, or after its timeout."),
  ];
}
