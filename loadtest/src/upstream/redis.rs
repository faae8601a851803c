//! The demo's users and keys on a private Redis server. They are deleted with the server.

use std::net::SocketAddr;

use lockd_testbed::fenced::{Connection, GatewayConfig};

use super::database::password;
use crate::target::{ROW, Target};

/// The prefix of the demo's guarded Redis keys.
const GUARDED: &str = "orders";

/// Prefix of the keys that need no ticket.
const PLAIN: &str = "plain_orders";

/// The user that installs the fence. The installation takes away the default user's rights.
const ADMINISTRATOR: &str = "lockd-demo-admin";

/// The application's user, which the installation creates.
const APPLICATION: &str = "lockd-demo-application";

/// The gateway's user, which the installation creates.
const GATEWAY: &str = "lockd-demo-gateway";

/// The mechanism with which Redis refuses stale writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fence {
    AccessList,
    Data,
}

/// A Redis server that is prepared for the demo.
pub(super) struct Database {
    fence: Fence,
    address: SocketAddr,
    admin_password: String,
    application_password: String,
    gateway_password: String,
}

impl Database {
    /// Creates an administrator on the server at `redis://IP:PORT`, which needs no login yet.
    ///
    /// # Errors
    /// If the URL has another form or the server refuses.
    pub(super) async fn create(url: &str, fence: Fence) -> Result<Database, String> {
        let address = url.strip_prefix("redis://").and_then(|it| it.parse().ok());
        let database = Database {
            fence,
            address: address.ok_or("write the server's URL as redis://IP:PORT")?,
            admin_password: password(),
            application_password: password(),
            gateway_password: password(),
        };
        let mut server = Connection::open(url).await?;
        let mut users = vec![(ADMINISTRATOR, &database.admin_password)];
        if fence == Fence::Data {
            // The installation of the data fence creates no users.
            users.push((APPLICATION, &database.application_password));
            users.push((GATEWAY, &database.gateway_password));
        }
        for (name, password) in users {
            let create = format!("ACL SETUSER {name} on >{password} ~* &* +@all");
            server.try_run(&create).await?;
        }
        Ok(database)
    }

    /// Returns the settings of a gateway in front of this server.
    #[must_use]
    pub(super) fn gateway_settings(&self, lock: &str) -> GatewayConfig {
        let password = &self.application_password;
        let fence = match self.fence {
            Fence::AccessList => {
                format!("app = [{{ name = '{APPLICATION}', password = '{password}' }}]")
            }
            Fence::Data => "fence = 'data'".to_owned(),
        };
        GatewayConfig::parse(&format!("[[guard]]\nkeys = '{GUARDED}:*'\nlock = '{lock}'"))
            .set("redis.host", self.address.ip().to_string())
            .set("redis.port", i64::from(self.address.port()))
            .set("redis.user", GATEWAY)
            .set("redis.password", self.gateway_password.as_str())
            .set("redis.free", vec![format!("{PLAIN}:*")])
            .with_server(&fence)
    }

    #[must_use]
    pub(super) fn admin_url(&self) -> String {
        let (password, address) = (&self.admin_password, self.address);
        format!("redis://{ADMINISTRATOR}:{password}@{address}")
    }

    /// Returns a guarded key, reached through the gateway.
    #[must_use]
    pub(super) fn target(&self, gateway: SocketAddr) -> Target {
        self.key(gateway, GUARDED)
    }

    /// Returns a key that needs no ticket, reached directly.
    #[must_use]
    pub(super) fn plain_target(&self) -> Target {
        self.key(self.address, PLAIN)
    }

    fn key(&self, address: SocketAddr, prefix: &str) -> Target {
        let password = &self.application_password;
        Target::Key {
            url: format!("redis://{APPLICATION}:{password}@{address}"),
            key: format!("{prefix}:{ROW}"),
        }
    }
}
