//! Tests `lockd console` in a real browser, with a gateway that has refused a write, and with jobs.

mod operating;

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use gateway::kinds::KINDS;
use gateway_core::config::Config;
use gateway_core::process;
use lockd::dev::DevCell;
use lockd_client::LockGuard;
use lockd_testbed::fenced::GatewayConfig;
use lockd_testbed::process::Process;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::common::binaries;

const PATIENCE: Duration = Duration::from_secs(60);

const ORDER: &str = "orders/1";

/// A lock name with HTML that the page must escape.
const NAME: &str = "orders/<img src=x onerror=document.title='taken'>";

// WebDriver key codes.
const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";
const ESCAPE: &str = "\u{e00c}";

/// Starts the command, waits for a line with the prefix `announces`, and returns the rest of it.
fn start(command: &mut Command, announces: &str) -> (Process, String) {
    let name = format!("{command:?}");
    let mut process = Process::spawn_without_log(&name, command.stdout(Stdio::piped())).unwrap();
    loop {
        let line = process.read_line(PATIENCE).unwrap();
        if let Some(rest) = line.strip_prefix(announces) {
            return (process, rest.to_owned());
        }
    }
}

/// A browser with one page, controlled by a minimal WebDriver client.
struct Browser {
    session: String,
    address: String,
    _driver: Process,
    _profile: tempfile::TempDir,
}

impl Browser {
    fn open(url: &str) -> Browser {
        let mut driver = Command::new("chromedriver");
        let announces = "ChromeDriver was started successfully on port ";
        let (driver, port) = start(driver.arg("--port=0"), announces);
        let profile = tempfile::tempdir().unwrap();
        let mut arguments = vec![
            format!("--user-data-dir={}", profile.path().display()),
            "--headless".to_owned(),
            "--disable-gpu".to_owned(),
            "--no-first-run".to_owned(),
            // Keep the browser off the internet.
            "--disable-background-networking".to_owned(),
            "--disable-component-update".to_owned(),
            "--disable-sync".to_owned(),
        ];
        if rustix::process::geteuid().is_root() {
            // Chrome's sandbox does not work for root.
            arguments.push("--no-sandbox".to_owned());
        }
        let mut browser = Browser {
            session: "/session".to_owned(),
            address: format!("127.0.0.1:{}", port.trim_end_matches('.')),
            _driver: driver,
            _profile: profile,
        };
        let options = json!({ "goog:chromeOptions": { "args": arguments } });
        let wanted = json!({ "capabilities": { "alwaysMatch": options } });
        let opened = browser.ask("", &wanted);
        browser.session += &format!("/{}", opened["sessionId"].as_str().unwrap());
        browser.ask("/url", &json!({ "url": url }));
        browser
    }

    /// Sends a WebDriver request, and returns the response's status line and body.
    fn send(&self, method: &str, command: &str, body: &str) -> io::Result<(String, String)> {
        let (path, length) = (&self.session, body.len());
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        write!(
            stream,
            "{method} {path}{command} HTTP/1.1\r\nhost: localhost\r\n\
             content-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
        )?;
        // The WebDriver server leaves the connection open, so read the response by its content
        // length.
        let mut answer = BufReader::new(stream);
        let (mut status, mut length) = (String::new(), 0);
        answer.read_line(&mut status)?;
        for line in answer.by_ref().lines() {
            let line = line?.to_lowercase();
            match line.split_once(':') {
                Some(("content-length", bytes)) => length = bytes.trim().parse().unwrap(),
                None => break,
                _ => {}
            }
        }
        let mut body = String::new();
        answer.take(length).read_to_string(&mut body)?;
        Ok((status, body))
    }

    fn ask(&self, command: &str, parameters: &Value) -> Value {
        let answer = self.send("POST", command, &parameters.to_string());
        let (status, body) = answer.unwrap();
        assert!(status.contains(" 200 "), "{command}: {status}{body}");
        let mut body: Value = serde_json::from_str(&body).unwrap();
        body["value"].take()
    }

    /// Runs a JavaScript function body in the page, and returns its result.
    fn run(&self, script: &str) -> Value {
        self.ask("/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Waits until a JavaScript condition is true in the page.
    fn wait_until(&self, condition: &str) {
        let start = Instant::now();
        while self.run(&format!("return {condition}")) != true {
            let shown = self.run("return document.body.innerText");
            assert!(start.elapsed() < PATIENCE, "{condition}\n{shown}");
            sleep(Duration::from_millis(20));
        }
    }

    /// Waits until a part of the page has this text.
    fn wait_for(&self, part: &str, text: &str) {
        self.wait_until(&format!(
            "document.getElementById({part:?}).textContent.includes({text:?})"
        ));
    }

    /// Presses Tab until the element with this text has the focus, and returns the JavaScript
    /// condition that tests for that focus.
    fn tab_to(&self, text: &str) -> String {
        let focused = format!("document.activeElement.textContent === {text:?}");
        let tabs = (0..20).take_while(|_| self.run(&format!("return {focused}")) != true);
        tabs.for_each(|_| self.press(TAB));
        self.wait_until(&focused);
        focused
    }

    /// Presses keys, which go to the element that has the focus.
    fn press(&self, keys: &str) {
        let press = |key: char| {
            ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key.to_string() }))
        };
        let keys: Vec<Value> = keys.chars().flat_map(press).collect();
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": keys });
        self.ask("/actions", &json!({ "actions": [keyboard] }));
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Delete the WebDriver session, or the browser would outlive its driver.
        let _ = self.send("DELETE", "", "");
    }
}

