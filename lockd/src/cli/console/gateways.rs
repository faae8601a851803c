//! The console's requests to the monitoring addresses of gateways.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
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

/// Returns the address of the `gateway dev` that has written this client configuration, if any.
pub(super) fn of_dev(client_config: &Path) -> Option<Address> {
    let config = client_config.canonicalize().ok()?;
    let socket = config.with_file_name(monitoring::DEV_GATEWAY_SOCKET);
    // In a shared directory, another user could leave a socket that reports false marks.
    let owner = |path: &Path| path.symlink_metadata().ok().map(|it| it.uid());
    if owner(&socket)? != owner(&config)? {
        return None;
    }
    // A socket's path has only about 100 bytes, which a project's directory may exceed.
    let here = std::env::current_dir().unwrap_or_default();
    let relative = socket.strip_prefix(here).unwrap_or(&socket);
    Some(Address::Unix(relative.to_owned()))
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

/// Fetches each gateway's newest marks, fenced-out holders and refusals.
pub(super) async fn records(gateways: &[Address]) -> Result<Vec<Value>, Failure> {
    let gateways = gateways.iter().map(Gateway::new);
    together(gateways.map(Gateway::records).collect()).await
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
    async fn records(self) -> Value {
        let newest = format!("/fences?limit={CONSOLE_ITEMS_MAX}");
        let (clients, fences) = tokio::join!(self.get("/clients"), self.get(&newest));
        let error = clients.as_ref().err().or(fences.as_ref().err()).cloned();
        let (clients, fences): (Value, Value) =
            (clients.unwrap_or_default(), fences.unwrap_or_default());
        let list = |list: &Value| list.as_array().cloned().unwrap_or_default();
        json!({
            "gateway": self.address.to_string(),
            "fences": list(&fences["fences"]),
            "more": fences["more"] == true,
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
