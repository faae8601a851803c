//! Tests the promise of a gateway without guard rules, beside the faults of any kind of run.
//!
//! Each round hands a lock over while three transactions are open on one table: the old holder's,
//! whose commit must fail, and those of two bystanders without a lock, whose commits must succeed.
//! One bystander has borrowed a connection that presented the old ticket before. A fault that
//! breaks all connections also breaks the other bystander's, and so is told from the fence's harm.
//!
//! The old holder has a transaction ticket, a start-up ticket or a login in turn. Its successor has
//! a transaction ticket or a login.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lockd_client::{Background, Client, LockGuard};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::failover::database::Database;
use super::plan::LONGEST_TTL;
use super::reason;
use crate::connection::{self, Connection};

/// Pause after each round.
const PAUSE: Duration = Duration::from_millis(100);

/// Time in which a server or gateway that stops has ended all its connections.
const STOPPED_WITHIN: Duration = Duration::from_secs(2);

/// Timeout for the rounds after the last fault.
const SERVED_WITHIN: Duration = Duration::from_secs(120);

/// The fence's refusals that no fault explains for a writer without a ticket.
const REFUSALS: [&str; 4] = ["FN001", "FN002", "FN003", "FN005"];

/// A number for the next lock or row, unique among the runs of this process.
static NEXT: AtomicU32 = AtomicU32::new(0);

/// The way in which a holder's connection is fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proof {
    TransactionTicket,
    StartupTicket,
    Login,
}

/// Options of all kinds of runs.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct FenceArgs {
    /// Configure no guard rule (PostgreSQL and MariaDB), and add delayed commits, holders with
    /// logins, and writers without a lock
    #[arg(long, conflicts_with = "unguarded")]
    pub no_rules: bool,
    /// With --no-rules: change the fence, so that an admission ignores open transactions. The run
    /// must then find stale writes, and fail
    #[arg(long, requires = "no_rules")]
    pub sabotage: bool,
}

impl FenceArgs {
    pub(super) fn words(self) -> impl Iterator<Item = String> {
        let flags = [(self.no_rules, "--no-rules"), (self.sabotage, "--sabotage")];
        flags
            .into_iter()
            .filter(|it| it.0)
            .map(|it| it.1.to_owned())
    }

    /// Refuses `--no-rules` unless all databases of the run are SQL databases.
    pub(super) fn require_sql(self, is_sql: bool) -> Result<(), String> {
        match self.no_rules && !is_sql {
            true => Err(
                "--no-rules needs PostgreSQL or MariaDB: name one of them with \
                         --upstream, --failover or --availability"
                    .to_owned(),
            ),
            false => Ok(()),
        }
    }

    /// Sabotages the installed fence, if the options ask for that.
    pub(super) async fn tamper(self, database: Database, admin_url: &str) -> Result<(), String> {
        if !self.sabotage {
            return Ok(());
        }
        let script = match database {
            Database::Mariadb => include_str!("handovers/sabotage_mariadb.sql"),
            _ => include_str!("handovers/sabotage_postgres.sql"),
        };
        let changed = connection::open(admin_url).await?.try_run(script).await;
        changed
            .map(drop)
            .map_err(|error| format!("cannot sabotage the fence: {error}"))
    }
}

/// The results of a run's handovers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Tally {
    /// The number of rounds that no fault interrupted.
    completed: u64,
    /// The number of those rounds in which the old holder had a login.
    #[serde(default)]
    logins: u64,
    /// The number of commits and logins of an old holder that succeeded after its successor's
    /// commit.
    stale_writes: u64,
    /// The number of transactions without a lock that the fence refused or ended.
    disturbed_bystanders: u64,
    /// A description of each violation.
    #[serde(skip)]
    broken: Vec<String>,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} handovers beside open transactions ({} from logins), {} stale writes, {} disturbed \
             bystanders",
            self.completed, self.logins, self.stale_writes, self.disturbed_bystanders
        )
    }
}

/// The servers and the table that the handovers use.
pub(super) struct Site {
    pub(super) database: Database,
    /// The cell's `client.toml`.
    pub(super) cell: PathBuf,
    /// The application's URL at each gateway.
    pub(super) gateways: Vec<String>,
    /// Builds a statement that writes the row with this number.
    pub(super) write: fn(u32) -> String,
}

/// The running handovers. Dropping this value aborts them.
pub(super) struct Handovers {
    rounds: Rc<Rounds>,
    task: JoinSet<()>,
}

struct Rounds {
    site: Site,
    tally: RefCell<Tally>,
    last_error: RefCell<String>,
    is_finishing: Cell<bool>,
}

impl Handovers {
    /// Starts the rounds on the current `LocalSet`.
    pub(super) fn start(site: Site) -> Handovers {
        let rounds = Rc::new(Rounds {
            site,
            tally: RefCell::default(),
            last_error: RefCell::default(),
            is_finishing: Cell::new(false),
        });
        let mut task = JoinSet::new();
        task.spawn_local(Rc::clone(&rounds).repeat());
        Handovers { rounds, task }
    }
}

/// Waits for one more complete round with each kind of old holder, if the run has handovers.
/// Passes each violation to `report`.
pub(super) async fn finish(
    handovers: Option<Handovers>,
    mut report: impl FnMut(String),
) -> Option<Tally> {
    let Handovers { rounds, mut task } = handovers?;
    rounds.is_finishing.set(true);
    let finished = timeout(SERVED_WITHIN, task.join_next()).await;
    if !matches!(finished, Ok(Some(Ok(())))) {
        let error = rounds.last_error.take();
        report(format!(
            "liveness: no handover completes after the faults: {error}"
        ));
    }
    let mut tally = rounds.tally.take();
    tally.broken.drain(..).for_each(report);
    Some(tally)
}