fn put(address: &str, ticket: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(
        stream,
        "PUT /kv/{ORDER} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 2\r\n\
         Fencing-Token: {ticket}\r\n\r\nhi"
    )
    .unwrap();
    io::read_to_string(stream).unwrap()
}

async fn acquire(config: PathBuf, lock: &str) -> LockGuard {
    let client = lockd_client::Client::builder().config_file(&config);
    let client = client.unwrap().connect().await.unwrap();
    client.lock(lock).acquire().await.unwrap()
}

/// Starts a gateway with an embedded store, and makes it refuse a stale write. Also returns the
/// holder whose ticket it has admitted.
async fn gateway_that_refused(cell: &DevCell, dir: &Path) -> (JoinHandle<()>, LockGuard) {
    let settings = "listen = '127.0.0.1:0'\nmetrics = 'unix:metrics'\nstore.data = 'store'";
    let settings = GatewayConfig::parse(settings).with_cell(&cell.gateway_config());
    let file = settings.write(dir);
    let config = Config::load(&file, KINDS).unwrap();
    let (address, serving) = process::bind(&config).await.unwrap();
    let (address, serving) = (address.to_string(), tokio::spawn(serving));
    let earlier = acquire(cell.client_config(), ORDER).await;
    let stale = earlier.ticket().unwrap().to_string();
    earlier.release().await.unwrap();
    let holder = acquire(cell.client_config(), ORDER).await;
    let written = put(&address, &holder.ticket().unwrap().to_string());
    assert!(written.starts_with("HTTP/1.1 204"), "{written}");
    let refused = put(&address, &stale);
    assert!(refused.contains("FN001"), "{refused}");
    (serving, holder)
}

/// Checks that an accident which two gateways report is listed once, with the client's address.
fn check_merging_of_accidents(browser: &Browser) {
    let record = |side: &str, token: Option<&str>, newer: &str, time: u64| {
        let client = (side == "holder").then_some("10.0.0.7:1");
        json!({ "lock": "a", "outcome": "ended", "side": side, "client": client,
                "token": token, "newer_token": newer, "time": time })
    };
    let gateways = json!([
        { "fenced_out": [record("holder", Some("5"), "7", 30)] },
        { "fenced_out": [record("successor", None, "9", 20), record("successor", None, "7", 10)] },
        { "fenced_out": [record("successor", Some("5"), "7", 10)] },
        { "fenced_out": null },
    ]);
    let merged = [
        record("successor", None, "9", 20),
        record("holder", Some("5"), "7", 10),
    ];
    let listed = browser.run(&format!("return accidents({gateways})"));
    assert_eq!(listed, json!(merged));
}

