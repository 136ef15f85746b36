//! Chromium without a window, for tests of a page.
//!
//! Tests drive it with the developer tools protocol over two pipes (`--remote-debugging-pipe`), so it needs no port and
//! no web socket. Each message is JSON followed by a zero byte. Console errors and policy violations are recorded.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::timeout;

use crate::lab::Lab;
use crate::process::Process;

const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

/// A browser with one page.
#[derive(Debug)]
pub struct Browser {
    process: Process,
    requests: File,
    responses: UnboundedReceiver<Value>,
    last_id: u64,
    session: Option<String>,
    console_errors: Vec<String>,
}

/// The part of `Input.dispatchKeyEvent` that names a key.
fn key_event(name: &str) -> Value {
    let code = match name {
        "Enter" => 13,
        "Escape" => 27,
        "ArrowLeft" => 37,
        "ArrowUp" => 38,
        "ArrowRight" => 39,
        "ArrowDown" => 40,
        "Tab" => 9,
        _ => 0,
    };
    let mut event = json!({"key": name, "windowsVirtualKeyCode": code});
    if name == "Enter" {
        event["text"] = "\r".into();
    } else if name.chars().count() == 1 {
        event["text"] = name.into();
    }
    event
}

impl Browser {
    /// Starts one in a namespace of the lab, with an empty page.
    pub async fn start(lab: &Lab, ns: &str) -> Result<Self> {
        let directory = lab.log_dir().join("browser");
        std::fs::create_dir_all(&directory)?;
        let [requests, responses] = ["orders", "answers"].map(|name| directory.join(name));
        for pipe in [&requests, &responses] {
            mkfifo(pipe, Mode::S_IRUSR | Mode::S_IWUSR).with_context(|| format!("making {}", pipe.display()))?;
        }
        // Open in both directions, so that neither end waits for the other (fifo(7)).
        let open = |path: &Path| File::options().read(true).write(true).open(path);
        let (request_pipe, response_pipe) = (open(&requests)?, open(&responses)?);

        let profile = format!("--user-data-dir={}", directory.join("profile").display());
        let script = format!(
            "exec chromium \"$@\" 3<'{}' 4>'{}'",
            requests.display(),
            responses.display()
        );
        let argv = [
            "sh",
            "-c",
            &script,
            "chromium",
            "--headless",
            "--remote-debugging-pipe",
            // The lab's programs are root.
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--disable-component-update",
            "--no-first-run",
            "--hide-scrollbars",
            &profile,
            "about:blank",
        ];
        let home = directory.display().to_string();
        let process = lab.start_process(ns, "chromium", argv, &[("HOME", &home)])?;

        let (tx, responses) = unbounded_channel();
        std::thread::Builder::new()
            .name("chromium".to_owned())
            .spawn(move || {
                let mut response_pipe = BufReader::new(response_pipe);
                let mut message = Vec::new();
                while response_pipe.read_until(0, &mut message).is_ok_and(|length| length > 0) {
                    message.pop();
                    if let Ok(value) = serde_json::from_slice(&message)
                        && tx.send(value).is_err()
                    {
                        return;
                    }
                    message.clear();
                }
            })
            .context("starting a thread")?;

        let mut browser = Self {
            process,
            requests: request_pipe,
            responses,
            last_id: 0,
            session: None,
            console_errors: Vec::new(),
        };

        let target = browser
            .call_devtools("Target.createTarget", json!({"url": "about:blank"}))
            .await?;
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        let attached = browser.call_devtools("Target.attachToTarget", attach).await?;
        browser.session = attached["sessionId"].as_str().map(ToOwned::to_owned);

        for domain in ["Runtime.enable", "Log.enable", "Page.enable"] {
            browser.call_devtools(domain, json!({})).await?;
        }
        Ok(browser)
    }

