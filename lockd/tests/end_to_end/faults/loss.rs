//! Recovery after a cell is lost for good.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use lockd::init::{InitOptions, Predecessor};
use lockd::server::config::NodeConfig;
use lockd_client::protocol::Token;

use crate::cli_support::{Process, Said, lockd, wait_until, with_config};
use crate::nodes::{Load, Nodes};

/// A cell that replaces a lost one without a backup issues tokens above this value.
const SECOND_ERA: u64 = 1 << 48;

fn next_token(nodes: &Nodes) -> u64 {
    let said = nodes.succeed(&["lock", "a", "--", "sh", "-c", "echo $LOCKD_TOKEN"]);
    said.out.trim().parse().expect("a token")
}

#[test]
fn new_cell_starts_above_the_lost_cells_tokens() {
    let mut nodes = Nodes::made_with(&InitOptions {
        predecessor: Some(Predecessor {
            token: Token(1_000_000),
            longest_ttl: None,
        }),
        ..InitOptions::default()
    });
    (1..=3).for_each(|node| nodes.start(node));
    nodes.wait_for_leader();
    let first = next_token(&nodes);
    assert!((SECOND_ERA + 1..2 * SECOND_ERA).contains(&first), "{first}");
    // A joining node gets the new cell's initial state from the other nodes.
    let fourth = nodes.prepare_and_add();
    nodes.succeed(&["member", "remove", "1"]);
    nodes.kill(1);
    nodes.restart_all();
    assert_eq!(next_token(&nodes), first + 1);
    wait_until("the new node knows the first token", || {
        let status = nodes.status(fourth);
        status.is_some_and(|status| status.last_token >= Token(first))
    });
}

fn run(arguments: &[&str]) -> Said {
    Said::of(Process::start(lockd(arguments)).wait())
}

#[test]
fn loss_without_backup_pauses_for_the_longest_ttl() {
    let mut nodes = Nodes::new();
    let cell = nodes.dir.path().join("cell");
    let addresses = nodes.layout.nodes.iter().zip(0..).map(|(config, index)| {
        let members = NodeConfig::load(config).unwrap().member;
        format!("--address={}", members[index].address)
    });
    let addresses: Vec<String> = addresses.collect();
    fs::remove_dir_all(&cell).unwrap();
    let mut init = vec!["init", cell.to_str().unwrap(), "--after-loss"];
    init.extend(addresses.iter().map(String::as_str));
    init.push("--tokens-above=7");
    assert!(run(&init).err.contains("--longest-ttl"));
    init.push("--longest-ttl=1h");
    assert!(run(&init).out.contains("grants nothing for 1h"));

    (1..=3).for_each(|node| nodes.start(node));
    nodes.wait_for_leader();
    let sessions = nodes.succeed(&["sessions", "--json"]).out;
    assert!(sessions.contains("lost: all others"), "{sessions}");
    let lock = ["lock", "a", "--wait", "1s", "--", "echo", "granted"];
    let said = Said::of(Process::start(with_config(&nodes.layout.clients[0], &lock)).wait());
    assert!(said.code != 0 && said.out.is_empty(), "{}", said.err);
    let error = said.err.lines().last().unwrap();
    assert!(error.contains("grants nothing for another 35"), "{error}");

    // A try fails long before the client's request timeout of half an hour.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let tried = runtime.block_on(async {
        let builder = lockd_client::Client::builder().config_file(&nodes.layout.clients[0]);
        let builder = builder.unwrap().request_timeout(Duration::from_secs(1800));
        let client = builder.connect().await.unwrap();
        let trying = async {
            client
                .lock("a")
                .wait(lockd_client::Wait::Try)
                .acquire()
                .await
                .map(drop)
        };
        tokio::time::timeout(Duration::from_secs(60), trying).await
    });
    let tried = tried.expect("the try waits for the pause");
    assert!(
        matches!(tried, Err(lockd_client::AcquireError::Paused { .. })),
        "{tried:?}"
    );
}

