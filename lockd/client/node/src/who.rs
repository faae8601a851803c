//! The holders and waiters of a lock.

use std::collections::BTreeMap;

use lockd_client::protocol::client::{HolderSummary, LockDetail, WaiterSummary};
use napi::bindgen_prelude::Buffer;
use napi_derive::napi;

#[derive(Default)]
#[napi(object, object_from_js = false)]
pub struct Who {
    pub holders: Vec<Holder>,
    pub waiters: Vec<Waiter>,
}

#[napi(object, object_from_js = false)]
pub struct Holder {
    pub session: u64,
    pub identity: String,
    pub description: String,
    pub labels: BTreeMap<String, String>,
    pub owner: Option<String>,
    pub token: u64,
    pub slot: u32,
    pub metadata: Option<Buffer>,
}

#[napi(object, object_from_js = false)]
pub struct Waiter {
    pub session: u64,
    pub identity: String,
    pub description: String,
    pub labels: BTreeMap<String, String>,
    pub owner: Option<String>,
}

impl From<LockDetail> for Who {
    fn from(detail: LockDetail) -> Who {
        Who {
            holders: detail.holders.into_iter().map(Holder::from).collect(),
            waiters: detail.waiters.into_iter().map(Waiter::from).collect(),
        }
    }
}

impl From<HolderSummary> for Holder {
    fn from(holder: HolderSummary) -> Holder {
        let metadata = holder.metadata.map(|it| it.value.as_bytes().to_vec());
        Holder {
            session: holder.session.0,
            identity: holder.identity,
            description: holder.about.description,
            labels: holder.about.labels,
            owner: holder.owner,
            token: holder.token.0,
            slot: holder.slot,
            metadata: metadata.map(Buffer::from),
        }
    }
}

impl From<WaiterSummary> for Waiter {
    fn from(waiter: WaiterSummary) -> Waiter {
        Waiter {
            session: waiter.session.0,
            identity: waiter.identity,
            description: waiter.about.description,
            labels: waiter.about.labels,
            owner: waiter.owner,
        }
    }
}
