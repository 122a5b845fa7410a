// Asks the gateway. The token, where one is needed, lives as long as the browser's tab.

const TOKEN = "evenkeel.token";
const ANSWER_MS_MAX = 30_000;
// A stream that is silent for so long is opened anew. What it has told looks old much sooner.
const SILENCE_MS_MAX = 30_000;
const RETRY_MS_MIN = 500;
const RETRY_MS_MAX = 4_000;

export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  set: (text) => sessionStorage.setItem(TOKEN, text),
  clear: () => sessionStorage.removeItem(TOKEN),
};

// What the gateway refused, or that it did not answer (status 0).
export class Problem extends Error {
  constructor(status, title, detail, body = {}) {
    super(detail);
    Object.assign(this, { status, title, body, reason: body.reason });
  }
}

let unauthorized = () => {};
// Called whenever the gateway does not know who asks, or knows that they may not even look.
export const onUnauthorized = (callback) => (unauthorized = callback);

async function send(method, path, { body, signal } = {}) {
  const all = {};
  const given = token.get();
  if (given) all.authorization = `Bearer ${given}`;
  if (body !== undefined) all["content-type"] = "application/json";
  let response;
  try {
    response = await fetch(path, { method, headers: all, signal, cache: "no-store", credentials: "same-origin", body: body === undefined ? undefined : JSON.stringify(body) });
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Problem(0, "No response", error.name === "TimeoutError" ? "the gateway timed out; check whether it hangs or is overloaded" : "the gateway is unreachable; check that it is running");
  }
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  const esc = problem.error?.error_message;
  const failed = new Problem(response.status, problem.title ?? `HTTP ${response.status}`, problem.detail || esc || response.statusText || "a proxy before the gateway may have refused this", problem);
  // One that was asked with another token says nothing of this one.
  if (response.status === 401 && given === token.get()) unauthorized(failed);
  throw failed;
}

export async function ask(method, path, options = {}) {
  const response = await send(method, path, { ...options, signal: options.signal ?? AbortSignal.timeout(ANSWER_MS_MAX) });
  return { value: await response.json(), location: response.headers.get("location") };
}

export const get = async (path, options) => (await ask("GET", path, options)).value;

// Server-sent events, with a token, which EventSource cannot send. `take(name, data)` gets each, and `source` hears every
// sign of life and every failure. A stream that breaks or falls silent is opened anew, and `opened()` called. Returns how
// to end it.
export function stream(path, source, take, opened) {
  const ending = new AbortController();
  const run = async () => {
    let pause = RETRY_MS_MIN;
    while (!ending.signal.aborted) {
      // Browsers open six connections to a gateway, for all tabs together: a page that nobody sees holds
      // none. What it misses is in the whole that each stream begins with.
      if (document.visibilityState === "hidden") {
        await new Promise((changed) => document.addEventListener("visibilitychange", changed, { once: true }));
        continue;
      }
      // Whoever ends the stream or hides the page ends the attempt, and so does silence: a gateway that
      // hangs, or is cut off, does not end the connection.
      const attempt = new AbortController();
      const end = () => attempt.abort();
      ending.signal.addEventListener("abort", end);
      document.addEventListener("visibilitychange", end);
      let timer;
      const heard = () => {
        clearTimeout(timer);
        timer = setTimeout(() => attempt.abort(new DOMException("silence", "TimeoutError")), SILENCE_MS_MAX);
      };
      try {
        heard();
        // With Accept: text/event-stream, the gateway would take this for an EventSource and send errors as events.
        const response = await send("GET", path, { signal: attempt.signal });
        opened();
        pause = RETRY_MS_MIN;
        await events(response.body, take, heard, source);
        source.outdate(disconnected());
      } catch (error) {
        if (ending.signal.aborted) return;
        if (document.visibilityState === "hidden") continue;
        // Whose certificate has no role may have a token.
        if (error.reason === "FORBIDDEN") return unauthorized(error);
        source.outdate(error instanceof Problem ? error : disconnected());
      } finally {
        clearTimeout(timer);
        ending.signal.removeEventListener("abort", end);
        document.removeEventListener("visibilitychange", end);
      }
      await new Promise((resolve) => setTimeout(resolve, pause * (0.75 + Math.random() / 2)));
      pause = Math.min(2 * pause, RETRY_MS_MAX);
    }
  };
  run();
  return () => ending.abort();
}

const disconnected = () => new Problem(0, "No connection", "the connection to the gateway has ended; check that it is running");

async function events(body, take, heard, source) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let [rest, name, data] = ["", "message", []];
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    heard();
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    for (const line of lines.map((text) => text.replace(/\r$/, ""))) {
      if (line === "") {
        // Only a whole event or comment says that the page is up to date.
        source.heard();
        if (data.length) take(name, JSON.parse(data.join("\n")));
        [name, data] = ["message", []];
      } else if (line.startsWith("event:")) name = line.slice(6).trim();
      else if (line.startsWith("data:")) data.push(line.slice(5).replace(/^ /, ""));
    }
  }
}
