// Which page is shown, and what is around it.

import { silence } from "./age.js";
import { onUnauthorized, token } from "./api.js";
import * as audit from "./history.js";
import * as broker from "./broker.js";
import { identify, mayOperate, operating, ownPrefixes } from "./caller.js";
import * as change from "./change.js";
import { cluster, start, stop, subscribe } from "./cluster.js";
import * as matrix from "./matrix.js";
import * as membership from "./membership.js";
import * as overview from "./overview.js";
import { announce, fill, h } from "./page.js";
import * as partition from "./partition.js";
import * as pools from "./pools.js";
import { openRebalance } from "./rebalance.js";
import * as records from "./records.js";
import { said } from "./remedies.js";
import * as run from "./run.js";
import { signIn } from "./sign_in.js";
import { sentence } from "./words.js";

const OVERVIEW = /^#?\/?$/;
// A page is show(element, ...captured) → {title, update(), close()}; the last two may be missing.
const PAGES = [
  [OVERVIEW, overview.show],
  [/^#\/partitions(?:\?(.*))?$/, matrix.show],
  [/^#\/records(?:\?(.*))?$/, records.show],
  [/^#\/partitions\/(\d+)$/, partition.show],
  [/^#\/brokers\/(\d+)$/, broker.show],
  [/^#\/runs\/(\d+|latest)$/, run.show],
  [/^#\/cluster$/, membership.show],
  [/^#\/changes\/(\d+)$/, change.show],
  [/^#\/pools$/, pools.showPools],
  [/^#\/pools\/(\w[\w.:-]*)$/, pools.showPool],
  [/^#\/history$/, audit.showHistory],
  [/^#\/audit$/, audit.showAudit],
];

const content = document.getElementById("content");
const connection = document.getElementById("connection");
const banner = document.getElementById("age");
const signOut = document.getElementById("sign-out");
const rebalance = document.getElementById("rebalance");
const who = document.getElementById("caller");
let page = null;
// The rights that the page was drawn for.
let offered = JSON.stringify([true, null]);
let signingIn = false;
let spoken = null;
let wasLive = false;

function missing(element) {
  fill(element, h("h1", { tabindex: "-1" }, "There is no such page"), h("p", null, h("a", { href: "#/" }, "Go to the overview")));
  return { title: "No such page" };
}

// Its dialogue would be about a page that is not there any more.
function leave() {
  for (const dialog of document.querySelectorAll("dialog[open]")) dialog.close();
  page?.close?.();
  page = null;
}

function navigate(byHand = true) {
  // The overview needs the whole cluster.
  if (ownPrefixes() && OVERVIEW.test(location.hash)) history.replaceState(null, "", "#/records");
  const hash = location.hash;
  // Whoever signs in is shown it then.
  if (hash === "#content" || signingIn) return;
  leave();
  const found = PAGES.map(([pattern, show]) => [hash.match(pattern), show]).find(([match]) => match);
  // Each page has a place of its own: what it draws once it was left, as answers come late, is not seen.
  const place = h("div");
  content.replaceChildren(place);
  page = found ? found[1](place, ...found[0].slice(1)) : missing(place);
  document.title = `${page.title} · Evenkeel`;
  for (const link of document.querySelectorAll("#pages a")) {
    const here = link.getAttribute("href") === (hash.split("?")[0] || "#/") || (link.hash === "#/partitions" && /^#\/partitions\//.test(hash)) || (link.hash === "#/history" && /^#\/runs\//.test(hash))
      || (link.hash === "#/cluster" && /^#\/changes\//.test(hash)) || (link.hash === "#/pools" && /^#\/pools\//.test(hash));
    if (here) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  if (byHand) {
    window.scrollTo(0, 0);
    (content.querySelector("h1") ?? content).focus({ preventScroll: true });
  }
}

// Without the gateway's stream, everything on the page is old.
function showConnection() {
  const source = cluster.connection;
  const [isOld, isLive] = [source.isOld && !signingIn, source.isCurrent && !signingIn];
  fill(connection, signingIn ? "signed out" : isOld ? "reconnecting" : isLive ? "live" : "connecting");
  connection.className = `connection ${isLive ? "live" : "broken"}`;
  document.body.classList.toggle("stale", isOld);
  const why = source.error ? said(sentence(source.error.message)) : "Check whether the gateway hangs, or the network is down.";
  fill(banner, isOld && h("p", { class: "age" }, h("strong", null, silence(source)), source.heardAt && " This page is out of date.", " ", why));
  // Roles may have changed while there was no connection.
  if (isLive && !wasLive) identify().then(offer);
  wasLive = isLive;
}

// Shows who is signed in, and offers what they may do.
function offer(caller) {
  if (signingIn) return;
  who.hidden = !caller || (caller.name === "anonymous" && mayOperate());
  if (caller) fill(who, h("bdi", null, caller.name), !mayOperate() && h("span", { class: "tag" }, "view only"));
  const isLimited = ownPrefixes() !== null;
  const { disabled, title } = operating();
  Object.assign(rebalance, { disabled, title: title ?? "", hidden: isLimited });
  for (const link of document.querySelectorAll("#pages a")) {
    link.hidden = isLimited ? link.hash !== "#/records" : link.hash === "#/audit" && !mayOperate();
  }
  const rights = JSON.stringify([mayOperate(), ownPrefixes()]);
  if (offered === rights) return;
  offered = rights;
  if (!page) return;
  // What the caller may ask for has changed too.
  if (!isLimited && cluster.balance === null) start();
  navigate(false);
}

async function begin() {
  signOut.hidden = token.get() === null;
  rebalance.hidden = false;
  // A token's prefixes decide which page comes first.
  if (token.get() !== null) offer(await identify());
  if (signingIn) return;
  start();
  showConnection();
  navigate(false);
}

onUnauthorized((problem) => {
  if (signingIn) return;
  signingIn = true;
  stop();
  leave();
  showConnection();
  token.clear();
  signOut.hidden = true;
  who.hidden = true;
  rebalance.hidden = true;
  signIn(content, problem, (text) => {
    signingIn = false;
    token.set(text);
    begin();
  });
});

signOut.onclick = () => {
  token.clear();
  location.reload();
};
rebalance.onclick = () => openRebalance();
document.getElementById("skip").onclick = (event) => {
  event.preventDefault();
  content.focus();
};
addEventListener("hashchange", () => navigate());
subscribe(() => {
  showConnection();
  page?.update?.();
  if (cluster.view === null) return;
  document.getElementById("cluster-name").textContent = cluster.view.health.clusterName ?? "";
  const verdict = overview.spokenVerdict();
  if (spoken !== null && spoken !== verdict) announce(verdict);
  spoken = verdict;
});
begin();
