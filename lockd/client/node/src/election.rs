//! Reports the leader of an election.

use lockd_client::LeaderInfo;
use napi::bindgen_prelude::{Buffer, Either};
use napi_derive::napi;
use tokio::sync::Mutex;

use crate::cancellation::Cancellation;
use crate::failure::{Failure, outcome};

#[napi(object, object_from_js = false)]
pub struct Leader {
    pub token: u64,
    pub value: Buffer,
    pub version: u64,
}

impl From<LeaderInfo> for Leader {
    fn from(leader: LeaderInfo) -> Leader {
        Leader {
            token: leader.token.0,
            value: leader.value.into(),
            version: leader.version.0,
        }
    }
}

#[napi]
pub struct Observer {
    observer: Mutex<lockd_client::Observer>,
    cancellation: Cancellation,
}

impl Observer {
    pub(crate) fn new(observer: lockd_client::Observer) -> Observer {
        Observer {
            observer: Mutex::new(observer),
            cancellation: Cancellation::default(),
        }
    }
}

#[napi]
impl Observer {
    #[napi]
    pub async fn next(&self) -> Either<Option<Leader>, Failure> {
        let next = async { Ok(self.observer.lock().await.next().await?) };
        let leader = self.cancellation.or(next).await;
        outcome(leader.map(|leader| leader.map(Leader::from)))
    }

    #[napi]
    pub fn cancel(&self) {
        self.cancellation.cancel();
    }
}
