//! A headless Chromium, controlled through its DevTools Protocol over a pair of pipes: JSON, with a zero byte
//! after each message.
//!
//! Pages are viewed and used as a person would: with the mouse and the keyboard, and by waiting for what
//! should appear.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use evenkeel_harness::{WAIT_TIMEOUT, require, wait_until};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::sync::oneshot;

const PROGRAM: &str = "chromium";
const SCREENSHOTS: &str = "EVENKEEL_SCREENSHOTS";
/// `--remote-debugging-pipe` reads from descriptor 3 and writes to 4.
const ON_PIPES: &str = r#"exec "$0" "$@" 3<&0 4>&1 0</dev/null 1>/dev/null"#;
const ARGUMENTS: [&str; 19] = [
    "--headless=new",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-extensions",
    "--disable-background-networking",
    // On a busy machine, a page that counts as in the background hardly runs.
    "--disable-background-timer-throttling",
    "--disable-backgrounding-occluded-windows",
    "--disable-renderer-backgrounding",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--no-default-browser-check",
    "--mute-audio",
    "--hide-scrollbars",
    "--force-color-profile=srgb",
    // The gateway's certificate is signed by the test's own CA.
    "--ignore-certificate-errors",
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
    "about:blank",
];

/// Given a selector, returns the middle of its element once that is there, enabled and not covered. The page
/// may move before the mouse arrives, so a click that lands elsewhere is swallowed, and `window.missed` stays.
const AIM: &str = "(selector) => {
    const element = document.querySelector(selector);
    if (!element || element.disabled) return null;
    element.scrollIntoView({block: 'nearest'});
    // A link may span two lines.
    const box = element.getClientRects()[0] ?? element.getBoundingClientRect();
    const [x, y] = [box.x + box.width / 2, box.y + box.height / 2];
    if (!element.contains(document.elementFromPoint(x, y))) return null;
    window.missed = true;
    window.judge = (event) => {
        window.missed = !event.target.closest(selector);
        if (window.missed) event.preventDefault(), event.stopPropagation();
    };
    addEventListener('click', judge, {capture: true, once: true});
    return [x, y];
}";
/// A new document has neither: the click has hit, and loaded it.
const HAS_MISSED: &str = "removeEventListener('click', window.judge, true), window.missed === true";

/// A laptop and a phone.
pub const SCREENS: [(u32, u32); 2] = [(1280, 800), (360, 740)];

/// Given a selector, returns its element's text if all of that is on the screen, and not covered.
const SEEN: &str = "(selector) => {
    const element = document.querySelector(selector);
    if (!element) return null;
    const {left, right, top, bottom} = element.getBoundingClientRect();
    const corners = [[left + 2, top + 2], [right - 2, bottom - 2]];
    return corners.every(([x, y]) => element.contains(document.elementFromPoint(x, y))) ? element.innerText : null;
}";

/// Given a pattern, keeps the requests whose paths match it in `held`, until `release()` sends them.
const HOLD: &str = "(pattern) => {
    const real = window.fetch;
    window.held = [];
    window.fetch = (path, options) => new RegExp(pattern).test(path)
        ? new Promise((done, fail) => held.push({method: options.method, fail, send: () => done(real(path, options))}))
        : real(path, options);
    window.release = () => (window.fetch = real, held.forEach(({send}) => send()));
}";

/// The directory for screenshots of the documents' pages, if they are wanted.
pub fn pictures() -> Option<OsString> {
    std::env::var_os(SCREENSHOTS)
}

type Waiting = Arc<Mutex<HashMap<u64, oneshot::Sender<Result<Value, String>>>>>;

/// One page in its own browser. Dropping it ends the browser.
pub struct Page {
    commands: tokio::sync::Mutex<ChildStdin>,
    waiting: Waiting,
    events: Arc<Mutex<Vec<Value>>>,
    last_id: AtomicU64,
    session: String,
    _child: Child,
    _folder: TempDir,
}

