// Everything that changes the cluster goes through here. An action does what its preview showed, or nothing. What
// stands in its way appears beside its button, in the foot of a dialog, which is always on the screen.
//
// A plan is confirmed by its fingerprint, and the gateway refuses it if it would now plan anything else. While a plan
// is shown, the same request is repeated as a dry run. So an outdated plan looks like any other old data, and is
// replaced only when the operator asks for that.

import { silence } from "./age.js";
import { ask, Problem } from "./api.js";
import { operating } from "./caller.js";
import { cluster, refresh, subscribe } from "./cluster.js";
import { announce, dialog, fill, h } from "./page.js";
import { Poll } from "./polling.js";
import { trouble } from "./remedies.js";

/**
 * @typedef {object} Result
 * @property {string} [hash] the page that follows the action
 * @property {string} [outcome] what came of it, if there is no such page
 *
 * @typedef {object} Planning
 * @property {string} path takes a POST, with `?dryRun=true` or without
 * @property {() => Promise<any>} plan makes a plan
 * @property {(plan: any) => object} exactly the request that starts this plan and no other
 * @property {(plan: any) => string} summary
 *
 * @typedef {object} Action
 * @property {string} title
 * @property {Planning} [planning] absent if the request itself says all that will happen
 * @property {(controls: {draw: () => void, replan: () => void}) => any} [form]
 * @property {() => string | null} [invalid] what is wrong with the form
 * @property {(plan: any) => any} preview
 * @property {(plan: any) => string} label of the button that confirms
 * @property {(plan: any) => boolean} [isReady] false if there is nothing to confirm
 * @property {string} [waiting] what to say while it runs
 * @property {(response?: {value: any, location: string | null}) => Result | Promise<Result>} run
 *   sends the request; or, with `planning`, gets its response
 * @property {() => void} [closed]
 */

export const dryRun = async (path, body) => (await ask("POST", `${path}?dryRun=true`, { body })).value;

const isOutdated = (error) => error?.reason === "PLAN_CHANGED";
const OUTDATED = "the cluster has changed since this plan was made. Press Plan again to see the new one.";

/** @param {Problem} error of a request that was to change something */
function refusalOf(error) {
  if (isOutdated(error)) return new Problem(error.status, "Nothing was started", OUTDATED, error.body);
  if (error.status !== 0) return error;
  return new Problem(0, error.title, `${error.message}. It may still carry this out, so look before you repeat it.`);
}

const foot = (message, ...buttons) =>
  h("div", { class: "dialog-foot" }, h("div", { class: "message" }, message), h("div", { class: "actions" }, buttons));
const closeButton = (close) => h("button", { type: "button", id: "close", onclick: close }, "Close");

/** For an action without an open dialog: it needed none, or the operator has closed it meanwhile. */
function showRefusal(title, refusal) {
  dialog(title, (body, close) => body.append(foot(trouble(refusal), closeButton(close))));
}

/** @type {Set<string>} The ids of the buttons whose requests are in flight. */
const pending = new Set();

/**
 * A button that acts at once, for what only stops something or lets it go on.
 * @param {{id: string, label: string, title: string, run: () => Promise<string>, danger?: boolean, disabled?: boolean}} action
 */
export function actionButton({ id, label, title, run, danger = false, disabled = false }) {
  const onclick = async ({ currentTarget }) => {
    currentTarget.disabled = true;
    pending.add(id);
    await run().then(announce, (error) => showRefusal(title, refusalOf(error)));
    pending.delete(id);
    refresh();
  };
  return h(
    "button",
    { type: "button", id, class: danger && "danger", onclick, ...operating(disabled || pending.has(id)) },
    label,
  );
}

class Confirmation {
  #plan = null;
  /** @type {Poll | null} Confirms the plan. */
  #check = null;
  #refusal = null;
  #outcome = null;
  /** @type {"planning" | "running" | null} */
  #busy = null;
  #turn = 0;

  /**
   * @param {Action} action
   * @param {HTMLElement} body
   * @param {() => void} close
   */
  constructor(action, body, close) {
    Object.assign(this, { action, body, close, element: body.closest("dialog") });
    const unsubscribe = subscribe(this.draw);
    this.element.addEventListener("close", () => {
      this.#turn += 1;
      this.#check?.close();
      unsubscribe();
      action.closed?.();
    });
    if (action.planning) this.replan();
    else this.draw();
  }

