//! A real browser on its own host, controlled through W3C WebDriver.
//!
//! Tests must use it only as a user would: by clicking, typing and reading.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::error::{Context, Result, RigError};
use crate::hosts::Host;
use crate::process::{output, wait_until};

const PORT: u16 = 9515;
/// How long anything may take to appear. Tests never assert how fast a page is.
const PATIENCE: Duration = Duration::from_secs(60);
/// Key of an element in the driver's answers.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";
/// What the driver says of an element that is gone.
const STALE: &str = "stale element reference";
const FLAGS: [&str; 6] = [
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--window-size=1280,900",
];

/// A browser window. It ends with its host at the latest.
pub struct Browser {
    driver: Child,
    address: String,
    session: String,
}

impl Browser {
    /// Opens one on this host.
    pub fn open(host: &Host) -> Result<Self> {
        // The link gets its address of IPv6 a second or two after it is up, and a browser drops
        // every request when addresses change.
        wait_until("the network of the host has settled", PATIENCE, || {
            let link = output(host.command("ip").args(["address", "show", "dev", "eth0"]))?;
            Ok((link.contains("state UP") && !link.contains("tentative")).then_some(()))
        })?;
        let mut command = host.command("chromedriver");
        command.args([
            format!("--port={PORT}"),
            "--allowed-ips=".to_owned(),
            "--allowed-origins=*".to_owned(),
        ]);
        let command = command.stdin(Stdio::null()).stdout(Stdio::null());
        let driver = command
            .spawn()
            .cannot("start chromedriver; tests/setup/packages installs it")?;
        let mut browser = Self {
            driver,
            address: format!("{}:{PORT}", host.address()),
            session: String::new(),
        };
        wait_until("the driver of the browser answers", PATIENCE, || {
            Ok(browser.send("GET", "/status", &Value::Null).ok())
        })?;
        let wanted = json!({ "capabilities": { "alwaysMatch": {
            "acceptInsecureCerts": true,
            "goog:loggingPrefs": { "browser": "ALL" },
            "goog:chromeOptions": { "args": FLAGS },
        }}});
        let session = browser.send("POST", "/session", &wanted)?;
        let id = session["sessionId"].as_str();
        browser.session = id
            .ok_or_else(|| RigError::new(format!("the browser did not start: {session}")))?
            .to_owned();
        Ok(browser)
    }

    /// Goes to an address.
    pub fn go(&self, address: &str) -> Result<()> {
        self.call("POST", "/url", &json!({ "url": address }))
            .map(drop)
    }

    /// Presses the Back button.
    pub fn back(&self) -> Result<()> {
        self.call("POST", "/back", &json!({})).map(drop)
    }

    /// Where it is.
    pub fn address(&self) -> Result<String> {
        let address = self.call("GET", "/url", &Value::Null)?;
        Ok(address.as_str().unwrap_or_default().to_owned())
    }

    /// Clicks on the first element that this CSS selector finds, once there is one.
    pub fn click(&self, selector: &str) -> Result<()> {
        self.with(selector, |element| {
            self.call("POST", &format!("{element}/click"), &json!({}))
        })
        .map(drop)
    }

    /// Writes into a field, in place of what it holds.
    pub fn write(&self, selector: &str, text: &str) -> Result<()> {
        self.with(selector, |element| {
            self.call("POST", &format!("{element}/clear"), &json!({}))?;
            let text = json!({ "text": text });
            self.call("POST", &format!("{element}/value"), &text)
        })
        .map(drop)
    }

    /// Shows pages as a screen of this width does, in CSS pixels.
    pub fn set_width(&self, width: u32) -> Result<()> {
        let screen =
            json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        let command = json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": screen });
        self.call("POST", "/goog/cdp/execute", &command).map(drop)
    }

    /// By how many pixels the page is wider than the screen.
    pub fn overflow(&self) -> Result<u64> {
        let script =
            "const page = document.documentElement; return page.scrollWidth - page.clientWidth";
        let pixels = self.call(
            "POST",
            "/execute/sync",
            &json!({ "script": script, "args": [] }),
        )?;
        pixels
            .as_u64()
            .ok_or_else(|| RigError::new(format!("{pixels} is not a width")))
    }

