//! The kinds of locks, and the methods that start their acquisitions.

use std::sync::Arc;

use lockd_protocol::client::{Want, Wants};
use lockd_protocol::limits::WANTS_MAX;
use lockd_protocol::{InvalidName, Mode};
use rand::seq::SliceRandom;

use crate::check;
use crate::client::Client;
use crate::lock::{LockBuilder, WantArg};
use crate::name::NameArg;

impl Client {
    /// Starts an exclusive acquisition of the lock `name`. Await the result to acquire the lock.
    ///
    /// ```
    /// use lockd_client::Client;
    ///
    /// async fn twice(client: &Client) -> anyhow::Result<()> {
    ///     let guard = client.lock("orders/42").await?;
    ///     let first = guard.token();
    ///     guard.release().await?;
    ///
    ///     let guard = client.lock("orders/42").await?;
    ///     assert!(guard.token() > first);
    ///     Ok(())
    /// }
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// #     let cell = lockd::dev::DevCell::start(None)?;
    /// #     twice(&Client::builder().config_file(cell.client_config())?.connect().await?).await
    /// # }
    /// ```
    pub fn lock(&self, name: impl Into<NameArg>) -> LockBuilder {
        self.one(name.into(), Mode::Exclusive)
    }

    /// Returns a handle to a lock that is read by many or written by one.
    ///
    /// ```
    /// use lockd_client::{Client, Wait};
    ///
    /// async fn read(client: &Client) -> anyhow::Result<()> {
    ///     let report = client.rw_lock("report");
    ///     let _readers = (report.read().await?, report.read().await?);
    ///
    ///     let writer = report.write().wait(Wait::Try).await;
    ///     assert!(writer.is_err_and(|error| error.is_busy()));
    ///     Ok(())
    /// }
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// #     let cell = lockd::dev::DevCell::start(None)?;
    /// #     read(&Client::builder().config_file(cell.client_config())?.connect().await?).await
    /// # }
    /// ```
    #[must_use]
    pub fn rw_lock(&self, name: impl Into<NameArg>) -> RwLock {
        RwLock {
            client: self.clone(),
            name: name.into(),
        }
    }

    /// Returns a handle to a semaphore with `permits` permits. All concurrent users must name the
    /// same number.
    ///
    /// ```
    /// use lockd_client::Client;
    ///
    /// async fn export(client: &Client) -> anyhow::Result<()> {
    ///     let permit = client.semaphore("exports", 4).acquire().await?;
    ///     println!("exporting as worker {} of 4", permit.slot() + 1);
    ///     permit.release().await?;
    ///     Ok(())
    /// }
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// #     let cell = lockd::dev::DevCell::start(None)?;
    /// #     export(&Client::builder().config_file(cell.client_config())?.connect().await?).await
    /// # }
    /// ```
    #[must_use]
    pub fn semaphore(&self, name: impl Into<NameArg>, permits: u32) -> Semaphore {
        Semaphore {
            client: self.clone(),
            name: name.into(),
            permits,
        }
    }

    /// Starts an acquisition of all these locks in one step, never of only some. So callers that
    /// take all their locks in one such acquisition cannot deadlock with each other.
    ///
    /// Give names, or names with a [`Mode`] each.
    ///
    /// ```
    /// use lockd_client::Client;
    ///
    /// async fn transfer(client: &Client) -> anyhow::Result<()> {
    ///     let guard = client.all_of(["account/1", "account/2"]).await?;
    ///     for lock in guard.locks() {
    ///         println!("holding {} with token {}", lock.name, lock.token);
    ///     }
    ///     guard.release().await?;
    ///     Ok(())
    /// }
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// #     let cell = lockd::dev::DevCell::start(None)?;
    /// #     transfer(&Client::builder().config_file(cell.client_config())?.connect().await?).await
    /// # }
    /// ```
    pub fn all_of<W: Into<WantArg>>(&self, wants: impl IntoIterator<Item = W>) -> LockBuilder {
        self.several(wants, Wants::All)
    }

    /// Starts an acquisition of one of these locks: the first in this order that is free, or else
    /// the first that becomes free. The guard's name identifies the granted lock.
    pub fn any_of<W: Into<WantArg>>(&self, wants: impl IntoIterator<Item = W>) -> LockBuilder {
        self.several(wants, Wants::Any)
    }

