//! Queries lockd through its client, which connects on first use. A gateway can therefore start,
//! and serve sessions that are already admitted, without a cell.

mod addresses;

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use lockd_client::{Cells, Client, LockGuard, QueryError, Wait};
use lockd_fence::refusal::{BadTicket, Refusal};
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::client::Refusal::NoRight;
use lockd_protocol::limits::{PAGE_ITEMS_MAX, TOKEN_END};
use lockd_protocol::types::{LockName, Mode, Token};
use lockd_runtime::os::host_name;
use lockd_runtime::reload::Reloads;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

use super::{Answer, Cell, CellError, OwnLock, ended};
use crate::limits::ACTIVE_TTL;
use crate::net::tasks::{Boxed, SpawnBoxed as _};

/// The TTL of the session that takes a throwaway lock to learn the newest token. It holds that lock
/// for a moment only.
const DRAW_TTL: Duration = Duration::from_secs(5);

/// The timeout for a node's status, which only improves messages.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The highest possible token.
const TOKEN_MAX: Token = Token(TOKEN_END - 1);

/// A lockd cell as the gateway's lock service, reached through its client configuration file.
pub struct LockdCell {
    config: PathBuf,
    /// The client, and the task that reloads its configuration.
    client: OnceCell<(Client, JoinSet<()>)>,
}

impl LockdCell {
    /// Builds a client for a cell without connecting.
    #[must_use]
    pub fn new(client_config: PathBuf) -> LockdCell {
        LockdCell {
            config: client_config,
            client: OnceCell::new(),
        }
    }

    /// Returns the client, connecting on first use.
    pub(crate) async fn client(&self) -> Result<&Client, CellError> {
        let connected = self
            .client
            .get_or_try_init(|| async {
                let reloads = Reloads::of_client(self.config.clone());
                let cells = Cells::load(&self.config).map_err(failed)?;
                // Forwarded writes may still be in flight when the gateway drops its lost lock.
                let builder = Client::builder()
                    .leave_lost_sessions()
                    .cells(cells)
                    .description("gateway")
                    .ttl(DRAW_TTL);
                let client = builder.without_session().connect().await.map_err(failed)?;
                let mut reading = JoinSet::new();
                reading.spawn_boxed(reload(self.config.clone(), reloads, client.clone()));
                Ok((client, reading))
            })
            .await;
        connected.map(|(client, _)| client)
    }
}

/// Reloads the gateway's certificate for the cell when its files change, and at each SIGHUP.
async fn reload(config: PathBuf, mut reloads: Reloads, client: Client) {
    loop {
        reloads.next().await;
        let read = Cells::load(&config).and_then(|cells| client.reload_cells(cells));
        match read {
            Ok(()) => tracing::info!("reloaded the cell's client configuration"),
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot reload the cell's client configuration; the previous one stays in use \
                     until you correct the file and reload"
                );
            }
        }
    }
}

impl Cell for LockdCell {
    fn grants<'a>(&'a self, lock: &'a LockName, token: Token) -> Answer<'a, bool> {
        Box::pin(async move {
            let client = self.client().await?;
            Ok(grant_of(client, lock, token, Purpose::Ticket)
                .await?
                .is_some())
        })
    }

    fn confirm_claim<'a>(&'a self, claim: &'a VerifiedTicket) -> Answer<'a, (), Refusal> {
        Box::pin(async move {
            let unavailable = |error: CellError| Refusal::Unavailable(error.to_string());
            let client = self.client().await.map_err(unavailable)?;
            let grant = grant_of(client, &claim.lock, claim.token, Purpose::Login).await;
            match grant.map_err(unavailable)? {
                Some(Mode::Exclusive | Mode::Permit { .. }) => Ok(()),
                Some(_) => Err(Refusal::BadTicket(BadTicket::NotExclusive(
                    claim.lock.clone(),
                ))),
                None if is_unreached(client, claim).await => Err(Refusal::UnreachedToken {
                    lock: claim.lock.clone(),
                    presented: claim.token,
                }),
                None => Err(ended(claim)),
            }
        })
    }

    fn free_among<'a>(&'a self, marks: &'a [VerifiedTicket]) -> Answer<'a, HashSet<LockName>> {
        Box::pin(async move {
            let client = self.client().await?;
            // Skip semaphore permits: the cell lists a permit under its semaphore's name, not under
            // the name of its mark.
            let locks = marks.iter().map(|mark| &mark.lock);
            let locks: Vec<_> = locks.filter(|lock| !lock.as_str().contains('#')).collect();
            let mut locks = locks.into_iter().peekable();
            let mut free = HashSet::new();
            // A page of the lock listing begins after a given name, so it does not tell whether
            // that lock itself is free.
            while let Some(after) = locks.next() {
                let page = client.locks_page("", Some(after.clone()), PAGE_ITEMS_MAX);
                let page = page.await.map_err(failed)?;
                let listed: HashSet<_> = page.items.iter().map(|item| &item.lock).collect();
                let last = page.items.last().map(|item| &item.lock);
                while let Some(lock) = locks.next_if(|lock| !page.more || Some(*lock) <= last) {
                    if lock != after && !listed.contains(lock) {
                        free.insert(lock.clone());
                    }
                }
            }
            Ok(free)
        })
    }

