//! Obtains the proof that makes a MariaDB client trust the gateway's self-signed certificate. The
//! proof depends on the account's password hash, so the fence computes it.

use gateway_core::admission::lingering;
use gateway_core::net::stream::Stream;
use gateway_core::net::upstream::CallError;
use lockd_fence::refusal::Refusal;

use super::admin::Admin;
use crate::wire::connection::first;
use crate::wire::messages::Unwelcome;
use crate::wire::probe;
use crate::wire::response::Dialect;

/// A login that the server has accepted.
pub(crate) struct Login<'a> {
    /// The server's number for the login's connection.
    pub(crate) connection: u32,
    /// The nonce of the login.
    pub(crate) scramble: &'a [u8],
    /// The certificate that the gateway has shown to the client.
    pub(crate) certificate: &'a [u8],
}

impl Login<'_> {
    /// Returns the proof, or `None` if there is none. Asks the idle connection `server` for its
    /// account, because only the server knows which of a user's accounts it has chosen.
    pub(crate) async fn proof(
        &self,
        admin: &Admin,
        server: &mut Stream,
        dialect: Dialect,
    ) -> Result<Option<String>, Unwelcome> {
        let account = probe::current_user(server, dialect)
            .await
            .map_err(|error| {
                let reason = format!("cannot ask the server for this login's account: {error}");
                Unwelcome::Refusal(Refusal::Unavailable(reason))
            })?;
        let digest = self.digest(admin, account.as_deref()).await;
        Ok(digest.unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot compute the proof of the gateway's certificate for a MariaDB login; a \
                 client that verifies it may refuse to connect"
            );
            None
        }))
    }

    async fn digest(
        &self,
        admin: &Admin,
        account: Option<&[u8]>,
    ) -> Result<Option<String>, CallError> {
        let connection = u64::from(self.connection);
        let Some(account) = account else {
            return admin
                .vouch(connection, self.scramble, self.certificate)
                .await;
        };
        let sql = "call fence.vouch_for(?, ?, ?, ?)";
        let parameters = (connection, account, self.scramble, self.certificate);
        first(&lingering::repeat(|| admin.read(sql, parameters.into())).await?)
    }
}
