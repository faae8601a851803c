//! Kept locks can be released after their agent's restart, but only by their holders.

use std::fs;

use rustix::process::Signal;
use serde_json::json;

use crate::agent::Agent;
use crate::agent::keeping::{ask, is_free, keep, run_of_terraform};
use crate::cli_support::{Cell, wait_until};

fn stop(agent: Agent, signal: Signal) {
    agent.process.signal(signal);
    agent.process.wait();
}

#[test]
fn path_releases_only_its_own_grant_after_a_crash() {
    // The locks are in a second cell, where the agent may read no others.
    let (home, cell) = (Cell::start(), Cell::start());
    let root = cell.config.ancestors().nth(2).unwrap();
    let added = cell.run(&[
        "client",
        "add",
        root.to_str().unwrap(),
        "few",
        "--read",
        "b/%",
    ]);
    assert_eq!(added.code, 0, "{}", added.err);
    let limited = root.join("few/client.toml");
    let table = format!("[[prefix]]\nnames = \"b/\"\nclient_config = {limited:?}\n");
    fs::write(
        &home.config,
        fs::read_to_string(&home.config).unwrap() + &table,
    )
    .unwrap();

    let agent = Agent::start(&home, &[]);
    let wanted = json!({ "locks": ["b/ä 1", "b/2"], "shared": true, "hold": "1h" }).to_string();
    let [first, second] = [(); 2].map(|()| {
        let (_, granted) = ask(&agent, "POST", "/locks", &wanted);
        granted["path"].as_str().unwrap().to_owned()
    });
    stop(agent, Signal::KILL);
    let (agent, stranger) = (Agent::start(&home, &[]), Agent::start(&cell, &[]));
    let secret = &first["/locks/".len()..][..32];
    assert!(!cell.run(&["sessions", "--json"]).out.contains(secret));
    let guess = first.replace(secret, &"0".repeat(32));
    assert_eq!(ask(&agent, "DELETE", &guess, "").0, 404);
    assert_eq!(ask(&stranger, "DELETE", &first, "").0, 404);
    let (status, refusal) = ask(&agent, "POST", &first, "");
    assert!(
        status == 410 && refusal.to_string().contains("still held"),
        "{refusal}"
    );
    for path in [&first, &second] {
        assert!(!is_free(&cell, "b/2"));
        assert_eq!(ask(&agent, "DELETE", path, "").0, 200);
    }
    assert!(is_free(&cell, "b/2"));

    let (_, later) = keep(&agent, "b/ä 1", "1h");
    assert_eq!(ask(&agent, "DELETE", &first, "").0, 404);
    assert!(!is_free(&cell, "b/ä 1"));
    assert_eq!(ask(&Agent::start(&home, &[]), "DELETE", &later, "").0, 200);
    wait_until("the first agent knows of the release", || {
        ask(&agent, "POST", &later, "").0 == 410
    });
}

#[test]
fn terraform_unlocks_after_a_restart_by_its_id_or_at_the_same_place() {
    let cell = Cell::start();
    let address = lockd_testbed::free_address().unwrap().to_string();
    let start = || Agent::start_at(&cell.config, &address, &[]);
    let (mut agent, elsewhere) = (start(), Agent::start(&cell, &[]));
    let (path, [one, two]) = ("/terraform/prod", ["one", "two"].map(run_of_terraform));
    for (signal, run, other, unlock) in [
        (Signal::TERM, &one, &two, one.as_str()),
        (Signal::KILL, &two, &one, ""),
    ] {
        assert_eq!(ask(&agent, "LOCK", path, run).0, 200);
        stop(agent, signal);
        agent = start();
        assert_eq!(ask(&agent, "UNLOCK", path, other).0, 404);
        assert_eq!(ask(&elsewhere, "UNLOCK", path, "").0, 404);
        assert_eq!(ask(&agent, "LOCK", path, other).0, 423);
        assert_eq!(ask(&agent, "UNLOCK", path, unlock).0, 200);
        assert!(is_free(&cell, "terraform/prod"));
    }

    // A lasting request shares its session with other programs, whatever its metadata says.
    let _held = agent.hold(&json!({ "lock": "terraform/prod", "metadata": one }));
    for unlock in [one.as_str(), ""] {
        assert_eq!(ask(&agent, "UNLOCK", path, unlock).0, 404);
    }
}
