// Keeps a page up to date with a resource that the gateway does not stream.

import { get } from "./api.js";
import { h, trouble } from "./page.js";

// What to show above a polled value: that it is still missing, or why it may be outdated.
export const loading = ({ value, error }) =>
  error ? trouble(error) : !value && h("p", { class: "loading" }, "Loading…");

// Gets `source`, a path or an async function, every `intervalMs` while the page is seen, and calls `draw` after each
// attempt. The result has the last `value`, the `error` of the last attempt, `again()` to ask at once, and `close()`.
export function poll(source, intervalMs, draw) {
  let timer = null;
  let turn = 0;
  const close = () => {
    turn += 1;
    clearTimeout(timer);
  };
  const again = async () => {
    close();
    const mine = turn;
    if (document.visibilityState === "visible") {
      const result = await (typeof source === "function" ? source() : get(source)).then(
        (value) => ({ value, error: null }),
        (error) => ({ error }),
      );
      if (mine !== turn) return;
      Object.assign(polled, result);
    }
    timer = setTimeout(again, intervalMs);
    draw();
  };
  const polled = { value: null, error: null, again, close };
  timer = setTimeout(again);
  return polled;
}
