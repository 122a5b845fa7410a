// Lists records by prefix. Keys and values are other people's bytes, so they are only ever shown as text.

import { get } from "./api.js";
import { ownPrefixes } from "./caller.js";
import { announce, fill, h, partitionLink, remember, table } from "./page.js";
import { trouble } from "./remedies.js";
import { bytes, clock, count, duration, plural } from "./words.js";

/**
 * @typedef {object} StoredRecord
 * @property {string} [key]
 * @property {string} [keyBase64]
 * @property {string} [value]
 * @property {string} [valueBase64]
 * @property {number} partitionId
 * @property {number} version
 * @property {number} [ttlMs]
 *
 * @typedef {{records: StoredRecord[], nextPageToken: string | null}} RecordPage
 */

const PAGE_SIZE = 50;
const PREVIEW_LENGTH = 80;
const SHOWN_LENGTH_MAX = 65_536;

// Persian, Indic scripts and emoji are written with joiners, and a region's flag with tags.
const JOINED =
  /[^\p{ASCII}\p{C}\p{Z}]\p{Join_Control}(?=[^\p{ASCII}\p{C}\p{Z}])|\u{1f3f4}[\u{e0061}-\u{e007a}]{5}\u{e007f}/u;
const INVISIBLE = /(?![\t\n])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/u;
const JOINED_OR_INVISIBLE = new RegExp(`(${JOINED.source})|${INVISIBLE.source}`, "gu");

/**
 * Escapes what is invisible or would reorder the text around it. Tabs and line breaks stay.
 * @param {string} text
 */
const visible = (text) =>
  text.replace(JOINED_OR_INVISIBLE, (one, joined) => joined ?? `\\u{${one.codePointAt(0).toString(16)}}`);

const CHARACTERS = new Intl.Segmenter();

/**
 * Cuts a text between two characters as people see them.
 * @param {string} text
 * @param {number} length the most UTF-16 code units
 */
const shortened = (text, length) =>
  text.length <= length
    ? text
    : text.slice(0, CHARACTERS.segment(text.slice(0, length + 2)).containing(length).index || length);

const notText = () => h("span", { class: "tag" }, "Base64");

/** @param {StoredRecord} record */
export function keyCell({ key, keyBase64 }) {
  const text = visible(key ?? keyBase64).replace(/[\t\n]/g, (one) => (one === "\t" ? "\\t" : "\\n"));
  return [key === undefined && notText(), h("code", { class: "verbatim" }, text)];
}

/** @param {StoredRecord} record */
function valueCell({ value, valueBase64 }) {
  const text = value ?? valueBase64;
  const tag = value === undefined && notText();
  if (text === "") return h("span", { class: "same" }, "empty");
  const preview = visible(shortened(text, PREVIEW_LENGTH));
  if (text.length <= PREVIEW_LENGTH && !text.includes("\n")) return [tag, h("code", { class: "verbatim" }, preview)];
  return h(
    "details",
    null,
    h("summary", null, tag, h("code", null, `${preview}…`)),
    h("pre", { class: "verbatim", tabindex: "0" }, visible(shortened(text, SHOWN_LENGTH_MAX))),
    text.length > SHOWN_LENGTH_MAX &&
      h(
        "p",
        { class: "hint" },
        `The first ${count(SHOWN_LENGTH_MAX)} characters. `,
        h("code", null, "evenkeel get"),
        " prints the whole value.",
      ),
  );
}

/** @param {StoredRecord} record */
const size = ({ value, valueBase64 }) =>
  value === undefined ? atob(valueBase64).length : new TextEncoder().encode(value).length;

/**
 * @param {RecordPage} page
 * @param {string} none what to say if it is empty
 */
function recordsTable({ records }, none) {
  const numbers = ["Size", "Version", "Partition", "TTL when written"].map((title) => ({ title, n: true }));
  const columns = [{ title: "Key", class: "text" }, { title: "Value", class: "value" }, ...numbers];
  const row = (record) => [
    keyCell(record),
    valueCell(record),
    bytes(size(record)),
    count(record.version),
    ownPrefixes() ? `${record.partitionId}` : partitionLink(record.partitionId),
    record.ttlMs ? duration(record.ttlMs) : "–",
  ];
  return table("Records in key order", columns, records.map(row), none);
}

