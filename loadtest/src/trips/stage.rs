//! A database and its gateway, with a forwarder in front of each that can delay or hold answers.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::target::Target;
use crate::upstream::{Upstream, UpstreamChoice};
use lockd_client::ClientConfig;
use lockd_harness::keeper::{KeepOptions, Keeper, Kept};
use lockd_protocol::NodeId;
use lockd_testbed::cell::{OwnCell, edit_config};
use lockd_testbed::forwarder::{Forwarder, Line};

use super::{Database, TripsArgs, text};
use crate::peer::servers::reason;
use crate::run::scene::route::GatewayProgram;

/// The path from a client to the database.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// To unguarded data, without the gateway.
    Direct,
    /// Through the gateway and the forwarder in front of it.
    RemoteGateway,
    /// Through the gateway without that forwarder, which would cost CPU time.
    LocalGateway,
}

pub(super) struct Stage {
    pub(super) database: Database,
    pub(super) gateway: GatewayProgram,
    pub(super) to_gateway: Arc<Line>,
    pub(super) to_database: Arc<Line>,
    plain: Target,
    remote: Target,
    // Field order matters: the gateway is dropped before its database.
    pub(super) upstream: Upstream,
    pub(super) keeper: Keeper,
    _forwarders: [Forwarder; 2],
}

impl Stage {
    pub(super) async fn start(
        arguments: &TripsArgs,
        database: Database,
        gateway: &GatewayProgram,
        program: &Path,
        directory: &Path,
        cell: &OwnCell,
    ) -> Result<Stage, String> {
        let (kept, choice) = match database {
            Database::Postgres => (Kept::Postgres, UpstreamChoice::PrivatePostgres),
            Database::Mariadb => (Kept::Mariadb, UpstreamChoice::Mariadb),
            Database::Redis => (Kept::Redis, UpstreamChoice::Redis),
            Database::RedisData => (Kept::Redis, UpstreamChoice::RedisData),
        };
        let options = KeepOptions {
            clients: 2 * u64::from(arguments.connections),
            ..KeepOptions::default()
        };
        std::fs::create_dir(directory).map_err(text)?;
        let keeper = Keeper::start(program, directory, kept, &options).await;
        let keeper = keeper.map_err(reason)?;
        let (to_gateway, to_database) = (Arc::default(), Arc::default());
        let mut admin_url = keeper.url().to_owned();
        let at_database = reroute(&mut admin_url, &to_database).await?;

        let starter = gateway.starter(program, directory, cell.gateway_config().into());
        let upstream = starter.in_front_of(&choice, &admin_url).await;
        let upstream = upstream.map_err(text)?;
        let plain = upstream.make_plain_table().await.map_err(text)?;
        let mut remote = upstream.target().clone();
        let at_gateway = reroute(url_of(&mut remote), &to_gateway).await?;
        Ok(Stage {
            database,
            gateway: gateway.clone(),
            to_gateway,
            to_database,
            plain: plain.expect("only the embedded store has no unguarded data"),
            remote,
            upstream,
            keeper,
            _forwarders: [at_database, at_gateway],
        })
    }

    pub(super) fn target(&self, way: Way) -> &Target {
        match way {
            Way::Direct => &self.plain,
            Way::RemoteGateway => &self.remote,
            Way::LocalGateway => self.upstream.target(),
        }
    }

    /// Returns the application's URL without its parameters, which are specific to Rust's drivers.
    pub(super) fn url(&self, way: Way) -> String {
        let mut target = self.target(way).clone();
        let mut parts = url_of(&mut target).split('?');
        parts.next().unwrap_or_default().to_owned()
    }

    pub(super) fn set_delays(&self, gateway: Duration, database: Duration) {
        self.to_gateway.set_delay(gateway);
        self.to_database.set_delay(database);
    }
}

/// Points the clients' configuration at a slow link to the leader, unless `delay` is zero. A
/// follower would redirect clients to the leader's own address.
pub(super) async fn delay_cell(
    cell: &OwnCell,
    leader: NodeId,
    delay: Duration,
) -> Result<Option<Forwarder>, String> {
    if delay.is_zero() {
        return Ok(None);
    }
    let config = ClientConfig::load(cell.client_config()).map_err(text)?;
    let mut address = config.nodes[leader.0 as usize - 1].clone();
    let line = Arc::new(Line::default());
    line.set_delay(delay);
    let forwarder = reroute(&mut address, &line).await?;
    let replace =
        |file: String, node: &String| file.replace(&format!("{node:?}"), &format!("{address:?}"));
    let edit = |file| config.nodes.iter().fold(file, replace);
    edit_config(cell.client_config(), edit).map_err(text)?;
    Ok(Some(forwarder))
}

/// Starts a forwarder to the server in `url`, and puts the forwarder's address into `url`.
async fn reroute(url: &mut String, line: &Arc<Line>) -> Result<Forwarder, String> {
    let server = url.split(['/', '@']).find_map(|part| part.parse().ok());
    let server: SocketAddr = server.expect("a private server's URL has an IP address and a port");
    let anywhere = (Ipv4Addr::LOCALHOST, 0).into();
    let forwarder = Forwarder::start(anywhere, vec![server], Arc::clone(line)).await;
    let forwarder =
        forwarder.map_err(|error| format!("cannot start a forwarder to {server}: {error}"))?;
    *url = url.replace(&server.to_string(), &forwarder.address.to_string());
    Ok(forwarder)
}

pub(super) fn url_of(target: &mut Target) -> &mut String {
    match target {
        Target::Row { connection, .. } => connection,
        Target::MariadbRow { url, .. } | Target::Key { url, .. } => url,
        Target::Store { .. } => unreachable!("--databases does not offer the embedded store"),
    }
}