  #keepChecking() {
    const { planning } = this.action;
    if (!this.#plan || !this.element.open) return;
    let isFirst = !this.#refusal;
    const check = async () => {
      // A plan that has just been made needs no second dry run.
      if (!isFirst) await dryRun(planning.path, planning.exactly(this.#plan));
      isFirst = false;
    };
    this.#check = new Poll(check, this.draw);
  }

  #begin(busy) {
    this.#check?.close();
    [this.#check, this.#refusal, this.#busy] = [null, null, busy];
    this.draw();
  }

  replan = async () => {
    this.#turn += 1;
    const mine = this.#turn;
    this.#begin("planning");
    const [plan, refusal] = await this.action.planning.plan().then(
      (plan) => [plan, null],
      (error) => [null, error],
    );
    if (mine !== this.#turn) return;
    [this.#plan, this.#refusal, this.#busy] = [plan, refusal, null];
    this.#keepChecking();
    this.draw();
    if (plan) announce(this.action.planning.summary(plan));
  };

  #confirm = async () => {
    const { title, planning, run } = this.action;
    this.#begin("running");
    try {
      const response = planning && (await ask("POST", planning.path, { body: planning.exactly(this.#plan) }));
      const { hash, outcome } = await run(response);
      if (outcome) announce(outcome);
      this.#outcome = outcome ?? "Started.";
      // Whoever has left the dialog meanwhile stays where they are.
      if (hash && this.element.open) {
        this.close();
        location.hash = hash;
      }
    } catch (error) {
      this.#refusal = refusalOf(error);
      if (!this.element.open) showRefusal(title, this.#refusal);
      if (!isOutdated(error)) this.#keepChecking();
    }
    this.#busy = null;
    this.draw();
    refresh();
  };

  /** What the foot says, and whether that keeps the operator from confirming. */
  #status() {
    const { invalid, waiting } = this.action;
    const checked = this.#check?.error;
    const status = (text) => h("p", { role: "status" }, text);
    const silent = [cluster.connection, this.#check].find((source) => source?.isOld);
    if (this.#outcome) return [status(this.#outcome), true];
    if (this.#busy === "running" && !silent) return [waiting && status(waiting), true];
    if (isOutdated(this.#refusal)) return [trouble(this.#refusal), true];
    if (isOutdated(checked)) return [trouble({ title: "Out of date", message: OUTDATED }), true];
    if (invalid?.()) return [trouble({ title: "Invalid", message: invalid() }), true];
    const error = this.#refusal ?? silent?.error;
    return [[silent && h("p", { class: "age" }, silence(silent)), error && trouble(error)], cluster.connection.isOld];
  }

  draw = () => {
    const { planning, form, preview, label, isReady } = this.action;
    const [plan, busy] = [this.#plan, this.#busy !== null];
    const [message, isBlocked] = this.#status();
    const hasPreview = !planning || plan !== null;
    const disabled = busy || isBlocked || !hasPreview || isReady?.(plan) === false;
    const isStale = this.#check?.isOld || isOutdated(this.#refusal);
    fill(
      this.body,
      form &&
        h("fieldset", { class: "form", disabled: this.#busy === "running" || this.#outcome !== null }, form(this)),
      h(
        "div",
        { class: isStale ? "plan stale" : "plan", "aria-busy": `${busy}` },
        hasPreview ? preview(plan) : busy && h("p", { class: "loading" }, "Planning…"),
      ),
      foot(
        message,
        closeButton(this.close),
        planning &&
          h(
            "button",
            { type: "button", id: "replan", onclick: this.replan, disabled: busy || this.#outcome !== null },
            "Plan again",
          ),
        h("button", { type: "button", class: "primary", id: "start", onclick: this.#confirm, disabled }, label(plan)),
      ),
    );
  };
}

/**
 * Opens a dialog that previews an action, and carries it out once that is confirmed.
 * @param {Action} action
 */
export function confirmAction(action) {
  if (document.querySelector("dialog[open]")) return action.closed?.();
  dialog(action.title, (body, close) => new Confirmation(action, body, close));
}
