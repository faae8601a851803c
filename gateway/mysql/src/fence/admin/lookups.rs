//! The calls that clients without a ticket and health probes need. They do not queue behind
//! admissions, which a backup can block. They share the admissions' pool of connections, so they
//! also work on a full server.

use gateway_core::admission::lingering;
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::findings::Finding;
use mysql_async::{Params, Row};

use super::{Admin, Link, Thread, place};
use crate::wire::connection::{field, first};

const IDENTIFY: &str = "call fence.identify(?)";

/// The server's description of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) thread: Thread,
    /// The connection's origin as the server sees it: `address:port`.
    pub(crate) host: String,
    /// Any privileges with which the connection's account could disable the fence.
    pub(crate) excess: Option<String>,
    /// The name of the connection's account.
    pub(crate) user: String,
    /// The server's own name.
    pub(crate) server: Vec<u8>,
    /// False if [`Admin::has_guards`] would find no table to look at.
    pub(crate) may_have_guards: bool,
}

impl Admin {
    /// Checks that the server is reachable and the fence is usable.
    ///
    /// # Errors
    /// [`CallError`] with the reason.
    pub async fn ping(&self) -> Result<(), CallError> {
        self.links.poll("call fence.marks(?)", (0,).into()).await?;
        // Ending an older writer takes two connections at once, so the second is opened early.
        if let Err(error) = self.evictions.reserve().await {
            tracing::debug!(
                %error,
                "cannot open a spare connection for terminating old holders' sessions; the gateway \
                 tries again when it needs one"
            );
        }
        Ok(())
    }

    /// Identifies the server thread with this connection number; `None` if there is none.
    pub(crate) async fn identify(&self, connection: u64) -> Result<Option<Identity>, CallError> {
        identity(
            connection,
            &self.call(connection, IDENTIFY, (connection,)).await?,
        )
    }

    /// Like [`Admin::identify`], for a connection that has never asked for admission. The call can
    /// delete registrations, so an unanswered one is ended before the next, on the same link.
    pub(crate) async fn identify_newcomer(
        &self,
        connection: u64,
    ) -> Result<Option<Identity>, CallError> {
        let link = place(&self.newcomers, connection)?;
        let rows = lingering::repeat(|| async {
            let mut link = link.lock().await;
            self.links
                .call(&mut link, IDENTIFY, (connection,).into())
                .await
        });
        identity(connection, &rows.await?)
    }

    /// Returns the digest that proves to a MariaDB client that the server knows its password, so
    /// that it accepts a self-signed certificate. `None` if the account has no suitable password.
    pub(crate) async fn vouch(
        &self,
        connection: u64,
        scramble: &[u8],
        certificate: &[u8],
    ) -> Result<Option<String>, CallError> {
        let sql = "call fence.vouch(?, ?, ?)";
        let parameters = (connection, scramble, certificate);
        first(&lingering::repeat(|| self.read(sql, parameters.into())).await?)
    }

    /// Runs a statement that only reads, and so needs no order.
    pub(crate) async fn read(&self, sql: &str, parameters: Params) -> Result<Vec<Row>, CallError> {
        let _permit = self.reads.acquire().await;
        self.links.call(&mut Link::default(), sql, parameters).await
    }
}

fn identity(connection: u64, rows: &[Row]) -> Result<Option<Identity>, CallError> {
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    // Older fences lack these columns, or have not granted the gateway's account their procedures.
    let (Ok(true), Ok(may_have_guards)) = (field(row, 7), field(row, 8)) else {
        return Err(CallError::Unsupported(format!(
            "the gateway's account can use only a fence from before 0.11.0; {}",
            Finding::UPGRADE
        )));
    };
    Ok(Some(Identity {
        host: field(row, 0)?,
        excess: field(row, 3)?,
        user: field(row, 4)?,
        server: field(row, 5)?,
        may_have_guards,
        thread: Thread {
            connection,
            boot: field(row, 2)?,
        },
    }))
}