/**
 * @param {HTMLElement} content
 * @param {string} [query] the prefix and the partition, as in a URL
 */
export function show(content, query) {
  const given = new URLSearchParams(query);
  const own = ownPrefixes() ?? [];
  if (own.length > 0 && !given.has("prefix") && !own.includes("")) given.set("prefix", own[0]);
  const field = (id, attributes) => h("input", { id, value: given.get(id), autocomplete: "off", ...attributes });
  const prefix = field("prefix", { type: "search", spellcheck: "false", autocapitalize: "off" });
  const partition = field("partition", { type: "number", min: "1", placeholder: "all" });
  const results = h("div", { id: "records" });
  const shortcuts = h("div", { id: "own-prefixes", class: "tools", hidden: own.length === 0 });
  let asked = { prefix: "", partition: "" };
  /** @type {string[]} The token of each page up to the one that is shown. The first page has none. */
  let tokens = [];
  /** @type {RecordPage | null} */
  let page = null;
  let listedAt = null;
  let error = null;
  let turn = 0;

  const draw = (busy) => {
    const number = tokens.length + 1;
    const none = asked.prefix ? "No key starts with this prefix." : "There are no records.";
    const button = (id, text, enabled, onclick) =>
      h("button", { type: "button", id, disabled: !enabled, onclick }, text);
    fill(
      results,
      h(
        "div",
        // What was expanded belongs to one listing.
        { "aria-busy": `${busy}`, "data-key": busy ? turn - 1 : turn },
        page && h("p", { class: "hint", id: "listed" }, `As of ${clock(listedAt)}. Press List to read again.`),
        page ? recordsTable(page, none) : busy && h("p", { class: "loading" }, "Loading…"),
        error && trouble(error),
      ),
      h(
        "div",
        { class: "pager", hidden: number === 1 && !page?.nextPageToken },
        button("previous", "Previous", number > 1, () => load(tokens.slice(0, -1))),
        h("span", { class: "hint" }, `Page ${count(number)}`),
        button("next", "Next", page?.nextPageToken, () => load([...tokens, page.nextPageToken])),
      ),
    );
  };
  const load = async (wanted) => {
    turn += 1;
    const mine = turn;
    draw(true);
    const parameters = Object.entries({ ...asked, limit: PAGE_SIZE, pageToken: wanted.at(-1) });
    const url = `/v2/records?${new URLSearchParams(parameters.filter(([, value]) => value))}`;
    const result = await get(url).then(
      (value) => [value, null],
      (failed) => [null, failed],
    );
    if (mine !== turn) return;
    [[page, error], tokens, listedAt] = [result, wanted, new Date()];
    draw(false);
    if (content.isConnected) scrollTo(0, 0);
    if (page) announce(`Page ${count(tokens.length + 1)}: ${plural(page.records.length, "record")}.`);
  };
  const shortcut = (text) => {
    const onclick = () => {
      prefix.value = text;
      search();
    };
    const attributes = { type: "button", "aria-pressed": `${text === asked.prefix}`, onclick };
    return h("button", attributes, h("bdi", null, visible(text) || "All keys"));
  };
  const search = (event) => {
    event?.preventDefault();
    asked = { prefix: prefix.value, partition: partition.value };
    [page, tokens] = [null, []];
    remember(asked);
    fill(shortcuts, h("span", { class: "hint" }, "Your prefixes"), own.map(shortcut));
    load([]);
  };
  content.replaceChildren(
    h("h1", { tabindex: "-1" }, "Records"),
    shortcuts,
    h(
      "form",
      { class: "tools", role: "search", onsubmit: search },
      h("label", null, "Key prefix ", prefix),
      h("label", null, "Partition ", partition),
      h("button", { type: "submit", id: "list" }, "List"),
    ),
    results,
  );
  search();
  return { title: "Records" };
}
