//! Asks Redis Sentinel for a deployment's nodes. [`emulation`] is the other direction: it answers
//! clients that take the gateway for a Sentinel.

pub(crate) mod emulation;

use std::time::Duration;

use gateway_core::config::Endpoint;
use gateway_core::limits::ADMIN_CALL_TIMEOUT;
use gateway_core::net::tasks::SpawnBoxed as _;
use gateway_core::net::upstream::CallError;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::link::{self, Batch, Link, refused};
use super::resp::Value;
use crate::config::{RedisConfig, SentinelConfig};

/// How long the other Sentinels may take after a majority has answered.
const GRACE: Duration = Duration::from_millis(250);

/// How long the other Sentinels may take after the first one has answered. A minority may have
/// missed the last failover.
const MINORITY_GRACE: Duration = Duration::from_millis(800);

/// One Sentinel's view of the deployment.
pub(crate) struct View {
    /// Sentinel's configuration epoch, which rises with each failover.
    pub(crate) epoch: u64,
    /// The number of Sentinels whose views were merged into this one.
    answers: usize,
    pub(crate) primary: Endpoint,
    pub(crate) replicas: Vec<Endpoint>,
    /// Whether a failover is in progress. Only the Sentinel that leads it knows.
    pub(crate) is_failing_over: bool,
}

impl View {
    pub(crate) fn is_of_majority(&self, sentinel: &SentinelConfig) -> bool {
        2 * self.answers > sentinel.endpoints.len()
    }

    /// Returns the newer of two views, with any failover that either of them reports.
    fn merge(self, other: View) -> View {
        let is_failing_over = self.is_failing_over || other.is_failing_over;
        View {
            is_failing_over,
            answers: self.answers + other.answers,
            ..if self.epoch >= other.epoch {
                self
            } else {
                other
            }
        }
    }
}

/// Asks all Sentinels, and returns the newest view. A Sentinel in a minority partition may still
/// name the former primary.
pub(crate) async fn newest_view(
    config: &RedisConfig,
    sentinel: &SentinelConfig,
) -> Result<View, CallError> {
    let mut asking = JoinSet::new();
    for endpoint in &sentinel.endpoints {
        let (node, sentinel) = (config.of_node(endpoint), sentinel.clone());
        let endpoint = endpoint.clone();
        asking.spawn_boxed(async move { (endpoint, view(&node, &sentinel).await) });
    }
    let (mut newest, mut reasons) = (None::<View>, Vec::new());
    let mut deadline = Instant::now() + ADMIN_CALL_TIMEOUT;
    while let Ok(Some(Ok((endpoint, answer)))) = timeout_at(deadline, asking.join_next()).await {
        match answer {
            Ok(view) => {
                newest = newest.into_iter().chain([view]).reduce(View::merge);
                let has_majority = newest
                    .as_ref()
                    .is_some_and(|it| it.is_of_majority(sentinel));
                let grace = if has_majority { GRACE } else { MINORITY_GRACE };
                deadline = deadline.min(Instant::now() + grace);
            }
            Err(CallError::NotInstalled { reason, .. }) => reasons.push(format!(
                "{endpoint}: {reason} (check `sentinel_user` and `sentinel_password`)"
            )),
            Err(error) => reasons.push(format!("{endpoint}: {error}")),
        }
    }
    newest.ok_or_else(|| {
        if !asking.is_empty() {
            reasons.push(format!("{} did not answer in time", asking.len()));
        }
        let (master, reasons) = (&sentinel.master, reasons.join("; "));
        CallError::Unsupported(format!(
            "no Sentinel names the primary of {master:?}: {reasons}"
        ))
    })
}

async fn view(node: &RedisConfig, sentinel: &SentinelConfig) -> Result<View, CallError> {
    let (target, password) = (link::target(node)?, sentinel.current_password());
    let mut link = Link::connect(&target, &sentinel.user, password.as_deref()).await?;
    let mut batch = Batch::default();
    // During a failover only `get-master-addr-by-name` has the promoted replica's address.
    for question in ["master", "get-master-addr-by-name", "replicas"] {
        batch.add(&["SENTINEL", question, &sentinel.master]);
    }
    let replies = link.send(&batch).await?;
    replies.iter().try_for_each(refused)?;
    parse(&replies).ok_or_else(|| {
        CallError::Failed(
            "Sentinel's answer cannot be understood; check `sentinels` and `master` in [redis]"
                .into(),
        )
    })
}

fn parse(replies: &[Value]) -> Option<View> {
    let [master, address, replicas] = replies else {
        return None;
    };
    let endpoint = |host: Option<&Value>, port: Option<&Value>| {
        let host = host?.text().filter(|host| !host.starts_with('/'))?;
        Some(Endpoint::new(host, port?.text()?.parse().ok()?))
    };
    let replica = |replica: &Value| endpoint(replica.member("ip"), replica.member("port"));
    let flags = master.member("flags").and_then(Value::text);
    Some(View {
        answers: 1,
        is_failing_over: flags.is_some_and(|flags| flags.contains("failover_in_progress")),
        epoch: master.member("config-epoch")?.text()?.parse().ok()?,
        primary: endpoint(address.items().first(), address.items().get(1))?,
        replicas: replicas
            .items()
            .iter()
            .map(replica)
            .collect::<Option<_>>()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(epoch: &str, port: &str, flags: &str) -> View {
        let text = |word: &&str| Value::Text(word.as_bytes().to_vec());
        let list = |words: &[&str]| Value::Array(words.iter().map(text).collect());
        let master = list(&["config-epoch", epoch, "flags", flags]);
        parse(&[master, list(&["db", port]), list(&[])]).unwrap()
    }

    #[test]
    fn a_failover_counts_whichever_sentinel_reports_it() {
        let leader = || view("3", "1", "master,failover_in_progress");
        let newer = || view("4", "2", "master");
        assert!(!newer().merge(newer()).is_failing_over);
        for merged in [leader().merge(newer()), newer().merge(leader())] {
            assert!(merged.is_failing_over && merged.primary.port == 2);
        }
    }
}
