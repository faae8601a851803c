//! A session with a cell, and the acquisition of locks in it.

use std::time::Duration;

use lockd_client::{AcquireError, Client, LockBuilder, Mode, Wait};
use pyo3::prelude::*;

use crate::config::{Config, Settings};
use crate::connected::Connected;
use crate::connector::Connector;
use crate::election::{Leader, Observer};
use crate::errors::{Exception, TimedOut};
use crate::held::{Held, Metadata};
use crate::operation::Operation;
use crate::process::ProcessLocal;
use crate::seconds::Seconds;
use crate::who::Who;

#[pyclass(frozen)]
pub(crate) struct Session(ProcessLocal<Connected>);

impl Session {
    pub(crate) fn new(connected: Connected) -> Session {
        Session(ProcessLocal::new(connected))
    }

    fn acquisition(
        &self,
        names: String,
        builder: impl FnOnce(&Client) -> LockBuilder,
    ) -> Result<Acquisition, Exception> {
        let connected = self.0.get()?.clone();
        Ok(Acquisition(ProcessLocal::new(Wanted {
            builder: builder(&connected.client),
            names,
            connected,
        })))
    }
}

#[pymethods]
impl Session {
    /// Connects to the cell and opens a session, or joins the connector's attempt to do so.
    #[staticmethod]
    fn connect(
        connector: &Connector,
        config: &Config,
        settings: &Settings,
        program: String,
    ) -> Result<Operation, Exception> {
        let builder = Client::builder().cells(config.cells.clone());
        let builder = settings.clone().apply(builder, program);
        connector.join(None, async {
            Ok(Connected::new(builder.connect().await?)?)
        })
    }

    fn lock(&self, name: String, shared: bool) -> Result<Acquisition, Exception> {
        self.acquisition(name.clone(), |client| match shared {
            true => client.rw_lock(name).read(),
            false => client.lock(name),
        })
    }

    fn semaphore(&self, name: String, permits: u32) -> Result<Acquisition, Exception> {
        self.acquisition(name.clone(), |client| {
            client.semaphore(name, permits).acquire()
        })
    }

    fn all_of(
        &self,
        exclusive: Vec<String>,
        shared: Vec<String>,
    ) -> Result<Acquisition, Exception> {
        let names = [&exclusive[..], &shared].concat().join(" and ");
        self.acquisition(names, |client| client.all_of(wants(exclusive, shared)))
    }

    fn any_of(
        &self,
        exclusive: Vec<String>,
        shared: Vec<String>,
    ) -> Result<Acquisition, Exception> {
        let names = [&exclusive[..], &shared].concat().join(" or ");
        self.acquisition(names, |client| client.any_of(wants(exclusive, shared)))
    }

    fn who(&self, name: String) -> Result<Operation, Exception> {
        let connected = self.0.get()?;
        let client = connected.client.clone();
        Ok(connected.operation(async move { Ok(client.who(name).await?.map(Who::from)) }))
    }

    fn leader(&self, name: String) -> Result<Operation, Exception> {
        let connected = self.0.get()?;
        let election = connected.client.election(name);
        Ok(connected.operation(async move { Ok(election.leader().await?.map(Leader::from)) }))
    }

    fn observe(&self, name: String) -> Result<Observer, Exception> {
        Ok(Observer::new(self.0.get()?.clone(), name))
    }

    fn reload(&self, config: &Config) -> Result<(), Exception> {
        Ok(self.0.get()?.client.reload_cells(config.cells.clone())?)
    }

    fn close(&self) -> Result<Operation, Exception> {
        let connected = self.0.get()?;
        let client = connected.client.clone();
        Ok(connected.operation(async move {
            client.close().await;
            Ok(None::<bool>)
        }))
    }
}

fn wants(exclusive: Vec<String>, shared: Vec<String>) -> impl Iterator<Item = (String, Mode)> {
    let exclusive = exclusive.into_iter().map(|name| (name, Mode::Exclusive));
    exclusive.chain(shared.into_iter().map(|name| (name, Mode::Shared)))
}

/// A prepared acquisition of one or more locks, which has not started yet.
#[pyclass(frozen)]
pub(crate) struct Acquisition(ProcessLocal<Wanted>);

struct Wanted {
    builder: LockBuilder,
    /// The lock names, for error messages.
    names: String,
    connected: Connected,
}

#[pymethods]
impl Acquisition {
    #[pyo3(signature = (
        *, wait=None, metadata=None, owner=None, reentries=1, barging=false,
        delay_after_expiry=None, at_most=None
    ))]
    #[allow(
        clippy::too_many_arguments,
        reason = "they are Python's keyword arguments"
    )]
    fn acquire(
        &self,
        wait: Option<Seconds>,
        metadata: Option<Metadata>,
        owner: Option<String>,
        reentries: u32,
        barging: bool,
        delay_after_expiry: Option<Seconds>,
        at_most: Option<Seconds>,
    ) -> Result<Operation, Exception> {
        let Wanted {
            builder,
            names,
            connected,
        } = self.0.get()?;
        let wait = match wait {
            None => Wait::Forever,
            Some(Seconds(Duration::ZERO)) => Wait::Try,
            Some(Seconds(span)) => Wait::For(span),
        };
        let mut builder = builder.clone().wait(wait);
        if let Some(metadata) = &metadata {
            builder = builder.metadata(metadata);
        }
        if let Some(owner) = owner {
            builder = builder.reentrant(owner, reentries);
        }
        if barging {
            builder = builder.barging();
        }
        if let Some(Seconds(delay)) = delay_after_expiry {
            builder = builder.delay_after_expiry(delay);
        }
        if let Some(Seconds(limit)) = at_most {
            builder = builder.at_most(limit);
        }
        let (names, held_by) = (names.clone(), connected.clone());
        Ok(connected.operation(async move {
            match (builder.acquire().await, wait) {
                (Err(AcquireError::TimedOut), Wait::For(span)) => {
                    let text = format!("{names} did not become free within {span:?}");
                    Err(TimedOut::new_err(text).into())
                }
                (guard, _) => Ok(Held::new(guard?, held_by)),
            }
        }))
    }
}