impl Rounds {
    async fn repeat(self: Rc<Self>) {
        let mut due = vec![Proof::TransactionTicket, Proof::StartupTicket, Proof::Login];
        let successors = [Proof::TransactionTicket, Proof::Login].into_iter().cycle();
        let mut session = None;
        for (old, new) in due.clone().into_iter().cycle().zip(successors) {
            let is_finishing = self.is_finishing.get();
            match Box::pin(self.hand_over(old, new, &mut session)).await {
                Ok(()) => due.retain(|it| !is_finishing || *it != old),
                Err(error) => drop(self.last_error.replace(error)),
            }
            if due.is_empty() {
                return;
            }
            sleep(PAUSE).await;
        }
    }

    /// Runs one round, in which the old and the new holder have these proofs. Only a complete round
    /// leaves its session in `kept`.
    async fn hand_over(
        &self,
        old_proof: Proof,
        new_proof: Proof,
        kept: &mut Option<Client>,
    ) -> Result<(), String> {
        let session = match kept.take() {
            Some(session) => session,
            None => self.connect().await?,
        };
        let lock = format!("handovers/{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let gateways = &self.site.gateways;
        let [first, second] = [(); 2].map(|()| &gateways[rand::random_range(0..gateways.len())]);

        let mut plain = connection::open(first).await?;
        self.note_refusal(self.begin(&mut plain, None).await)?;
        let old = session
            .lock(lock.as_str())
            .acquire()
            .await
            .map_err(reason)?;
        let mut borrowed = self
            .write_under(first, Proof::TransactionTicket, &old)
            .await?;
        borrowed.try_run("commit").await?;
        self.note_refusal(self.begin(&mut borrowed, None).await)?;
        let mut late = self.write_under(first, old_proof, &old).await?;
        let old_login = old.login(first).map_err(reason)?;
        old.release().await.map_err(reason)?;

        let new = session
            .lock(lock.as_str())
            .acquire()
            .await
            .map_err(reason)?;
        let mut successor = self.write_under(second, new_proof, &new).await?;
        successor.try_run("commit").await?;
        if late.try_run("commit").await.is_ok() {
            self.note_stale(format!(
                "a transaction with a {old_proof:?} of {lock} committed after the next holder's"
            ));
        }
        let committed = borrowed.try_run("commit").await;
        if committed.is_err() {
            sleep(STOPPED_WITHIN).await;
        }
        self.note_refusal(plain.try_run("commit").await.map_err(reason))?;
        if let Err(error) = committed {
            self.note_disturbance(&error.to_string());
        }
        if old_proof == Proof::Login {
            // A driver reconnects when the fence has ended its connection.
            if connection::open(&old_login).await.is_ok() {
                self.note_stale(format!("a login under an ended grant of {lock} succeeded"));
            }
            self.tally.borrow_mut().logins += 1;
        }
        self.tally.borrow_mut().completed += 1;
        for connection in [plain, borrowed, late, successor] {
            connection.close().await;
        }
        *kept = Some(session);
        Ok(())
    }

    async fn connect(&self) -> Result<Client, String> {
        let builder = Client::builder().config_file(&self.site.cell);
        let builder = builder
            .map_err(reason)?
            .ttl(LONGEST_TTL)
            .background(Background::CallersRuntime);
        builder.connect().await.map_err(reason)
    }

    /// Writes under a grant on a new connection, and leaves the transaction open.
    async fn write_under(
        &self,
        url: &str,
        proof: Proof,
        guard: &LockGuard,
    ) -> Result<Connection, String> {
        let tickets = guard.tickets();
        let mut connection = match proof {
            Proof::TransactionTicket => connection::open(url).await?,
            Proof::StartupTicket => connection::open_under(url, Some(&tickets)).await?,
            Proof::Login => connection::open(&guard.login(url).map_err(reason)?).await?,
        };
        let ticket = (proof == Proof::TransactionTicket).then_some(tickets.as_str());
        self.begin(&mut connection, ticket).await?;
        Ok(connection)
    }

    /// Writes a row that no other open transaction has written, and leaves the transaction open.
    async fn begin(&self, connection: &mut Connection, ticket: Option<&str>) -> Result<(), String> {
        let write = (self.site.write)(NEXT.fetch_add(1, Ordering::Relaxed));
        let mut statements = vec!["begin".to_owned(), write];
        if let Some(ticket) = ticket {
            statements.insert(1, self.site.database.present(ticket));
        }
        for statement in statements {
            connection.try_run(&statement).await?;
        }
        Ok(())
    }

    /// Passes a bystander's result on, and counts it if the fence has refused the statement.
    fn note_refusal<T>(&self, result: Result<T, String>) -> Result<T, String> {
        result.inspect_err(|error| {
            if REFUSALS.iter().any(|code| error.contains(code)) {
                self.note_disturbance(error);
            }
        })
    }

    fn note_stale(&self, story: String) {
        let mut tally = self.tally.borrow_mut();
        tally.stale_writes += 1;
        tally.broken.push(format!("fence: {story}"));
    }

    fn note_disturbance(&self, error: &str) {
        let mut tally = self.tally.borrow_mut();
        tally.disturbed_bystanders += 1;
        tally.broken.push(format!(
            "bystander: a transaction without a lock failed: {error}"
        ));
    }
}