impl Page {
    /// Opens an empty page of the usual size.
    pub async fn open() -> Self {
        require(PROGRAM, "chromium");
        let folder = tempfile::Builder::new().prefix("evenkeel-chromium-").tempdir().unwrap();
        let mut command = tokio::process::Command::new("sh");
        command.args(["-c", ON_PIPES, PROGRAM]);
        command.arg(format!("--user-data-dir={}", folder.path().display()));
        if rustix::process::geteuid().is_root() {
            // Its sandbox refuses to run as root. The browser shows nothing but what this repository serves.
            command.arg("--no-sandbox");
        }
        // The browser's socket is in `TMPDIR`.
        command.args(ARGUMENTS).env("HOME", folder.path()).env("TMPDIR", folder.path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        let (commands, answers) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let (waiting, events) = (Waiting::default(), Arc::<Mutex<Vec<Value>>>::default());
        tokio::spawn(listen(answers, Arc::clone(&waiting), Arc::clone(&events)));
        let mut page = Self {
            commands: tokio::sync::Mutex::new(commands),
            waiting,
            events,
            last_id: AtomicU64::new(0),
            session: String::new(),
            _child: child,
            _folder: folder,
        };
        // The browser may answer before it has opened its page.
        let target = wait_until("the browser's page", async || {
            let targets = page.try_call("Target.getTargets", json!({})).await?;
            let mut all = targets["targetInfos"].as_array().into_iter().flatten();
            all.find(|target| target["type"] == "page").cloned().ok_or_else(|| targets.to_string())
        })
        .await;
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        let attached = page.call("Target.attachToTarget", attach).await;
        page.session = attached["sessionId"].as_str().unwrap().to_owned();
        for domain in ["Page", "Runtime", "Log", "Network", "Accessibility"] {
            page.call(&format!("{domain}.enable"), json!({})).await;
        }
        page.size(1280, 860).await;
        page
    }

    async fn call(&self, method: &str, params: Value) -> Value {
        self.try_call(method, params).await.unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    async fn try_call(&self, method: &str, params: Value) -> Result<Value, String> {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let mut message = json!({"id": id, "method": method, "params": params});
        if !self.session.is_empty() {
            message["sessionId"] = self.session.clone().into();
        }
        let (answer, answered) = oneshot::channel();
        self.waiting.lock().insert(id, answer);
        let mut bytes = message.to_string().into_bytes();
        bytes.push(0);
        self.commands.lock().await.write_all(&bytes).await.map_err(|error| error.to_string())?;
        match tokio::time::timeout(WAIT_TIMEOUT, answered).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err("the browser has ended".to_owned()),
            Err(_) => Err(format!("no answer in {WAIT_TIMEOUT:?}")),
        }
    }

    // ---- navigating and reading

    /// Navigates to an address, which may be that of another view of the same document.
    pub async fn go(&self, url: &str) {
        let gone = self.call("Page.navigate", json!({"url": url})).await;
        assert!(gone.get("errorText").is_none(), "{url}: {gone}");
    }

    /// Runs this script in every document, before the document's own.
    pub async fn prepare(&self, script: &str) {
        self.call("Page.addScriptToEvaluateOnNewDocument", json!({"source": script})).await;
    }

    /// The value of a JavaScript expression. A promise is awaited.
    pub async fn value(&self, expression: &str) -> Value {
        self.try_value(expression).await.unwrap_or_else(|error| panic!("{expression}: {error}"))
    }

    async fn try_value(&self, expression: &str) -> Result<Value, String> {
        let params = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        let mut evaluated = self.try_call("Runtime.evaluate", params).await?;
        match evaluated.get("exceptionDetails") {
            Some(details) => Err(details.to_string()),
            None => Ok(evaluated["result"]["value"].take()),
        }
    }

    /// Waits until this holds for an element's text.
    pub async fn until(&self, selector: &str, what: &str, holds: impl Fn(&str) -> bool) -> String {
        wait_until(&format!("{selector}: {what}"), async || {
            // The document may be replaced meanwhile.
            let found =
                self.try_value(&format!("document.querySelector({})?.innerText", json!(selector))).await;
            match found.as_ref().map(Value::as_str) {
                Ok(Some(text)) if holds(text) => Ok(text.to_owned()),
                _ => Err(format!("{found:?}")),
            }
        })
        .await
    }

    /// Goes to another address of the same document, and waits until the console has shown it.
    pub async fn show(&self, hash: &str) {
        let shown = format!(
            "new Promise((done) => {{
                addEventListener('hashchange', () => done(), {{once: true}});
                location.hash === {0} ? done() : location.hash = {0};
            }})",
            json!(hash)
        );
        self.value(&shown).await;
    }

    /// Waits until an element's text contains this.
    pub async fn until_contains(&self, selector: &str, part: &str) -> String {
        self.until(selector, part, |text| text.contains(part)).await
    }

    /// Waits until an element with this text can be read without scrolling.
    pub async fn until_seen(&self, selector: &str, part: &str) {
        wait_until(&format!("{selector} on the screen: {part}"), async || {
            match self.try_value(&format!("({SEEN})({})", json!(selector))).await? {
                Value::String(text) if text.contains(part) => Ok(()),
                other => Err(other.to_string()),
            }
        })
        .await;
    }

    /// Holds back the page's requests whose paths match this regular expression.
    pub async fn hold(&self, pattern: &str) {
        self.value(&format!("({HOLD})({})", json!(pattern))).await;
    }

    pub async fn release(&self) {
        self.value("release()").await;
    }

    /// Waits until an expression is true.
    pub async fn until_true(&self, expression: &str) {
        wait_until(expression, async || match self.try_value(expression).await {
            Ok(Value::Bool(true)) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }

    // ---- mouse and keyboard

    /// Clicks the middle of an element, once it is there, enabled and not covered.
    pub async fn click(&self, selector: &str) {
        wait_until(&format!("{selector} to be clicked"), async || self.try_click(selector).await).await;
    }

    /// Clicks a button until an expression is true. The request that it sends may be refused on a busy
    /// machine, so it is clicked again whenever it is enabled again.
    pub async fn click_until(&self, selector: &str, expression: &str) {
        wait_until(&format!("{selector} to lead to {expression}"), async || {
            if self.try_value(expression).await? == true {
                return Ok(());
            }
            self.try_click(selector).await?;
            Err("it was clicked".to_owned())
        })
        .await;
    }

    /// The same for a button that acts at once, and shows a refusal in a dialog.
    pub async fn act_until(&self, selector: &str, expression: &str) {
        self.click_until(selector, &format!("(document.querySelector('dialog')?.close(), {expression})"))
            .await;
    }

    async fn try_click(&self, selector: &str) -> Result<(), String> {
        let at = self.try_value(&format!("({AIM})({})", json!(selector))).await?;
        if !at.is_array() {
            return Err("it is not there, disabled, or covered".to_owned());
        }
        for kind in ["mousePressed", "mouseReleased"] {
            let event = json!({"type": kind, "x": at[0], "y": at[1], "button": "left", "clickCount": 1});
            self.call("Input.dispatchMouseEvent", event).await;
        }
        match self.try_value(HAS_MISSED).await {
            Ok(Value::Bool(true)) => Err("it moved away".to_owned()),
            _ => Ok(()),
        }
    }

    /// Presses a key: `Tab`, `Enter`, `Escape`, `Home`.
    pub async fn press(&self, key: &str) {
        let code = match key {
            "Tab" => 9,
            "Enter" => 13,
            "Escape" => 27,
            "Home" => 36,
            other => panic!("{other}: not a key of these stories"),
        };
        let mut down = json!({"type": "keyDown", "key": key, "code": key, "windowsVirtualKeyCode": code});
        if key == "Enter" {
            down["text"] = "\r".into();
        }
        self.call("Input.dispatchKeyEvent", down).await;
        let up = json!({"type": "keyUp", "key": key, "code": key, "windowsVirtualKeyCode": code});
        self.call("Input.dispatchKeyEvent", up).await;
    }

    pub async fn type_text(&self, text: &str) {
        self.call("Input.insertText", json!({"text": text})).await;
    }

    /// Selects an option by its value.
    pub async fn choose(&self, selector: &str, value: &str) {
        let (select, value) = (format!("document.querySelector({})", json!(selector)), json!(value));
        self.until_true(&format!("({select}.value = {value}, {select}.dispatchEvent(new Event('change')))"))
            .await;
    }

    // ---- display

    pub async fn size(&self, width: u32, height: u32) {
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size).await;
    }

    /// Tells the page that its tab is hidden, or visible again.
    pub async fn seen(&self, is_seen: bool) {
        let state = if is_seen { "visible" } else { "hidden" };
        let tell = format!(
            "Object.defineProperty(document, 'visibilityState', {{value: '{state}', configurable: true}});
            document.dispatchEvent(new Event('visibilitychange'))"
        );
        self.value(&tell).await;
    }

    pub async fn scheme(&self, scheme: &str) {
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.call("Emulation.setEmulatedMedia", json!({"features": features})).await;
    }

    /// Takes a screenshot for the documents, if screenshots are wanted.
    pub async fn picture(&self, name: &str) {
        let Some(folder) = pictures() else { return };
        let taken = self.call("Page.captureScreenshot", json!({"format": "png"})).await;
        let png = BASE64_STANDARD.decode(taken["data"].as_str().unwrap()).unwrap();
        std::fs::write(Path::new(&folder).join(format!("{name}.png")), png).unwrap();
    }

    // ---- what the browser recorded

    /// The accessibility tree, as screen readers get it.
    pub async fn accessible(&self) -> Vec<Value> {
        let mut tree = self.call("Accessibility.getFullAXTree", json!({})).await;
        let Value::Array(nodes) = tree["nodes"].take() else { panic!("no tree: {tree}") };
        nodes.into_iter().filter(|node| node["ignored"] != true).collect()
    }

    /// Errors that the page or the browser reported, except failed requests for which `expected` holds, and
    /// those answered with 503: on a busy machine any group may be without a leader for a while.
    pub fn errors(&self, expected: impl Fn(&str) -> bool) -> Vec<String> {
        let events = self.events.lock();
        let error = |event: &Value| {
            let params = &event["params"];
            match event["method"].as_str()? {
                "Runtime.exceptionThrown" => Some(params.to_string()),
                "Runtime.consoleAPICalled" if params["type"] == "error" || params["type"] == "warning" => {
                    Some(params.to_string())
                }
                "Log.entryAdded" if params["entry"]["level"] == "error" => {
                    let url = params["entry"]["url"].as_str().unwrap_or_default();
                    let is_transient = params["entry"]["text"].as_str()?.contains("status of 503");
                    let is_expected =
                        params["entry"]["source"] == "network" && (is_transient || expected(url));
                    (!is_expected).then(|| params.to_string())
                }
                _ => None,
            }
        };
        events.iter().filter_map(error).collect()
    }

    /// Every address that was requested.
    pub fn requests(&self) -> Vec<String> {
        let events = self.events.lock();
        let sent = events.iter().filter(|event| event["method"] == "Network.requestWillBeSent");
        sent.filter_map(|event| event["params"]["request"]["url"].as_str().map(str::to_owned)).collect()
    }
}

async fn listen(answers: ChildStdout, waiting: Waiting, events: Arc<Mutex<Vec<Value>>>) {
    let mut answers = BufReader::new(answers).split(0);
    while let Ok(Some(bytes)) = answers.next_segment().await {
        let Ok(mut message) = serde_json::from_slice::<Value>(&bytes) else { continue };
        let Some(id) = message["id"].as_u64() else {
            events.lock().push(message);
            continue;
        };
        if let Some(answer) = waiting.lock().remove(&id) {
            let result = match message.get("error") {
                Some(error) => Err(error.to_string()),
                None => Ok(message["result"].take()),
            };
            // The caller may have given up.
            let _ = answer.send(result);
        }
    }
    waiting.lock().clear();
}
