// What an operator can do to a pool. Each action asks first, and then shows what came of it.
import { ask } from "./api.js";
import { operating } from "./caller.js";
import { dialog, fill, h, trouble } from "./page.js";
import { plural } from "./words.js";

// Members have 30 s to respond.
const RESPONSE_MS_MAX = 45_000;

const call = async (method, pool, path, body) =>
  (await ask(method, `/v1/pools/${pool.name}/${path}`, { body, signal: AbortSignal.timeout(RESPONSE_MS_MAX) })).value;

const ownedBy = (pool, id) => pool.members.find((member) => member.memberId === id)?.owns ?? [];

/**
 * A button that opens a dialog.
 * @param {string} verb
 * @param {string} object
 * @param {() => Node | string} question
 * @param {(body: HTMLElement) => Promise<string>} act returns the outcome
 */
function action(verb, object, question, act) {
  const open = (body) => {
    const outcome = h("div", { role: "status" });
    const confirm = async ({ currentTarget }) => {
      currentTarget.disabled = true;
      fill(outcome, h("p", null, "Waiting for the members…"));
      fill(outcome, await act(body).then((text) => h("p", null, text), trouble));
      currentTarget.disabled = false;
    };
    const button = h("button", { type: "button", class: "primary", onclick: confirm }, verb);
    body.append(h("p", null, question()), h("div", { class: "tools" }, button), outcome);
  };
  const title = `${verb} ${object}`;
  return h("button", { type: "button", "aria-label": title, onclick: () => dialog(title, open), ...operating() }, verb);
}

export function rebalanceButton(pool) {
  const question = () => "Members with more than their share are asked to release the excess.";
  return action("Rebalance", `pool ${pool.name}`, question, async () => {
    const counts = Object.values(await call("PUT", pool, "rebalance"));
    const sum = (field) => counts.reduce((total, member) => total + (member[field] ?? 0), 0);
    const asked = sum("requested_unload_count");
    return asked ? `Released ${sum("accepted_unload_count")} of ${plural(asked, "shard")}.` : "Nothing to move.";
  });
}

export function moveButton(pool, shard) {
  const option = (member) => h("option", { value: member.memberId }, member.name);
  const question = () => h("label", null, "To member ", h("select", null, pool.members.map(option)));
  return action("Move", `shard ${shard}`, question, async (body) => {
    const to = body.querySelector("select").value;
    const owned = ownedBy(await call("POST", pool, "moves", { shard, to }), to);
    return owned.some((grant) => grant.shard === shard) ? "Moved." : "Not moved: a member declined or did not respond.";
  });
}

export function memberButtons(pool, { memberId, name, state }) {
  const button = (verb, method, path, text) => {
    const act = async () => {
      const after = await call(method, pool, `members/${memberId}${path}`);
      return `Done. It owns ${plural(ownedBy(after, memberId).length, "shard")} now.`;
    };
    return action(verb, name, () => text, act);
  };
  return [
    state === "drained"
      ? button("Undrain", "DELETE", "/drain", "It may take shards again.")
      : button("Drain", "PUT", "/drain", "It is asked for all of its shards, and gets no more."),
    button("Evict", "DELETE", "", "Its lease ends. Its shards pass on once it has stopped them, or after its timeout."),
  ];
}
