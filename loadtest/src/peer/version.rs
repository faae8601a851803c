//! Asks a lock service for its version, so that a result names the release that it measured.

use std::collections::BTreeSet;
use std::time::Duration;

use lockd_harness::keeper::Kept;

use crate::driver::{etcd, mariadb, postgres, redis, zookeeper};

/// How often a service is asked, because a cluster's status request times out on a busy machine.
const ATTEMPTS: usize = 5;

/// Timeout for all attempts together.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum length of a version, characters.
const VERSION_MAX: usize = 80;

/// Returns the product and version of third-party servers, such as `etcd 3.4.23`, or `None` if they
/// do not report one.
pub async fn ask(kept: Kept, urls: &[String]) -> Option<String> {
    let asking = async {
        for _ in 0..ATTEMPTS {
            if let Some(version) = Box::pin(ask_once(kept, urls)).await {
                return Some(version);
            }
        }
        None
    };
    tokio::time::timeout(ANSWER_TIMEOUT, asking).await.ok()?
}

async fn ask_once(kept: Kept, urls: &[String]) -> Option<String> {
    let first = urls.first()?;
    match kept {
        Kept::Etcd => describe("etcd", etcd::versions(urls).await),
        Kept::Zookeeper => describe("ZooKeeper", zookeeper::versions(urls).await),
        Kept::Postgres => describe("PostgreSQL", postgres::version(first).await),
        Kept::Mariadb => {
            let version = mariadb::version(first).await?;
            match version.split_once("-MariaDB") {
                Some((number, _)) => describe("MariaDB", [number.to_owned()]),
                None => describe("MySQL", [version]),
            }
        }
        Kept::Redis | Kept::RedisEverysec | Kept::RedisAlways | Kept::Redlock => {
            describe("Redis", redis::version(first).await)
        }
    }
}

/// Names a product with each distinct version of its nodes.
pub fn describe(product: &str, versions: impl IntoIterator<Item = String>) -> Option<String> {
    let versions = BTreeSet::from_iter(versions.into_iter().filter(|it| !it.is_empty()));
    let versions = Vec::from_iter(versions).join(" and ");
    let printable = versions.chars().filter(|it| !it.is_control());
    let versions = String::from_iter(printable.take(VERSION_MAX));
    (!versions.is_empty()).then(|| format!("{product} {versions}"))
}

/// Formats a text report's line of versions from the name and the version of each measured peer.
pub fn line<'a>(peers: impl Iterator<Item = (String, &'a Option<String>)>) -> String {
    let named = peers.map(|(name, version)| match version {
        Some(version) => version.clone(),
        None => format!("{name} unknown"),
    });
    let mut seen = BTreeSet::new();
    let distinct = Vec::from_iter(named.filter(|it| seen.insert(it.clone())));
    match distinct.is_empty() {
        true => "versions: unknown".to_owned(),
        false => format!("versions: {}", distinct.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mixed_cluster_is_named_with_each_version() {
        let nodes = ["3.6.0", "3.5.9", "", "3.6.0"].map(str::to_owned);
        assert_eq!(describe("etcd", nodes).unwrap(), "etcd 3.5.9 and 3.6.0");
        assert_eq!(describe("etcd", None), None);
    }

    #[test]
    fn version_is_truncated_and_has_no_control_characters() {
        let described = describe("etcd", ["9\n".repeat(1000)]).unwrap();
        assert_eq!(described, format!("etcd {}", "9".repeat(VERSION_MAX)));
    }

    #[test]
    fn line_names_each_version_once_and_each_peer_without_one() {
        let redis = Some("Redis 7.0.15".to_owned());
        let peers = [("redis", &redis), ("etcd", &None), ("redlock", &redis)];
        let peers = peers.into_iter().map(|(name, it)| (name.to_owned(), it));
        assert_eq!(line(peers), "versions: Redis 7.0.15, etcd unknown");
    }
}
