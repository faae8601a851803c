//! Inspecting a cell from the command line: owners and ages of sessions, paging, and stale reads
//! from one node when there is no quorum.

use lockd::server::config::NodeConfig;
use serde_json::{Value, json};

use crate::cli_support::{Cell, Process, Said, lockd, wait_until, with_config};
use crate::nodes::Nodes;

fn parse(said: &Said) -> Value {
    assert_eq!(said.code, 0, "{}", said.err);
    serde_json::from_str(&said.out).expect("JSON")
}

#[test]
fn listings_show_identity_labels_owner_and_age() {
    let cell = Cell::start();
    let flags = ["jobs/1", "--label", "team=billing", "--label", "host=a"];
    let _holder = cell.lock(&flags, "sleep 60");
    let _other = cell.lock(&["other", "--label", "team=reports"], "sleep 60");
    let wait = [
        "lock", "jobs/1", "--owner", "night", "--label", "host=b", "--", "true",
    ];
    let _waiter = Process::start(cell.command(&wait));
    cell.wait_for_waiters("jobs/1", 1);

    let who = parse(&cell.run(&["who", "jobs/1", "--json"]));
    let (holder, waiter) = (&who["holders"][0], &who["waiters"][0]);
    assert_eq!(holder["identity"], "client");
    assert_eq!(holder["labels"], json!({ "host": "a", "team": "billing" }));
    assert!(holder["held"]["ms"].is_u64() && holder["held"]["at_least"] == false);
    assert_eq!(waiter["owner"], "night");
    assert_eq!(waiter["labels"]["host"], "b");
    assert!(waiter["waited"]["ms"].is_u64());
    let table = cell.run(&["who", "jobs/1", "--wide"]).out;
    assert!(
        table.contains("host=a,team=billing") && table.contains("night"),
        "{table}"
    );
    assert!(table.contains(" 127.0.0.1:"), "{table}");
    let machine = format!("] on {}", lockd_runtime::os::host_name());
    let narrow = cell.run(&["who", "jobs/1"]).out;
    assert!(narrow.contains(&machine), "{narrow}");
    for listing in [&["who", "jobs/1"][..], &["sessions"], &["status"]] {
        let table = cell.run(listing).out;
        // `who` repeats a truncated description in full below its table.
        let rows = table.lines().filter(|line| !line.starts_with("session "));
        let widest = rows.map(|line| line.chars().count()).max();
        assert!(widest <= Some(80), "{table}");
    }

    let all = parse(&cell.run(&["sessions", "--json"]));
    assert_eq!(all.as_array().map(Vec::len), Some(3));
    let address = all[0]["address"].as_str().expect("it is connected");
    assert!(address.parse::<std::net::SocketAddr>().is_ok(), "{address}");
    assert!(all[0]["ttl_left_ms"].is_u64());
    let billing = ["sessions", "--label", "team=billing", "--json"];
    let billing = parse(&cell.run(&billing));
    assert_eq!(billing.as_array().map(Vec::len), Some(1));
    assert_eq!(billing[0]["session"], who["holder"]);
    let both = [
        "sessions",
        "--label",
        "team=billing",
        "--label",
        "host=b",
        "--json",
    ];
    assert_eq!(parse(&cell.run(&both)), json!([]));
}

