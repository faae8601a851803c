//! Compares the contents of a cell of today's nodes with those that a release has written.

use std::time::Duration;

use lockd_client::{Client, Mode};
use lockd_protocol::client::runs::RunResult;
use lockd_protocol::client::{LOST_PREFIX, Labels, LockDetail};
use tokio::runtime::Runtime;

use super::writing::{BREAK_REASON, REVOKED, TTL, WAITERS, Written};
use crate::cli_support::{PATIENCE, Process, Said, once_reachable, wait_until, with_config};
use crate::nodes::Nodes;

/// Checks a cell that runs on the release's data directories.
pub(super) fn opened(nodes: &Nodes, written: &Written) {
    for (node, _) in &written.members {
        wait_until("the node has applied its log", || {
            let status = nodes.status(*node);
            status.is_some_and(|it| it.last_token.0 >= written.last_token)
        });
        let status = nodes.status(*node).unwrap();
        let members = status.members.into_iter().map(|(id, at)| (id.0, at));
        assert_eq!(Vec::from_iter(members), written.members);
        assert_eq!((status.epoch, status.damaged, status.repaired), (2, 0, 0));
    }
    with_operator(nodes, async |operator| {
        check_contents(operator, written, "client").await;
        let waiters = who(operator, "plain").await.waiters;
        let owners = waiters.iter().map(|it| it.owner.as_deref().unwrap());
        assert_eq!(Vec::from_iter(owners), WAITERS);

        operator.break_lock("plain", "next", true).await.unwrap();
        let next = who(operator, "plain").await.holders.remove(0);
        assert_eq!(next.session, waiters[0].session);
        assert!(next.token.0 > written.last_token);
    });
    check_clients(nodes, written);
}

/// Checks a cell that was restored from the release's backup. A restore drops the waiters.
pub(super) fn restored(nodes: &Nodes, written: &Written) {
    let addresses = nodes.members().into_iter().map(|it| it["address"].clone());
    let expected = written.members.iter().map(|(_, address)| address.as_str());
    assert_eq!(Vec::from_iter(addresses), Vec::from_iter(expected));
    with_operator(nodes, async |operator| {
        check_contents(operator, written, &format!("{LOST_PREFIX}client")).await;
    });
    nodes.succeed(&["end-pause", "--reason", "all clients are stopped"]);
    check_clients(nodes, written);
}

async fn check_contents(operator: &Client, written: &Written, identity: &str) {
    let mut grants = Vec::new();
    for summary in operator.locks("").await.unwrap() {
        let name = summary.lock.as_str();
        let mode = match name {
            "shared" => Mode::Shared,
            "pool" => Mode::Permit { of: 3 },
            _ => Mode::Exclusive,
        };
        assert_eq!(summary.mode, Some(mode), "{name}");
        for holder in who(operator, name).await.holders {
            assert_eq!(holder.identity, identity);
            let breaking = (name == "broken").then_some(BREAK_REASON);
            assert_eq!(holder.breaking.as_deref(), breaking, "{name}");
            grants.push((name.to_owned(), holder.session.0, holder.token.0));
        }
    }
    grants.sort();
    assert_eq!(grants, written.grants);

    let permits = who(operator, "pool").await.holders;
    assert_eq!(Vec::from_iter(permits.iter().map(|it| it.slot)), [0, 1]);
    let plain = who(operator, "plain").await.holders.remove(0);
    assert_eq!(plain.owner.as_deref(), Some("ann"));
    let metadata = plain.metadata.unwrap();
    assert_eq!(metadata.value.as_bytes(), "größe=1".as_bytes());
    assert!(plain.about.description.contains("lockd lock"));
    let labels = Labels::from([("team".to_owned(), "blue".to_owned())]);
    let sessions = operator.sessions().await.unwrap();
    let sessions = sessions.iter().filter(|it| it.about.labels == labels);
    let sessions = sessions.map(|it| (it.session, it.ttl.into()));
    let ttl: Duration = humantime::parse_duration(TTL).unwrap();
    assert_eq!(Vec::from_iter(sessions), [(plain.session, ttl)]);

    let jobs = operator.jobs("").await.unwrap();
    let runs = jobs.iter().flat_map(|job| {
        let oldest_first = job.runs.iter().rev();
        oldest_first.map(|run| (job.name.as_str(), run.token.0, run.result))
    });
    let expected = written.runs.iter().map(|&(job, token, code)| match code {
        0 => (job, token, RunResult::Succeeded),
        _ => (job, token, RunResult::Failed(code)),
    });
    assert_eq!(Vec::from_iter(runs), Vec::from_iter(expected));
}

/// Checks that the release's credentials work unless they are revoked, and that tokens and session
/// ids keep rising.
fn check_clients(nodes: &Nodes, written: &Written) {
    let lock_as = |identity: &str| {
        let config = nodes.root().join(identity).join("client.toml");
        let words = "lock released --wait 60s -- printenv LOCKD_TOKEN LOCKD_SESSION";
        let words = Vec::from_iter(words.split(' '));
        once_reachable(|| Said::of(Process::start(with_config(&config, &words)).wait()))
    };
    let said = lock_as("client");
    let numbers = Vec::from_iter(said.out.lines().map(|it| it.parse::<u64>().unwrap()));
    let [token, session] = numbers[..] else {
        panic!("{}", said.err);
    };
    assert!(token > written.last_token);
    assert!(written.grants.iter().all(|(_, old, _)| session > *old));
    let refused = lock_as(REVOKED);
    assert!(refused.one_line(123).contains("revoked"), "{}", refused.err);
}

fn with_operator(nodes: &Nodes, check: impl AsyncFnOnce(&Client)) {
    Runtime::new().unwrap().block_on(async {
        let builder = Client::builder().config_file(&nodes.layout.operator);
        let builder = builder.unwrap().connect_timeout(PATIENCE);
        let operator = builder.request_timeout(PATIENCE).connect().await.unwrap();
        check(&operator).await;
        operator.close().await;
    });
}

async fn who(operator: &Client, lock: &str) -> LockDetail {
    operator.who(lock).await.unwrap().expect(lock)
}
