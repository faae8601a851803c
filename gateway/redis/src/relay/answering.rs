//! Answers or refuses the commands that must not reach the server as they are, other than tickets.

use std::future::poll_fn;
use std::time::Duration;

use gateway_core::net::legs::End;
use gateway_core::net::locality::{UNPROVEN, UNPROVEN_REMEDY};
use gateway_core::telemetry::Refused;

use super::{LAST_WORDS_WAIT, Relay};
use crate::wire::resp;

/// How long a `SENTINEL` command waits for the replies to the commands before it.
const EARLIER_REPLIES_WAIT: Duration = Duration::from_secs(30);

impl Relay {
    /// Answers a Sentinel client's command, once the client has the replies to its earlier ones.
    pub(super) async fn answer_as_sentinel(&mut self, words: &[String]) -> Result<(), End> {
        let earlier_replies = async {
            while !self.from_server.has_answered(self.from_client.commands()) {
                self.from_server.scan();
                match self.from_server.stopped() {
                    Some(_) => self.advance().await?,
                    None => poll_fn(|cx| self.poll_relay(cx)).await?,
                }
            }
            Ok(())
        };
        let answered = tokio::time::timeout(EARLIER_REPLIES_WAIT, earlier_replies).await;
        answered.unwrap_or_else(|_| {
            Err(End::Dismissed(
                "a SENTINEL command was sent while an earlier command was still blocked; send it \
                 on a connection of its own"
                    .into(),
            ))
        })?;
        self.from_client.take_out();
        let is_resp3 = self.from_server.is_resp3();
        let reply = self.sentinel.as_mut().map(|it| it.answer(words, is_resp3));
        self.legs.tell_client(&reply.unwrap_or_default()).await
    }

    /// Replaces a client's login as the gateway's user with one that must fail, so the server
    /// refuses it in order with the other replies.
    pub(super) fn refuse_own_credentials(&mut self) {
        self.client().refused_by_server(Refused {
            code: "WRONGPASS",
            resource: "",
            lock: "",
            text: "the gateway's own user cannot log in through the gateway",
        });
        let failing = resp::command(&["AUTH", "lockd:refused", "refused"]);
        self.from_client.replace(&failing);
    }

    /// Ends the connection of a remote client that logs in as a user without a password.
    pub(super) async fn refuse_unproven(&mut self) -> End {
        // The client would take the error for the reply to an earlier command that still lacks one.
        if self.from_server.has_answered(self.from_client.commands())
            && self.from_server.buffer.all_sent()
        {
            let line = resp::line('-', &format!("DENIED {UNPROVEN}. {UNPROVEN_REMEDY}"));
            let _ = tokio::time::timeout(LAST_WORDS_WAIT, self.legs.tell_client(&line)).await;
        }
        tracing::info!(peer = %self.client().who().peer, reason = UNPROVEN, "a client was refused");
        End::Dismissed(UNPROVEN.into())
    }

    /// Replaces a client's unreadable command with an invalid header, so the server answers the
    /// earlier commands, reports a protocol error and closes the connection.
    pub(super) async fn refuse_unreadable(&mut self) -> End {
        if self.legs.tell_server(b"*invalid\r\n").await.is_ok() {
            let _ = tokio::time::timeout(LAST_WORDS_WAIT, self.drain_server()).await;
        }
        End::Dismissed("the client's login or refused script is too long or malformed".into())
    }
}
