//! The page never shows old data as current, and says truly what a break has done.

use std::process::Command;

use lockd::dev::DevCell;
use lockd_testbed::process::Process;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::{Browser, ENTER, ESCAPE, ORDER, PATIENCE, acquire, start};
use crate::common::binaries;

const NOTE: &str = "find('locks').parentElement.dataset.note";

fn console(cell: &DevCell) -> (Process, String) {
    let mut console = Command::new(binaries().join("lockd"));
    console.args(["console", "--config"]);
    start(console.arg(cell.operator_config()), "open ")
}

impl Browser {
    /// Clicks the button with this text in a part of the page, once there is one.
    fn click(&self, part: &str, text: &str) {
        let button = format!(
            "[...find({part:?}).querySelectorAll('button')].find(it => it.textContent === {text:?})"
        );
        self.wait_until(&format!("!!{button}"));
        self.run(&format!("{button}.click()"));
    }

    fn search(&self, prefix: &str) {
        self.run(&format!(
            "find('prefix').value = {prefix:?}; find('prefix').oninput()"
        ));
    }

    /// Types a reason into the dialog, and sets its checkbox.
    fn fill_in(&self, reason: &str, at_once: bool) {
        self.run(&format!(
            "const {{ reason, now }} = find('break').elements;
             reason.value = {reason:?};
             if (now.checked !== {at_once}) now.click();
             reason.focus()"
        ));
    }
}

/// Checks that the search applies to locks and marks, on a page that has both for [`ORDER`].
pub(super) fn check_search(browser: &Browser) {
    for (prefix, text) in [("none/", "No lock matches."), ("orders/", ORDER)] {
        browser.search(prefix);
        for table in ["locks", "fences", "accidents"] {
            browser.wait_for(table, text);
        }
    }
    browser.search("");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_says_when_it_has_no_current_data() {
    let cell = DevCell::start(None).unwrap();
    let _holder = acquire(cell.client_config(), ORDER).await;
    let (mut console, url) = console(&cell);
    let browser = Browser::open(&format!("{url}0"));
    browser.wait_for("state", "the key");
    browser.ask("/url", &json!({ "url": url }));
    browser.wait_for("locks", ORDER);

    let pid = Pid::from_raw(console.pid().cast_signed()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    browser.wait_until(&format!("/^Outdated, as of .* UTC/.test({NOTE})"));
    browser.wait_until("find('state').className === 'bad'");
    kill_process(pid, Signal::CONT).unwrap();
    browser.wait_until(&format!("{NOTE} === '' && find('state').className === ''"));

    browser.click("locks", ORDER);
    browser.click("queue", "Choose");
    console.kill();
    browser.wait_for("state", "start lockd console again");
    browser.fill_in("it hangs", false);
    browser.press(ENTER);
    browser.wait_for("said", "may have been broken or not");

    let refusal = json!({ "code": "FN002", "lock": "", "last": 0, "observed": true });
    browser.run(&format!("showRefusals([{{ refusals: [{refusal}] }}], [])"));
    browser.wait_for("refusals", "not refused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_break_on_a_phone_is_sent_once_and_reported_truly() {
    let cell = DevCell::start(None).unwrap();
    let client = lockd_client::Client::builder().config_file(cell.client_config());
    let client = client.unwrap().label("team", "billing");
    // A broken grant lasts until its lease has ended.
    let client = client.ttl(10 * PATIENCE).connect().await.unwrap();
    let _first = client
        .lock("first")
        .owner("worker-7")
        .acquire()
        .await
        .unwrap();
    let second = client.lock("second").acquire().await.unwrap();
    let (_console, url) = console(&cell);
    let browser = Browser::open(&url);
    let phone = json!({ "width": 360, "height": 640, "deviceScaleFactor": 1, "mobile": true });
    let emulate = json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": phone });
    browser.ask("/goog/cdp/execute", &emulate);
    browser.wait_for("locks", "owner worker-7, team=billing");

    browser.click("locks", "first");
    browser.click("queue", "Choose");
    browser.fill_in("meant for the first lock", true);
    browser.wait_for("effect", "loses the lock at once");
    browser.wait_until(
        "innerWidth === 360 && [...find('lock').querySelectorAll('*')]
            .every(it => it.getBoundingClientRect().right <= innerWidth)",
    );
    browser.press(ESCAPE);
    browser.click("locks", "second");
    let form = "const { reason, now } = find('break').elements;
                return [reason.value, now.checked, find('confirm').disabled]";
    assert_eq!(browser.run(form), json!(["", false, true]));
    browser.wait_for("effect", "keeps the lock until");

    browser.click("queue", "Choose");
    browser.fill_in("  ", false);
    assert_eq!(browser.run("return find('break').checkValidity()"), false);
    let token = second.token();
    let blank = format!("return breakGrant('second', '{token}', ' ', true)");
    assert_eq!(
        browser.run(&blank)[1],
        "give a reason, for the holder and the log"
    );
    browser.fill_in("it hangs", false);
    browser.click("break", &format!("Break token {token}"));
    browser.wait_for("said", "is being broken");
    for table in ["queue", "locks"] {
        browser.wait_for(table, "being broken: it hangs");
    }

    browser.click("queue", "Choose");
    browser.fill_in("it still hangs", true);
    let double_click = "const send = fetch;
        let breaks = 0;
        fetch = (path, request) => {
            breaks += JSON.parse(request.body).ask === 'break';
            return send(path, request);
        };
        find('confirm').click();
        find('confirm').click();
        return breaks";
    assert_eq!(browser.run(double_click), 1);
    browser.wait_for("said", "has lost the lock");
    browser.wait_for("queue", "it is free");
}