    fn draw(&self) -> Answer<'_, Token> {
        Box::pin(async move { newest(self.client().await?).await })
    }

    fn hold<'a>(&'a self, lock: &'a LockName) -> Answer<'a, Box<dyn OwnLock>> {
        Box::pin(async move {
            let client = self.client().await?;
            let session = client
                .session()
                .ttl(ACTIVE_TTL)
                .description(format!("gateway, active on {}", host_name()));
            let session = session.open().await.map_err(failed)?;
            let guard = session.lock(lock).without_ticket().acquire().await;
            let guard = guard.map_err(failed)?;
            let above = match client.cell_map().prefixes().next() {
                None => guard.token(),
                // With several cells, ask each for its newest token, because this grant's token
                // cannot be compared with those of other cells.
                Some(_) => newest(client).await?,
            };
            let hold: Box<dyn OwnLock> = Box::new(Held {
                guard,
                above,
                _session: session,
            });
            Ok(hold)
        })
    }
}

/// A lock that the gateway holds, together with the session that holds it.
struct Held {
    guard: LockGuard,
    above: Token,
    _session: Client,
}

impl OwnLock for Held {
    fn token(&self) -> Token {
        self.above
    }

    fn check(&self) -> Result<(), String> {
        self.guard.check().map_err(|reason| reason.to_string())
    }

    fn lost(&self) -> Boxed<'_, String> {
        Box::pin(async { self.guard.lost().await.to_string() })
    }
}

/// Returns a token above every token granted so far, in any cell.
async fn newest(client: &Client) -> Result<Token, CellError> {
    let cells = client.cell_map().cells_under("");
    let mut drawing = JoinSet::new();
    for cell in cells.into_iter().filter_map(|cell| client.in_cell(cell)) {
        drawing.spawn_boxed(draw(cell));
    }
    let is_only = drawing.len() == 1;
    let mut newest = Token(0);
    while let Some(drawn) = drawing.join_next().await {
        newest = newest.max(match drawn.map_err(failed)? {
            // If one cell is unreachable, keep serving the others. The highest possible horizon
            // makes the gateway confirm each lock when its first ticket is presented.
            Err(error) if !is_only => {
                tracing::warn!(
                    %error,
                    "cannot ask one of the cells for its newest token; the gateway will ask about \
                     each lock at its first ticket instead, which is safe but slower; check that \
                     all cells are reachable"
                );
                TOKEN_MAX
            }
            drawn => drawn?,
        });
    }
    Ok(newest)
}

/// Acquires a throwaway lock and returns its token, which is above all that the cell has granted.
async fn draw(cell: Client) -> Result<Token, CellError> {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let nanos = since_epoch.map_or(0, |time| time.as_nanos());
    let name = format!("lockd/gateway/era/{}-{nanos}", std::process::id());
    let lock = cell.lock(name).wait(Wait::Try).without_ticket();
    let guard = lock.acquire().await.map_err(failed)?;
    let token = guard.token();
    if let Err(error) = guard.release().await {
        tracing::debug!(
            %error,
            "cannot release the temporary lock that was acquired to learn the newest token; it \
             ends with its session"
        );
    }
    Ok(token)
}

fn failed(error: impl std::fmt::Display) -> CellError {
    CellError(error.to_string())
}

/// Returns whether the lock's cell reports that all its tokens are below the claimed one.
async fn is_unreached(client: &Client, claim: &VerifiedTicket) -> bool {
    let Some(cell) = client.in_cell(client.cell_map().cell_of(claim.lock.as_str())) else {
        return false;
    };
    let status = tokio::time::timeout(STATUS_TIMEOUT, cell.status()).await;
    matches!(status, Ok(Ok(status)) if status.leading && status.last_token < claim.token)
}

/// The reason for a question about a grant. The cell notes a login, for the holder's receipt.
#[derive(Clone, Copy)]
enum Purpose {
    Ticket,
    Login,
}

/// Returns the mode of the live grant that has this token, and whose ticket has this name. A
/// semaphore's permit has the name `<semaphore>#<permit number>`.
async fn grant_of(
    client: &Client,
    name: &LockName,
    token: Token,
    purpose: Purpose,
) -> Result<Option<Mode>, CellError> {
    let semaphore = name.as_str().rsplit_once('#');
    let semaphore = semaphore.and_then(|(semaphore, _)| LockName::new(semaphore).ok());
    for lock in std::iter::once(name).chain(&semaphore) {
        let answer = match purpose {
            Purpose::Ticket => client.who(lock).await,
            Purpose::Login => client.who_logs_in(lock, token).await,
        };
        let detail = match answer {
            Ok(Some(detail)) => detail,
            Ok(None) => continue,
            // A certificate that covers a semaphore need not cover the names of its permits.
            Err(QueryError::Refused(NoRight { .. })) if lock == name && semaphore.is_some() => {
                continue;
            }
            Err(error) => return Err(failed(error)),
        };
        let mut holders = detail.holders.iter();
        let Some(holder) = holders.find(|it| it.token == token && !it.is_lost()) else {
            continue;
        };
        let has_name = |mode: &Mode| match mode {
            Mode::Permit { .. } => lock.of_permit(holder.slot).as_ref() == Ok(name),
            _ => lock == name,
        };
        return Ok(detail.summary.mode.filter(has_name));
    }
    Ok(None)
}