#[test]
fn paged_listing_shows_how_to_continue() {
    let cell = Cell::start();
    let names: Vec<String> = (0..5).map(|n| format!("page/{n}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let _holder = cell.lock(&names, "sleep 60");
    let first = cell.run(&["ls", "page/", "--limit", "2"]);
    assert!(
        first.out.contains("continue with --after page/1"),
        "{}",
        first.out
    );
    let rest = parse(&cell.run(&["ls", "page/", "--after", "page/1", "--json"]));
    let rest: Vec<&Value> = rest.as_array().expect("a list").iter().collect();
    assert_eq!(rest.len(), 3);
    assert_eq!(rest[0]["lock"], "page/2");
    let last = cell.run(&["ls", "page/", "--limit", "3", "--after", "page/1"]);
    assert!(!last.out.contains("--after"), "{}", last.out);

    let _second = cell.lock(&["second"], "sleep 60");
    let one = parse(&cell.run(&["sessions", "--limit", "1", "--json"]));
    let id = one[0]["session"].as_str().expect("an id");
    let next = parse(&cell.run(&["sessions", "--after", id, "--json"]));
    assert_eq!(next.as_array().map(Vec::len), Some(1));
    assert_ne!(next[0]["session"], one[0]["session"]);
}

#[test]
fn long_queue_is_listed_in_pages() {
    let cell = Cell::start();
    let _holder = cell.lock(&["desk"], "sleep 60");
    let mut waiting = Vec::new();
    for n in 1..=3 {
        let waiter = cell.command(&["lock", "desk", "--", "true"]);
        waiting.push(Process::start(waiter));
        cell.wait_for_waiters("desk", n);
    }
    let queue = parse(&cell.run(&["who", "desk", "--json"]));
    let first = cell.run(&["who", "desk", "--limit", "2"]).out;
    let how_to_go_on = "1 holders and 3 waiters in all: continue with --skip 2";
    assert!(first.contains(how_to_go_on), "{first}");
    let rest = ["who", "desk", "--limit", "2", "--skip", "2"];
    let last = cell.run(&rest).out;
    assert!(
        last.contains("waiter 3") && !last.contains("--skip"),
        "{last}"
    );
    let last = parse(&cell.run(&[&rest[..], &["--json"]].concat()));
    assert_eq!(last["waiters"].as_array().map(Vec::len), Some(1));
    assert_eq!(
        last["waiters"][0]["session"],
        queue["waiters"][2]["session"]
    );
}

#[test]
fn invalid_label_is_named_in_a_one_line_error() {
    let cell = Cell::start();
    let wrong = |label: &str| cell.run(&["lock", "a", "--label", label, "--", "true"]);
    assert!(wrong("team").one_line(2).contains("KEY=VALUE"));
    assert!(wrong("a b=c").one_line(2).contains("the key \"a b\""));
    let long = format!("host={}", "x".repeat(200));
    assert!(wrong(&long).one_line(2).contains("label \"host\""));
}

#[test]
fn only_the_operator_breaks_a_lock() {
    let cell = Cell::start();
    let _holder = cell.lock(&["a"], "sleep 60");
    let refused = cell.run(&["break", "a", "--reason", "x"]);
    assert!(
        refused.one_line(123).contains("only an operator"),
        "{}",
        refused.err
    );
    assert_eq!(parse(&cell.run(&["ls", "--json"]))[0]["lock"], "a");
}

#[test]
fn lone_node_answers_stale_reads() {
    let mut nodes = Nodes::started();
    let config = nodes.layout.clients[0].clone();
    let run = |arguments: &[&str]| Said::of(Process::start(with_config(&config, arguments)).wait());
    let hold = [
        "lock",
        "x",
        "--ttl",
        "5m",
        "--",
        "sh",
        "-c",
        "echo running; sleep 600",
    ];
    let mut holder = Process::start(with_config(&config, &hold));
    assert_eq!(holder.line(), "running");
    let token = parse(&run(&["who", "x", "--json"]))["token"].clone();

    let leader = nodes.leader();
    let left = leader % 3 + 1;
    let own = NodeConfig::load(&nodes.layout.nodes[left as usize - 1]).expect("readable");
    let address = own.address().expect("it has one").to_string();
    let of_it = ["who", "x", "--stale", "--node", &address, "--json"];
    wait_until("the node that is to be left has it", || {
        run(&of_it).code == 0
    });
    (1..=3)
        .filter(|node| *node != left)
        .for_each(|node| nodes.kill(node));

    let who = parse(&run(&["who", "x", "--stale", "--json"]));
    assert_eq!(who["token"], token);
    assert_eq!(who["stale"]["node"], left);
    assert!(who["stale"]["applied"].as_u64() > Some(0));
    assert_eq!(
        who["holders"][0]["held"],
        Value::Null,
        "only a leader tells"
    );
    let text = run(&["ls", "--stale", "--node", &address]).out;
    assert!(
        text.contains(&format!("stale: this is the state of node {left} ")),
        "{text}"
    );
    let sessions = parse(&run(&["sessions", "--stale", "--json"]));
    assert_eq!(sessions["sessions"].as_array().map(Vec::len), Some(1));
    let nobody = run(&["who", "y", "--stale"]);
    assert!(
        nobody.one_line(124).contains("as far as node"),
        "{}",
        nobody.err
    );
    assert_eq!(run(&["status", "--stale"]).code, 0);
    let status = parse(&run(&["status", "--stale", "--node", &address, "--json"]));
    assert_eq!(status[0]["node"], left);

    // Without `--stale`, queries fail for lack of a quorum.
    run(&["who", "x"]).one_line(122);
    assert_eq!(run(&["status"]).code, 122);
    let usage = Process::start(lockd(&["who", "x", "--node", &address]));
    assert!(Said::of(usage.wait()).one_line(2).contains("--stale"));
}
