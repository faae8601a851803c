//! Makes room for a holder whose login the server has refused because of a connection limit.
//!
//! A stale holder's connections end when its successor is admitted, and an admission normally
//! follows a login. So a stale pool that fills the limit would keep its successor out. This module
//! runs the admission on the gateway's own connections instead, and registers no session.

use lockd_fence::refusal::Refusal;

use crate::admission::gateway::Backend;
use crate::admission::login::{FencedLogin, UserName};
use crate::admission::session::Session;

impl<W: FencedLogin> Session<W> {
    /// Shuts out the earlier holders of the locks in a refused login's user name and `tickets`,
    /// after the checks of an ordinary login. Returns whether another login is worth trying.
    ///
    /// The server must have verified the password, because anybody can guess a claim. This session
    /// has no connection to the server, so its writer's [`FencedLogin`] methods must need none.
    pub async fn make_room(mut self, name: &UserName, tickets: Option<&str>) -> bool {
        if !name.claims_locks() && tickets.is_none() {
            return false;
        }
        let shut_out = self.shut_out_earlier_holders(name, tickets).await;
        shut_out
            .inspect_err(|refusal| self.client.refused_login(refusal, &name.claims))
            .is_ok()
    }

    async fn shut_out_earlier_holders(
        &mut self,
        name: &UserName,
        tickets: Option<&str>,
    ) -> Result<(), Refusal> {
        self.log_in(name, tickets).await?;
        W::Server::close(&self.gateway, &self.login).await
    }
}
