//! The routes from a client to PostgreSQL: gateways of each mode, and poolers on either side.

use std::net::SocketAddr;

use gateway_core::config::Config;
use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::Raw;
use gateway_fixtures::{Bed, GatewayConfig, GatewayProcess, Running, start_gateway};
use gateway_postgres::config::PostgresConfig;

/// An address for clients, which serves until it is dropped.
pub(super) struct Route {
    pub(super) name: &'static str,
    pub(super) address: SocketAddr,
    _running: (Option<Running>, Option<PrivatePooler>),
}

impl Route {
    fn to(name: &'static str, gateway: Running, pooler: Option<PrivatePooler>) -> Route {
        Route {
            name,
            address: gateway.address,
            _running: (Some(gateway), pooler),
        }
    }
}

/// Starts a gateway in row mode, a pooler in front of it, and both [`ways`].
pub(super) async fn routes(bed: &Bed) -> [Route; 4] {
    let (rows, [direct, pooled]) = (bed.gateway().await, ways(bed).await);
    let pooler = PrivatePooler::start(rows.address.port(), 2);
    let front = Route {
        name: "pooler in front",
        address: ([127, 0, 0, 1], pooler.config().port).into(),
        _running: (None, Some(pooler)),
    };
    [Route::to("row mode", rows, None), front, direct, pooled]
}

/// Starts two gateways in transaction mode: one direct, and one through a pooler with few
/// connections.
pub(super) async fn ways(bed: &Bed) -> [Route; 2] {
    ways_with_pool(bed, 3).await
}

pub(super) async fn ways_with_pool(bed: &Bed, connections: u32) -> [Route; 2] {
    let pooler = PrivatePooler::start(bed.server.port(), connections);
    let direct = Route::to("direct", bed.transaction_gateway(None).await, None);
    let pooled = bed.transaction_gateway(Some(&pooler)).await;
    [direct, Route::to("pooled", pooled, Some(pooler))]
}

/// Connects with a start-up ticket for `orders/1`.
pub(super) async fn holder(bed: &Bed, address: SocketAddr, token: u64) -> Raw {
    bed.raw_holder(address, &[("orders/1", token)]).await
}

/// Returns the section `[postgres]`.
pub(super) fn section(config: &mut Config) -> &mut PostgresConfig {
    config.upstream.get_mut().unwrap()
}

/// Starts a gateway process that serves its metrics on a socket in the test's directory.
pub(super) fn gateway_with_metrics(bed: &Bed, settings: GatewayConfig) -> GatewayProcess {
    let socket = format!("unix:{}/metrics", bed.dir.path().display());
    start_gateway(&settings.set("metrics", socket).write(&bed.dir))
}