    /// Returns a lock that is split into `count` interchangeable segments, named `name/0` and so
    /// on.
    #[must_use]
    pub fn segments(&self, name: impl Into<NameArg>, count: u32) -> Segments {
        Segments {
            client: self.clone(),
            name: name.into(),
            count,
        }
    }

    fn one(&self, name: NameArg, mode: Mode) -> LockBuilder {
        self.acquisition(WantArg::new(name, mode).0.map(Wants::One))
    }

    fn several<W: Into<WantArg>>(
        &self,
        wants: impl IntoIterator<Item = W>,
        kind: impl FnOnce(Vec<Want>) -> Wants,
    ) -> LockBuilder {
        let wants: Result<Vec<Want>, InvalidName> =
            wants.into_iter().map(|want| want.into().0).collect();
        self.acquisition(wants.map(kind))
    }

    fn acquisition(&self, wants: Result<Wants, InvalidName>) -> LockBuilder {
        let Some(routes) = &self.routes else {
            return LockBuilder::new(Arc::clone(&self.session), wants);
        };
        let session = match &wants {
            Ok(wants) => self.session_of_all(wants),
            Err(_) => Ok(&self.session),
        };
        match session {
            Ok(session) => LockBuilder::new(Arc::clone(session), wants).routed(routes),
            Err(error) => LockBuilder::new(Arc::clone(&self.session), wants).invalid(error),
        }
    }
}

/// A lock that is read by many or written by one. Later readers do not overtake a waiting writer.
#[derive(Clone, Debug)]
pub struct RwLock {
    client: Client,
    name: NameArg,
}

impl RwLock {
    /// Starts a shared acquisition, which excludes writers but not other readers. A shared lock
    /// fences nothing.
    pub fn read(&self) -> LockBuilder {
        self.client.one(self.name.clone(), Mode::Shared)
    }

    /// Starts an exclusive acquisition, to write. [`LockGuard::downgrade`] turns the writer into a
    /// reader. Upgrades are refused, since two upgrading readers would wait for each other.
    ///
    /// [`LockGuard::downgrade`]: crate::LockGuard::downgrade
    pub fn write(&self) -> LockBuilder {
        self.client.one(self.name.clone(), Mode::Exclusive)
    }
}

/// A semaphore: it has at most one holder per permit. Each permit is a numbered slot with a fence
/// of its own: a new holder of slot 3 who presents its ticket fences off the old holder of slot 3,
/// and no other.
#[derive(Clone, Debug)]
pub struct Semaphore {
    client: Client,
    name: NameArg,
    permits: u32,
}

impl Semaphore {
    /// Starts an acquisition of one permit. The guard's [`slot`](crate::LockGuard::slot) identifies
    /// the permit.
    pub fn acquire(&self) -> LockBuilder {
        let of = self.permits;
        self.client.one(self.name.clone(), Mode::Permit { of })
    }
}

/// A lock that is split into interchangeable segments, each a lock of its own: the more there are,
/// the shorter the waits.
#[derive(Clone, Debug)]
pub struct Segments {
    client: Client,
    name: NameArg,
    count: u32,
}

impl Segments {
    /// Starts an acquisition of any one of the lock's segments, trying them in random order.
    pub fn any(&self) -> LockBuilder {
        let allowed = 1..=WANTS_MAX as u32;
        if !allowed.contains(&self.count) {
            let problem = format!(
                "are {}, but one acquisition can name only {} to {} locks",
                self.count,
                allowed.start(),
                allowed.end()
            );
            let none = self.client.any_of::<NameArg>([]);
            return none.invalid(check::invalid("segments", problem));
        }
        let mut numbers: Vec<u32> = (0..self.count).collect();
        numbers.shuffle(&mut rand::rng());
        let names = numbers.into_iter().map(|number| match &self.name.0 {
            Ok(name) => NameArg::from(format!("{name}/{number}")),
            Err(error) => NameArg(Err(*error)),
        });
        self.client.any_of(names)
    }

    /// Starts an acquisition of the one segment that belongs to `key`, always the same one.
    pub fn of(&self, key: &[u8]) -> LockBuilder {
        // FNV-1a is stable across programs and versions, which std's hasher does not promise.
        let hash = key.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
        });
        let number = hash % u64::from(self.count.max(1));
        let name = match &self.name.0 {
            Ok(name) => NameArg::from(format!("{name}/{number}")),
            Err(error) => NameArg(Err(*error)),
        };
        self.client.one(name, Mode::Exclusive)
    }
}