    /// Calls a method of the protocol and returns its result.
    pub async fn call_devtools(&mut self, method: &str, parameters: Value) -> Result<Value> {
        self.last_id += 1;
        let id = self.last_id;
        let mut request = json!({"id": id, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone().into();
        }
        let mut bytes = serde_json::to_vec(&request)?;
        bytes.push(0);
        self.requests.write_all(&bytes)?;

        loop {
            let response = timeout(RESPONSE_TIMEOUT, self.responses.recv()).await;
            let Ok(Some(response)) = response else {
                self.process.ensure_running()?;
                bail!("chromium does not answer {method}:\n{}", self.process.log());
            };
            self.record_console_error(&response);
            if response["id"] == id {
                let error = &response["error"];
                ensure!(error.is_null(), "{method}: {error}");
                return Ok(response["result"].clone());
            }
        }
    }

    fn record_console_error(&mut self, message: &Value) {
        let params = &message["params"];
        let error = match message["method"].as_str() {
            Some("Runtime.exceptionThrown") => &params["exceptionDetails"],
            Some("Log.entryAdded") if params["entry"]["level"] != "info" => &params["entry"],
            Some("Runtime.consoleAPICalled")
                if ["error", "warning", "assert"].contains(&params["type"].as_str().unwrap_or("")) =>
            {
                &params["args"]
            }
            _ => return,
        };
        self.console_errors.push(error.to_string());
    }

    /// The page's errors, warnings, exceptions and policy violations so far.
    pub async fn console_errors(&mut self) -> Result<Vec<String>> {
        // All earlier messages have arrived with this response.
        self.evaluate("1").await?;
        Ok(self.console_errors.clone())
    }

    pub async fn open(&mut self, url: &str) -> Result<()> {
        let opened = self.call_devtools("Page.navigate", json!({"url": url})).await?;
        ensure!(opened["errorText"].is_null(), "{url}: {opened}");
        Ok(())
    }

    /// Reloads the page, and waits until the old one is gone.
    pub async fn reload(&mut self) -> Result<()> {
        self.evaluate("window.isOldPage = true").await?;
        self.call_devtools("Page.reload", json!({})).await?;
        self.wait_for("!window.isOldPage && document.readyState === 'complete'")
            .await
    }

    /// The value of an expression in the page; a promise is waited for.
    pub async fn evaluate(&mut self, expression: &str) -> Result<Value> {
        let parameters = json!({"expression": expression, "awaitPromise": true, "returnByValue": true});
        let result = self.call_devtools("Runtime.evaluate", parameters).await?;
        let exception = &result["exceptionDetails"];
        ensure!(exception.is_null(), "{expression}: {exception}");
        Ok(result["result"]["value"].clone())
    }

    /// Waits until an expression is true.
    pub async fn wait_for(&mut self, expression: &str) -> Result<()> {
        let deadline = tokio::time::Instant::now() + RESPONSE_TIMEOUT;
        loop {
            // A page that is being loaded may have none of it.
            let result = self.evaluate(expression).await;
            if matches!(result, Ok(Value::Bool(true))) {
                return Ok(());
            }
            if tokio::time::Instant::now() > deadline {
                let text = self.evaluate("document.body.innerText").await?;
                bail!(
                    "not true: {expression} ({result:?})\n{text}\n{:#?}",
                    self.console_errors
                );
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Clicks the first element that matches a selector. It must not be covered.
    pub async fn click(&mut self, selector: &str) -> Result<()> {
        let script = format!(
            "(() => {{ const it = document.querySelector({selector:?}); if (!it) return null;
               it.scrollIntoView({{block: 'center', inline: 'center'}}); const box = it.getBoundingClientRect();
               const [x, y] = [box.left + box.width / 2, box.top + box.height / 2];
               const hit = document.elementFromPoint(x, y);
              return {{x, y, isHit: it.contains(hit) || hit?.contains(it) === true}}; }})()"
        );

        let position = self.evaluate(&script).await?;
        ensure!(position["isHit"] == true, "{selector} cannot be clicked: {position}");
        for kind in ["mousePressed", "mouseReleased"] {
            let event =
                json!({"type": kind, "x": position["x"], "y": position["y"], "button": "left", "clickCount": 1});
            self.call_devtools("Input.dispatchMouseEvent", event).await?;
        }
        Ok(())
    }

    pub async fn press_key(&mut self, name: &str) -> Result<()> {
        for kind in ["keyDown", "keyUp"] {
            let mut event = key_event(name);
            event["type"] = kind.into();
            self.call_devtools("Input.dispatchKeyEvent", event).await?;
        }
        Ok(())
    }

    /// Types a text where the focus is.
    pub async fn type_text(&mut self, text: &str) -> Result<()> {
        self.call_devtools("Input.insertText", json!({"text": text}))
            .await
            .map(drop)
    }

    /// Sets the window's width and its color scheme, `light` or `dark`.
    pub async fn set_viewport(&mut self, width: u32, scheme: &str) -> Result<()> {
        let size = json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
        self.call_devtools("Emulation.setDeviceMetricsOverride", size).await?;
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.call_devtools("Emulation.setEmulatedMedia", media).await.map(drop)
    }

    /// Saves a screenshot of the page or the window to the directory `E2E_SCREENSHOTS`, if that is set.
    pub async fn save_screenshot(&mut self, name: &str, is_full_page: bool) -> Result<()> {
        let Some(directory) = std::env::var_os("E2E_SCREENSHOTS") else {
            return Ok(());
        };
        if is_full_page {
            self.evaluate("scrollTo(0, 0)").await?;
        }
        let parameters = json!({"format": "png", "captureBeyondViewport": is_full_page});
        let screenshot = self.call_devtools("Page.captureScreenshot", parameters).await?;
        let path = Path::new(&directory).join(format!("{name}.base64"));
        std::fs::write(path, screenshot["data"].as_str().context("no picture")?)?;
        Ok(())
    }
}
