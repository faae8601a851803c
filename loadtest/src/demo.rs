//! `loadtest demo`: the demo's story with any data store.

use std::path::Path;

use lockd_demo::stage::{Record, Stage};

use crate::target::{Target, TargetError, TicketScope, Writer};
use crate::upstream::{Starter, Upstream, UpstreamChoice};

/// Options of `loadtest demo`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// The data store behind the gateway: `embedded` (its own store, nothing to install),
    /// `postgres`, `mariadb` or `redis` (a private server, started for the demo) or `postgres=URL`
    /// (yours, by the URL of a superuser; the demo makes a database `lockd_demo` there and removes
    /// it again).
    #[arg(long, value_name = "UPSTREAM", default_value = "embedded")]
    pub(crate) upstream: UpstreamChoice,
    /// Print one JSON document instead of the timeline.
    #[arg(long)]
    pub(crate) json: bool,
}

impl Stage for Upstream {
    type Choice = UpstreamChoice;
    type Record = Connection;

    async fn start(
        choice: &UpstreamChoice,
        program: &Path,
        directory: &Path,
        cell: &Path,
    ) -> Result<Upstream, String> {
        let starter = Starter {
            has_rules: false,
            ..Starter::new(program, None, directory, cell.into())
        };
        let started = Box::pin(Upstream::start_with(starter, choice, program)).await;
        started.map_err(|error| error.to_string())
    }

    fn name(choice: &UpstreamChoice) -> &'static str {
        choice.name()
    }

    fn describe(&self) -> String {
        Upstream::describe(self).to_owned()
    }

    fn location(&self) -> &Target {
        self.target()
    }

    async fn stop(self) -> Result<(), String> {
        let stopped = Upstream::stop(self).await;
        stopped.map_err(|error| error.to_string())
    }
}

/// A connection that presents a ticket as an application of its data store would.
pub struct Connection {
    writer: Writer,
    scope: TicketScope,
}

impl Record for Connection {
    type Location = Target;

    async fn connect(target: &Target) -> Result<Connection, TargetError> {
        Ok(Connection {
            writer: Writer::connect(target).await?,
            scope: match target.sql_url() {
                Some(_) => TicketScope::Transaction,
                None => TicketScope::Session,
            },
        })
    }

    async fn read(&mut self) -> Result<String, TargetError> {
        self.writer.read().await
    }

    async fn write(&mut self, ticket: &str, value: &str) -> Result<(), TargetError> {
        let manner = self.scope.into();
        self.writer.write_as(manner, Some(ticket), value).await
    }
}