    /// Answers the question that a page asks with yes.
    pub fn agree(&self) -> Result<()> {
        self.call("POST", "/alert/accept", &json!({})).map(drop)
    }

    /// What an element says.
    pub fn text(&self, selector: &str) -> Result<String> {
        let text = self.with(selector, |element| {
            self.call("GET", &format!("{element}/text"), &Value::Null)
        })?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// Waits until an element says this.
    pub fn wait_text(&self, selector: &str, wanted: &str) -> Result<()> {
        let found = wait_until("the page says it", PATIENCE, || {
            // The page may be drawn again while it is read.
            let said = self.text(selector).unwrap_or_default();
            std::thread::sleep(Duration::from_millis(100));
            Ok(said.contains(wanted).then_some(()))
        });
        found.map_err(|error| self.at_page(&format!("{selector} never said {wanted:?}: {error}")))
    }

    /// An error with what a person would see instead.
    fn at_page(&self, what: &str) -> RigError {
        let address = self.address().unwrap_or_default();
        let script = json!({ "script": "return document.body.innerText", "args": [] });
        let shown = self.call("POST", "/execute/sync", &script);
        let shown = shown.map_or_else(|error| error.to_string(), |text| text.to_string());
        let complaints = self.complaints().unwrap_or_default();
        RigError::new(format!("{address}: {what}\n{shown}\n{complaints:?}"))
    }

    /// What the page did wrong, in the browser's eyes: scripts that failed, files that its policy
    /// forbids.
    pub fn complaints(&self) -> Result<Vec<String>> {
        let log = self.call("POST", "/se/log", &json!({ "type": "browser" }))?;
        let lines = log.as_array().into_iter().flatten();
        let severe = lines.filter(|line| line["level"] == "SEVERE");
        Ok(severe.map(|line| line["message"].to_string()).collect())
    }

    /// Does something to the first element that a selector finds, once there is one; again if its
    /// page was drawn again meanwhile.
    fn with(&self, selector: &str, act: impl Fn(&str) -> Result<Value>) -> Result<Value> {
        let wanted = json!({ "using": "css selector", "value": selector });
        wait_until(&format!("the page has {selector}"), PATIENCE, || {
            let found = self.call("POST", "/element", &wanted).unwrap_or_default();
            let Some(element) = found[ELEMENT].as_str() else {
                return Ok(None);
            };
            match act(&format!("/element/{element}")) {
                Err(error) if error.to_string().contains(STALE) => Ok(None),
                done => done.map(Some),
            }
        })
        .map_err(|error| self.at_page(&error.to_string()))
    }

    fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        self.send(method, &format!("/session/{}{path}", self.session), body)
    }

    fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let mut stream =
            TcpStream::connect(&self.address).cannot("reach the driver of the browser")?;
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.address,
            body.len()
        );
        stream
            .write_all(request.as_bytes())
            .cannot("ask the driver of the browser")?;
        let mut answer = Vec::new();
        let mut part = [0; 16 * 1024];
        // The driver need not close the connection.
        let body = loop {
            let read = stream
                .read(&mut part)
                .cannot("hear the driver of the browser")?;
            answer.extend_from_slice(part.get(..read).unwrap_or_default());
            if let Some(body) = whole_body(&answer) {
                break body;
            }
            if read == 0 {
                return Err(RigError::new("the driver of the browser left"));
            }
        };
        let answer: Value = serde_json::from_slice(body).cannot("read the driver's answer")?;
        let value = &answer["value"];
        match value["error"].as_str() {
            Some(error) => Err(RigError::new(format!(
                "{path}: {error}: {}",
                value["message"]
            ))),
            None => Ok(value.clone()),
        }
    }
}

/// The body of an answer once it is there in full.
fn whole_body(answer: &[u8]) -> Option<&[u8]> {
    let head = answer.windows(4).position(|end| end == b"\r\n\r\n")?;
    let lines = std::str::from_utf8(answer.get(..head)?).ok()?.lines();
    let mut fields = lines.filter_map(|line| line.split_once(':'));
    let (_, length) = fields.find(|(name, _)| name.eq_ignore_ascii_case("content-length"))?;
    let length: usize = length.trim().parse().ok()?;
    answer.get(head + 4..head + 4 + length)
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.call("DELETE", "", &Value::Null);
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
