//! Watches the holders of locks.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use lockd_protocol::client::Scope;

use crate::client::Client;
use crate::core::Update;
use crate::error::WatchError;
use crate::handle::command::{Command, WatchCommand, WatchId};
use crate::handle::{Session, Shared};
use crate::inbox::Inbox;
use crate::name::NameArg;

/// A watch of one lock, or of all locks under a prefix: their holders, then each change, in order
/// and without gaps.
///
/// The watch continues through elections and lost connections. The first update is
/// [`Update::Snapshot`]. If events were missed anyway, the next update is [`Update::Resync`], never
/// a later event. [`Holders`](crate::Holders) builds the current state from the updates.
///
/// While the cell is unavailable, a watch reports neither updates nor errors.
/// [`Client::trouble`] names the nodes that the client cannot reach.
///
/// A watch needs no session and keeps none open. It lasts until it is dropped, even after its
/// client.
///
/// A watch is also a [`Stream`], which ends after its first error. Its own methods
/// [`next`](Watch::next) and [`try_next`](Watch::try_next) take precedence over those of
/// `StreamExt`, so write `StreamExt::next(&mut watch)` for the stream's next item.
#[derive(Debug)]
#[must_use = "dropping a watch ends it"]
pub struct Watch {
    shared: Arc<Shared>,
    id: WatchId,
    inbox: Arc<Inbox>,
    /// True once the stream has yielded its error.
    is_stream_over: bool,
}

impl Client {
    /// Watches the holders of one lock. You need no watch to wait for a lock.
    ///
    /// ```
    /// use lockd_client::{Client, Holders};
    ///
    /// async fn observe(client: &Client) -> anyhow::Result<()> {
    ///     let mut watch = client.watch("import");
    ///     let guard = client.lock("import").await?;
    ///
    ///     let mut holders = Holders::default();
    ///     while !holders.iter().any(|holder| holder.token == guard.token()) {
    ///         holders.apply(&watch.next().await?);
    ///     }
    ///     Ok(())
    /// }
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// #     let cell = lockd::dev::DevCell::start(None)?;
    /// #     observe(&Client::builder().config_file(cell.client_config())?.connect().await?).await
    /// # }
    /// ```
    pub fn watch(&self, name: impl Into<NameArg>) -> Watch {
        match name.into().0 {
            Ok(name) => begin(self.session_of(&name), Ok(Scope::Lock(name.clone()))),
            Err(error) => begin(&self.session, Err(WatchError::from(error))),
        }
    }

    /// Watches every lock whose name begins with `prefix`, which may be empty. With several
    /// [`Cells`](crate::Cells), these locks must belong to one cell; see [`Client::in_cell`] for
    /// the others.
    pub fn watch_prefix(&self, prefix: impl Into<String>) -> Watch {
        let prefix = prefix.into();
        match self.session_under(&prefix) {
            Ok(session) => begin(session, Ok(Scope::Prefix(prefix))),
            Err(error) => begin(&self.session, Err(error)),
        }
    }
}

fn begin(session: &Session, scope: Result<Scope, WatchError>) -> Watch {
    let id = WatchId(session.shared.next_id());
    let watch = Watch {
        shared: Arc::clone(&session.shared),
        id,
        inbox: Arc::new(Inbox::default()),
        is_stream_over: false,
    };
    let begun = scope.and_then(|scope| {
        let inbox = Arc::clone(&watch.inbox);
        let begin = WatchCommand::Begin { id, scope, inbox };
        let sent = session.send(Command::Watch(begin));
        sent.map_err(|_| WatchError::Closed)
    });
    if let Err(error) = begun {
        watch.inbox.end(error);
    }
    watch
}

impl Watch {
    /// Waits for the next update. Cancel-safe.
    ///
    /// # Errors
    /// [`WatchError`] if the watch has ended.
    pub async fn next(&mut self) -> Result<Update, WatchError> {
        poll_fn(|cx| self.poll_update(cx)).await
    }

    /// Returns the next update without waiting, if there is one.
    ///
    /// # Errors
    /// [`WatchError`] if the watch has ended.
    pub fn try_next(&mut self) -> Result<Option<Update>, WatchError> {
        let update = self.inbox.take()?;
        if update.is_none() && self.inbox.has_overflown() {
            let again = WatchCommand::Again { id: self.id };
            let sent = self.shared.send(Command::Watch(again));
            sent.map_err(|_| WatchError::Closed)?;
        }
        Ok(update)
    }

    fn poll_update(&mut self, cx: &Context<'_>) -> Poll<Result<Update, WatchError>> {
        // Register first, so that an update that arrives after the check below wakes this task.
        self.inbox.register(cx.waker());
        let update = self.try_next().transpose();
        update.map_or(Poll::Pending, Poll::Ready)
    }
}

impl Stream for Watch {
    type Item = Result<Update, WatchError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_stream_over {
            return Poll::Ready(None);
        }
        let update = ready!(self.poll_update(cx));
        self.is_stream_over = update.is_err();
        Poll::Ready(Some(update))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let end = WatchCommand::End { id: self.id };
        // Ignore a failed send: if the background task is gone, the watch has already ended.
        let _ = self.shared.send(Command::Watch(end));
    }
}
