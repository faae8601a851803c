//! The console's requests to the monitoring addresses of gateways.

use std::sync::Arc;

use lockd_protocol::{LockName, Token};
use lockd_runtime::listen::Address;
use lockd_runtime::monitoring;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::fencing::{Asked, Mark, Marks};
use super::together;
use crate::cli::exit::Failure;
use crate::limits::{
    CONSOLE_GATEWAY_TIME_MAX, CONSOLE_ITEMS_MAX, CONSOLE_LOOKUP_BYTES_MAX, CONSOLE_LOOKUP_NAMES_MAX,
};

/// A gateway, and the deadline for all requests to it.
struct Gateway {
    address: Address,
    deadline: Instant,
}

/// The response to `/marks`.
#[derive(Deserialize)]
struct Listing {
    marks: Vec<Listed>,
    eager: bool,
}

#[derive(Deserialize)]
struct Listed {
    lock: String,
    token: String,
    drained: Option<bool>,
    presented: Option<bool>,
}

/// Asks each gateway for the marks of these locks.
pub(super) async fn marks(gateways: &[Address], locks: &[LockName]) -> Result<Vec<Asked>, Failure> {
    let paths: Arc<[String]> = lookups(locks).into();
    let ask = |gateway: Gateway| {
        let paths = Arc::clone(&paths);
        async move {
            Asked {
                gateway: gateway.address.to_string(),
                marks: gateway.marks(&paths).await,
            }
        }
    };
    together(gateways.iter().map(Gateway::new).map(ask).collect()).await
}

/// Fetches each gateway's newest marks, fenced-out holders and refusals, for the locks whose names
/// begin with `prefix`.
pub(super) async fn records(gateways: &[Address], prefix: &str) -> Result<Vec<Value>, Failure> {
    let records = |address| Gateway::new(address).records(prefix.to_owned());
    together(gateways.iter().map(records).collect()).await
}

impl Gateway {
    fn new(address: &Address) -> Gateway {
        Gateway {
            address: address.clone(),
            deadline: Instant::now() + CONSOLE_GATEWAY_TIME_MAX,
        }
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, String> {
        let late = |_| Err(format!("the gateway does not answer at {}", self.address));
        let answer = timeout_at(self.deadline, monitoring::get(&self.address, path));
        answer.await.unwrap_or_else(late)
    }

    async fn marks(&self, paths: &[String]) -> Result<Marks, String> {
        let mut marks = Marks::default();
        for path in paths {
            add(&mut marks, self.get(path).await?)?;
        }
        Ok(marks)
    }

    /// Builds the gateway's part of the page. A failure is reported in `error`.
    async fn records(self, prefix: String) -> Value {
        // A search needs as many marks as the gateway lists.
        let newest = match prefix.is_empty() {
            true => format!("/fences?limit={CONSOLE_ITEMS_MAX}"),
            false => "/fences".to_owned(),
        };
        let (clients, fences) = tokio::join!(self.get("/clients"), self.get(&newest));
        let error = clients.as_ref().err().or(fences.as_ref().err()).cloned();
        let (clients, fences): (Value, Value) =
            (clients.unwrap_or_default(), fences.unwrap_or_default());
        let matches = |it: &&Value| {
            it["lock"]
                .as_str()
                .is_some_and(|it| it.starts_with(&prefix))
        };
        let list = |list: &Value| -> Vec<Value> {
            list.as_array()
                .into_iter()
                .flatten()
                .filter(matches)
                .cloned()
                .collect()
        };
        let mut marks = list(&fences["fences"]);
        let more = fences["more"] == true || marks.len() > CONSOLE_ITEMS_MAX as usize;
        marks.truncate(CONSOLE_ITEMS_MAX as usize);
        json!({
            "gateway": self.address.to_string(),
            "fences": marks,
            "more": more,
            "fenced_out": list(&clients["fenced_out"]),
            "refusals": list(&clients["refusals"]),
            "error": error,
        })
    }
}

fn add(marks: &mut Marks, listing: Listing) -> Result<(), String> {
    marks.eager = listing.eager;
    for listed in listing.marks {
        let token = listed.token.parse().map(Token);
        let mark = Mark {
            token: token.map_err(|_| "the gateway reports a token that is no number")?,
            drained: listed.drained.unwrap_or(true),
            presented: listed.presented.unwrap_or(false),
        };
        marks.by_lock.insert(listed.lock, mark);
    }
    Ok(())
}

/// Spreads the lock names over requests that fit a gateway's limits.
fn lookups(locks: &[LockName]) -> Vec<String> {
    let mut paths: Vec<String> = Vec::new();
    for chunk in locks.chunks(CONSOLE_LOOKUP_NAMES_MAX) {
        for (at, lock) in chunk.iter().enumerate() {
            let name = percent_encode(lock.as_str());
            match paths.last_mut() {
                Some(path) if at > 0 && path.len() + name.len() < CONSOLE_LOOKUP_BYTES_MAX => {
                    path.push_str("&lock=");
                    path.push_str(&name);
                }
                _ => paths.push(format!("/marks?lock={name}")),
            }
        }
    }
    paths
}

fn percent_encode(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}
