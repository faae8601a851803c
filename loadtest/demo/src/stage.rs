//! The data store behind the demo's gateway.
//!
//! The demo itself has only the embedded store, so that it compiles no database driver. `loadtest
//! demo` tells the same story with a database.

use std::net::SocketAddr;
use std::path::Path;

use lockd_harness::gateway::{self, GATEWAY_COMMAND};
use lockd_harness::record::{LOCK, StoreKey, TargetError, within};
use lockd_testbed::fenced::GatewayConfig;
use lockd_testbed::process::Process;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A running gateway and its data store.
#[allow(async_fn_in_trait, reason = "the demo runs on one thread")]
pub trait Stage: Sized {
    /// The command line's choice of a data store.
    type Choice;
    type Record: Record;

    /// Starts the data store and the gateway by running `program`. `cell` is the path of the
    /// gateway's `client.toml`.
    async fn start(
        choice: &Self::Choice,
        program: &Path,
        directory: &Path,
        cell: &Path,
    ) -> Result<Self, String>;

    /// Returns the data store's name in reports.
    fn name(choice: &Self::Choice) -> &'static str;

    /// Describes the gateway for the timeline.
    fn describe(&self) -> String;

    /// Returns the location of the record that the clients write.
    fn location(&self) -> &<Self::Record as Record>::Location;

    async fn stop(self) -> Result<(), String>;
}

/// A connection to the record that the demo's clients write.
#[allow(async_fn_in_trait, reason = "the demo runs on one thread")]
pub trait Record: Sized {
    type Location: Serialize + DeserializeOwned;

    async fn connect(location: &Self::Location) -> Result<Self, TargetError>;

    async fn read(&mut self) -> Result<String, TargetError>;

    async fn write(&mut self, ticket: &str, value: &str) -> Result<(), TargetError>;
}

/// A gateway in front of its embedded store.
pub struct Embedded {
    gateway: Process,
    address: SocketAddr,
}

impl Stage for Embedded {
    type Choice = ();
    type Record = StoreKey;

    async fn start(_: &(), program: &Path, directory: &Path, cell: &Path) -> Result<Self, String> {
        let settings = GatewayConfig::parse("listen = '127.0.0.1:0'\nstore.data = 'store'");
        let settings = settings.with_cell(cell).to_string();
        std::fs::write(gateway::config_file(directory), settings)
            .map_err(|error| format!("cannot set up the gateway: {error}"))?;
        let started = gateway::start(program, GATEWAY_COMMAND, directory).await;
        let (gateway, address) = started.map_err(|error| error.to_string())?;
        Ok(Embedded { gateway, address })
    }

    fn name(_: &()) -> &'static str {
        "embedded"
    }

    fn describe(&self) -> String {
        let address = self.address;
        format!("listens on {address}, in front of its embedded store")
    }

    fn location(&self) -> &SocketAddr {
        &self.address
    }

    async fn stop(mut self) -> Result<(), String> {
        self.gateway.stop();
        Ok(())
    }
}

impl Record for StoreKey {
    type Location = SocketAddr;

    async fn connect(address: &SocketAddr) -> Result<StoreKey, TargetError> {
        // In the embedded store, a key is covered by the lock of the same name.
        StoreKey::connect(*address, LOCK).await
    }

    async fn read(&mut self) -> Result<String, TargetError> {
        within(StoreKey::read(self)).await
    }

    async fn write(&mut self, ticket: &str, value: &str) -> Result<(), TargetError> {
        within(StoreKey::write(self, ticket, value)).await
    }
}
