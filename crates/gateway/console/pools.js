// Pools, and who owns which shard of each.

import { dated } from "./age.js";
import { facts, fill, h, svg, table } from "./page.js";
import { OFTEN_MS, Poll } from "./polling.js";
import { memberButtons, moveButton, rebalanceButton } from "./pool_actions.js";
import { count, duration, plural } from "./words.js";

const RANGES_SHOWN_MAX = 8;
// The stylesheet has so many colours. Beyond that they repeat, and a member is told apart by highlighting it.
const TONES = 6;

const tone = (index) => `tone-${index % TONES}`;
// Isolated, so that a name that runs from right to left cannot reorder the text around it.
const nameOf = (member) => h("bdi", null, member.name);
const shardsOf = (member) => member.owns.map((grant) => grant.shard);

// Ascending shards as "0–3, 7 and 12 more".
function ranges(shards) {
  const runs = [];
  for (const shard of shards) {
    if (runs.at(-1)?.last === shard - 1) runs.at(-1).last = shard;
    else runs.push({ first: shard, last: shard });
  }
  const shown = runs.slice(0, RANGES_SHOWN_MAX).map(({ first, last }) => (first === last ? first : `${first}–${last}`));
  const more = runs.slice(RANGES_SHOWN_MAX).reduce((sum, { first, last }) => sum + last - first + 1, 0);
  return (shown.join(", ") || "–") + (more > 0 ? ` and ${count(more)} more` : "");
}

function unownedShards(pool) {
  const owned = new Set(pool.members.flatMap(shardsOf));
  return [...Array(pool.shards).keys()].filter((shard) => !owned.has(shard));
}

// A square for each shard, row by row, and one path for each owner.
function grid(pool, highlighted, pick) {
  const columns = pool.shards > 512 ? 128 : 64;
  const rows = Math.ceil(pool.shards / columns);
  const square = (shard) => `M${shard % columns} ${Math.floor(shard / columns)}h.88v.88h-.88z`;
  const path = (shards, name) => svg("path", { class: name, d: shards.map(square).join("") });
  const colour = (member, index) => (highlighted === null || highlighted === member.memberId ? tone(index) : "faded");
  const label = `${plural(pool.shards, "shard")} by owner, ${columns} to a row`;
  const drawn = svg(
    "svg",
    { id: "shards", class: "shards", viewBox: `0 0 ${columns} ${rows}`, role: "img", "aria-label": label },
    path(unownedShards(pool), "unowned"),
    ...pool.members.map((member, index) => path(shardsOf(member), colour(member, index))),
  );
  drawn.onclick = ({ currentTarget, clientX, clientY }) => {
    const { left, top, width } = currentTarget.getBoundingClientRect();
    const cell = (offset) => Math.floor((offset * columns) / width);
    const shard = cell(clientY - top) * columns + cell(clientX - left);
    if (shard < pool.shards) pick(shard);
  };
  return [drawn, h("p", { class: "hint" }, `${label}, from 0. Outlined ones have no owner. Click one to look it up.`)];
}

const isShard = (pool, text) => text !== "" && Number.isInteger(Number(text)) && text >= 0 && text < pool.shards;

function ownerOf(pool, text) {
  if (text === "") return "";
  const shard = Number(text);
  if (!isShard(pool, text)) return `Shards are 0 to ${pool.shards - 1}.`;
  for (const member of pool.members) {
    const grant = member.owns.find((owned) => owned.shard === shard);
    const asked = member.unloading.includes(shard) ? ", and has been asked to unload it" : "";
    if (grant) return [nameOf(member), ` owns shard ${shard} with token ${grant.token}${asked}.`];
  }
  return `Shard ${shard} has no owner.`;
}

function memberState({ state, unloading }) {
  if (state !== "active") return h("span", { class: "state warn" }, state);
  if (unloading.length > 0) return h("span", { class: "state note" }, `unloading ${count(unloading.length)}`);
  return h("span", { class: "state good" }, "active");
}

function membersTable(pool, highlighted, highlight) {
  const row = (member, index) => {
    const isOn = highlighted === member.memberId;
    const onclick = () => highlight(isOn ? null : member.memberId);
    const button = { type: "button", "aria-pressed": `${isOn}`, "aria-label": `Highlight ${member.name}`, onclick };
    return [
      [h("span", { class: `swatch ${tone(index)}` }), nameOf(member)],
      memberState(member),
      count(member.owns.length),
      ranges(shardsOf(member)),
      h("bdi", null, member.info),
      duration(member.timeoutMs),
      h("code", null, member.memberId),
      [member.owns.length > 0 && h("button", button, "Highlight"), ...memberButtons(pool, member)],
    ];
  };
  const text = (title) => ({ title, class: "text" });
  const columns = [text("Member"), "State", { title: "Owns", n: true }, text("Shards"), text("Info")];
  columns.push({ title: "Timeout", n: true }, text("Member id"), { title: "Actions", class: "buttons" });
  return table("Members, in the order in which they joined", columns, pool.members.map(row), "No members.");
}