/// Runs jobs, and checks the order of their rows and the words and colours of their strips.
fn check_strips_of_runs(browser: &Browser, cell: &DevCell) {
    browser.wait_until("find('scheduled').hidden");
    let troubled = format!("{NAME}/job");
    for (job, rest, code) in [
        ("backup", "-- true", 0),
        (troubled.as_str(), "-- true", 0),
        (troubled.as_str(), "-- false", 1),
    ] {
        let mut once = Command::new(binaries().join("lockd"));
        once.args(["once", job, "--every", "90m", "--again", "--config"]);
        once.arg(cell.client_config()).args(rest.split(' '));
        assert_eq!(once.status().unwrap().code(), Some(code));
    }
    browser.wait_for("job-count", "1 of 2 in trouble");
    let rows = "return [...find('jobs').tBodies[0].rows]
                    .map(row => [...row.cells].slice(0, 3).map(cell => cell.textContent.trim()))";
    let first = [troubled.as_str(), "failed (exit code 1)", "failed ok"];
    assert_eq!(browser.run(rows), json!([first, ["backup", "ok", "ok"]]));
    browser.wait_for("jobs", "1 h 30 min");
    let durations = "return [period(90061e3), span(90061e3), span(61500), span(1500), span(0)]";
    let words = json!(["1 d 1 h 1 min 1 s", "1 d 1 h", "1 min 1 s", "1 s", "0 ms"]);
    assert_eq!(browser.run(durations), words);
    let colours = "return new Set([...document.querySelectorAll('.run')]
                       .map(run => getComputedStyle(run).backgroundColor)).size";
    assert_eq!(browser.run(colours), 2);
    let marks = "return [...document.querySelectorAll('.run')]
                     .map(run => getComputedStyle(run, '::after').content.includes('close'))";
    assert_eq!(browser.run(marks), json!([true, false, false]));
    let gap =
        "return stripLabels({ troubles: [], runs: [{ result: 'lost', gap_before_ms: 12e4 }] })";
    assert!(browser.run(gap)[1][0].to_string().contains("no run for 2"));
    for (result, login, word) in [
        ("succeeded", "used", "ok"),
        ("succeeded", "unused", "unfenced"),
        ("timed_out", "unused", "timed out"),
        ("lost", "unknown", "lost"),
        ("running", "unknown", "hung?"),
    ] {
        let run = json!({ "result": result, "login": login });
        let label = format!("return runLabel({{ troubles: ['overlong'] }}, {run})[0]");
        assert_eq!(browser.run(&label), word);
    }
    let finished = "return runLabel({ troubles: [] },
                        { result: 'lost', attempt: 2, finished_later: true }).slice(0, 2)";
    let label = json!(["lost (attempt 2)", "finished"]);
    assert_eq!(browser.run(finished), label);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_breaks_a_lock_by_keyboard_in_a_browser() {
    let cell = DevCell::start(None).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (gateway, fenced) = gateway_that_refused(&cell, dir.path()).await;
    let holder = acquire(cell.client_config(), NAME).await;
    let config = cell.client_config();
    let waiter = tokio::spawn(async move { acquire(config, NAME).await });
    let metrics = format!("unix:{}", dir.path().join("metrics").display());
    let mut console = Command::new(binaries().join("lockd"));
    console.args(["console", "--gateway", &metrics, "--config"]);
    let (_console, url) = start(console.arg(cell.operator_config()), "open ");
    let browser = Browser::open(&url);

    browser.wait_for("state", "leads");
    browser.wait_for("locks", NAME);
    browser.wait_for("fences", ORDER);
    browser.wait_for("refusals", "FN001");
    browser.wait_for("refusals", "was shown with token");
    let cells = |table: &str, row: usize| {
        format!("[...find({table:?}).tBodies[0].rows[{row}].cells].map(cell => cell.textContent)")
    };
    let admitted = browser.run(&format!("return {}", cells("locks", 0)));
    assert_eq!([&admitted[0], &admitted[1]], [ORDER, "admitted"]);
    assert!(admitted[3].to_string().contains("127.0.0.1:"), "{admitted}");
    let accident = browser.run(&format!("return {}", cells("accidents", 0)));
    let tokens = [fenced.token().0 - 1, fenced.token().0].map(|token| token.to_string());
    let found = [&accident[1], &accident[2], &accident[3]];
    assert_eq!(found, [ORDER, &tokens[0], &tokens[1]]);
    check_merging_of_accidents(&browser);
    browser.wait_until(&format!(
        "{}[1] === 'not admitted: no ticket?'",
        cells("locks", 1)
    ));
    let hints = browser.run("return document.querySelectorAll('#locks .hint').length");
    assert_eq!(hints, 1);

    let focused = browser.tab_to(NAME);
    browser.press(ENTER);
    browser.wait_for("queue", "waits, 1.");
    browser.press("it hangs");
    browser.press(TAB);
    // Press Space to tick the console's "At once" checkbox for breaking the lock.
    browser.press(" ");
    browser.tab_to("Choose");
    browser.press(ENTER);
    browser.tab_to(&format!("Break token {}", holder.token()));
    browser.press(ENTER);
    browser.wait_for("said", "has lost the lock");
    let next = waiter.await.unwrap();
    assert!(next.token() > holder.token());
    browser.press(ESCAPE);
    browser.wait_until(&focused);

    operating::check_search(&browser);
    check_strips_of_runs(&browser, &cell);
    let title = browser.run("return document.title");
    assert_eq!(title, "lockd", "a name became a part of the page");
    for (scheme, is_dark) in [("light", false), ("dark", true)] {
        browser.run(&format!(
            "document.documentElement.style.colorScheme = '{scheme}'"
        ));
        let bright = "const bright = colour => colour.match(/\\d+/g)[0] > 127;
                      const { color, backgroundColor } = getComputedStyle(document.body);
                      return [bright(color), bright(backgroundColor)]";
        assert_eq!(browser.run(bright), json!([is_dark, !is_dark]), "{scheme}");
    }
    browser.ask("/window/rect", &json!({ "width": 500, "height": 800 }));
    browser.wait_until("innerWidth <= 500 && document.documentElement.scrollWidth <= innerWidth");
    gateway.abort();
}