#[test]
fn live_backup_restores_the_cell_for_its_clients() {
    let mut nodes = Nodes::started();
    let place = |name: &str| nodes.dir.path().join(name).to_str().unwrap().to_owned();
    let (cell, lost, backup) = (place("cell"), place("lost"), place("backup"));
    let client = PathBuf::from(&lost).join("client/client.toml");
    let holder = [
        "lock",
        "precious",
        "--ttl",
        "10m",
        "--",
        "sh",
        "-c",
        "echo runs; sleep 600",
    ];
    let mut holder = Process::start(with_config(&nodes.layout.clients[0], &holder));
    assert_eq!(holder.line(), "runs");
    // The backup is taken from node 2, which may not have been in the grant's majority.
    let granted = (1..=3).map(|node| nodes.applied(node)).max();
    wait_until("node 2 has written the grant", || {
        nodes.members()[1]["durable"].as_u64() >= granted
    });

    let load = Load::start(&nodes.layout.clients[0]);
    let config = format!("{cell}/node-2/node.toml");
    let take = [
        "backup", "--config", &config, "--to", &backup, "--cell", &cell,
    ];
    let said = run(&take);
    assert_eq!(said.code, 0, "{}", said.err);
    assert!(run(&take).one_line(2).contains("exists"));
    load.go_on(10);
    let seen = load.finish();
    for secret in ["state", "keys/ca-key.pem", "keys/ticket.key"] {
        let file = fs::metadata(format!("{backup}/{secret}")).unwrap();
        assert_eq!(file.permissions().mode() & 0o777, 0o600, "{secret}");
    }

    (1..=3).for_each(|node| nodes.kill(node));
    fs::rename(&cell, &lost).unwrap();
    let short = run(&["restore", &backup, &cell, "--longest-ttl", "9m"]);
    assert!(short.one_line(125).contains("TTL of 10m"), "{}", short.err);
    let said = run(&["restore", &backup, &cell, "--longest-ttl", "10m"]);
    assert_eq!(said.code, 0, "{}", said.err);
    (101..=103).for_each(|node| nodes.start(node));
    nodes.wait_for_leader();
    assert_eq!(nodes.voters(), [101, 102, 103]);

    // The holder learns that its lock is lost, and no other client gets the lock before the lease
    // ends.
    assert_eq!(Said::of(holder.wait()).code, 121);
    let end = ["end-pause", "--reason", "all clients are stopped"];
    let refused = Said::of(Process::start(with_config(&client, &end)).wait());
    assert!(refused.err.contains("only an operator"), "{}", refused.err);
    assert!(nodes.succeed(&end).out.contains("the pause has ended"));
    assert!(nodes.succeed(&end).out.contains("not paused"));
    let logs: String = (101..=103).map(|node| nodes.log(node)).collect();
    let audited = "an operator asks to end the pause: all clients are stopped";
    assert!(logs.contains(audited), "{logs}");
    let who = nodes.succeed(&["who", "precious", "--json"]).out;
    assert!(who.contains("lost: client"), "{who}");
    // A client keeps working with its old configuration and certificate.
    let script = ["lock", "a", "--", "sh", "-c", "echo $LOCKD_TOKEN"];
    let said = Said::of(Process::start(with_config(&client, &script)).wait());
    let token: u64 = said.out.trim().parse().expect(&said.err);
    assert!(token > seen + (1 << 40), "{token} {seen}");
}

#[test]
fn restore_checks_its_preconditions() {
    let mut nodes = Nodes::started();
    let place = |name: &str| nodes.dir.path().join(name).to_str().unwrap().to_owned();
    let (cell, backup, new) = (place("cell"), place("backup"), place("new"));
    let other = place("other");
    let config = format!("{cell}/node-1/node.toml");
    let said = run(&["backup", "--config", &config, "--to", &backup]);
    assert!(
        said.out.contains("the authority's key is not in it"),
        "{}",
        said.err
    );
    let refused = run(&["restore", &backup, &new]);
    assert!(
        refused.one_line(125).contains("ca-key.pem"),
        "{}",
        refused.err
    );
    let unconfirmed = run(&["restore", &backup, &new, "--cell", &cell]);
    let named = unconfirmed.one_line(125);
    assert!(named.contains("after token 0 are lost"), "{named}");
    let without = ["restore", &backup, &new, "--cell", &cell, "--without-locks"];
    let refused = run(&without);
    assert!(
        refused.one_line(123).contains("not lost"),
        "{}",
        refused.err
    );
    (1..=3).for_each(|node| nodes.kill(node));
    let said = run(&without);
    assert_eq!(said.code, 0, "{}", said.err);
    assert!(!said.out.contains("grants nothing"), "{}", said.out);

    let state = format!("{backup}/state");
    let mut bytes = fs::read(&state).unwrap();
    let last = bytes.len() - 1;
    bytes[last / 2] ^= 1;
    fs::write(&state, bytes).unwrap();
    let refused = run(&["restore", &backup, &other, "--cell", &cell]);
    assert!(refused.one_line(125).contains("state"), "{}", refused.err);
}

#[test]
fn restore_uses_current_credentials_or_warns() {
    let nodes = Nodes::new();
    let place = |name: &str| nodes.dir.path().join(name).to_str().unwrap().to_owned();
    let (cell, backup) = (place("cell"), place("backup"));
    let succeed = |arguments: &[&str]| {
        let said = run(arguments);
        assert_eq!(said.code, 0, "{arguments:?}: {}", said.err);
        said.out
    };
    let config = format!("{cell}/node-1/node.toml");
    succeed(&[
        "backup", "--config", &config, "--to", &backup, "--cell", &cell,
    ]);
    succeed(&["client", "revoke", &cell, "gateway"]);
    succeed(&["key", "rotate", &cell]);
    succeed(&["key", "rotate", &cell, "--sign"]);

    let (today, old) = (place("today"), place("old"));
    let restore = ["restore", &backup, &today, "--without-locks"];
    let said = succeed(&[&restore[..], &["--cell", &cell]].concat());
    assert!(!said.contains("those of the backup"), "{said}");
    // Delete the backup's pointer to the first restore, so that the second restore cannot find the
    // newer credentials.
    fs::remove_file(format!("{backup}/restored-into")).unwrap();
    let said = succeed(&["restore", &backup, &old, "--without-locks"]);
    assert!(said.contains("those of the backup"), "{said}");
    assert!(said.contains("the backup is of 20"), "{said}");
    for file in ["ticket.key", "crl.pem"] {
        let read = |root: &str, node| fs::read(format!("{root}/node-{node}/{file}")).unwrap();
        let now = fs::read(format!("{cell}/{file}")).unwrap();
        assert!(read(&today, 101) == now && read(&old, 201) != now, "{file}");
    }
}