function failingShards({ failing }) {
  const columns = [
    { title: "Shard", n: true },
    { title: "Failures", n: true },
    { title: "Last error", class: "text" },
  ];
  const rows = failing.map(({ shard, failures, error }) => [`${shard}`, count(failures), h("bdi", null, error)]);
  return [h("h2", null, "Failing shards"), table("Shards that members could not load", columns, rows, "")];
}

export function showPool(content, name) {
  let [highlighted, sought] = [null, ""];
  const highlight = (memberId) => {
    highlighted = memberId;
    draw();
  };
  const seek = (shard) => {
    sought = `${shard}`;
    draw();
  };
  const pick = (shard) => {
    content.querySelector("#shard").value = shard;
    seek(shard);
  };
  const ownership = (pool) => {
    const input = { id: "shard", type: "number", min: "0", max: pool.shards - 1 };
    return [
      h("h2", null, "Shards"),
      grid(pool, highlighted, pick),
      h(
        "div",
        { class: "tools" },
        h("label", { for: "shard" }, "Look up shard"),
        h("input", { ...input, oninput: (event) => seek(event.target.value) }),
        h("span", { id: "owner", class: "text", role: "status" }, ownerOf(pool, sought)),
        isShard(pool, sought) && moveButton(pool, Number(sought)),
      ),
      pool.unowned > 0 && h("p", { id: "unowned" }, `Without an owner: ${ranges(unownedShards(pool))}.`),
    ];
  };
  const shown = (pool) => [
    facts(
      ["Members", count(pool.members.length)],
      ["Shards", count(pool.shards)],
      ["Without an owner", count(pool.unowned), pool.unowned > 0 ? "warn" : null],
      ["Rebalances", pool.automatic ? "automatic" : "on request"],
      ["Revision", count(pool.revision)],
    ),
    h("div", null, pool.shards > 0 && ownership(pool)),
    h("div", { id: "failing" }, pool.failing.length > 0 && failingShards(pool)),
    h("h2", null, "Members"),
    h("div", { class: "tools" }, pool.shards > 1 && rebalanceButton(pool)),
    h("div", { id: "members" }, membersTable(pool, highlighted, highlight)),
  ];
  const draw = () => {
    const pool = polled.value;
    if (!pool?.members.some((member) => member.memberId === highlighted)) highlighted = null;
    fill(
      content,
      h("p", { class: "crumb" }, h("a", { href: "#/pools" }, "Pools")),
      h("h1", { tabindex: "-1", class: "text" }, `Pool ${name}`),
      dated(polled, pool && shown(pool)),
    );
  };
  const polled = new Poll(`/v1/pools/${name}`, draw, OFTEN_MS);
  draw();
  return { title: `Pool ${name}`, close: () => polled.close() };
}

function poolsTable(pools) {
  const row = (pool) => {
    const owned = pool.members.map((member) => member.owns.length);
    const [least, most] = [Math.min(...owned), Math.max(...owned)];
    return [
      h("a", { href: `#/pools/${pool.name}` }, pool.name),
      count(pool.members.length),
      count(pool.shards),
      pool.unowned > 0 ? h("span", { class: "state warn" }, count(pool.unowned)) : "0",
      owned.length === 0 ? "–" : least === most ? count(most) : `${count(least)} to ${count(most)}`,
      pool.automatic ? "automatic" : "on request",
    ];
  };
  const numbers = ["Members", "Shards", "Without an owner", "Shards per member"].map((title) => ({ title, n: true }));
  const columns = [{ title: "Pool", class: "text" }, ...numbers, "Rebalances"];
  return table("Pools", columns, pools.map(row), "No pools yet. The first member that joins a pool creates it.");
}

export function showPools(content) {
  const draw = () => {
    const title = h("h1", { tabindex: "-1" }, "Pools");
    fill(content, title, dated(polled, polled.value && poolsTable(polled.value.pools)));
  };
  const polled = new Poll("/v1/pools", draw);
  draw();
  return { title: "Pools", close: () => polled.close() };
}
