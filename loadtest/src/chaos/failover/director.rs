//! Starts the servers, a cell, two gateways and the clients, and stages each failover. The gateways
//! are never signalled or restarted.

use std::path::Path;
use std::time::Duration;

use crate::upstream::Starter;
use lockd_client::Client;
use lockd_testbed::cell::OwnCell;
use lockd_testbed::process::Process;
use tokio::time::{Instant, sleep, timeout};

use super::database::{Database, Entry, LOAD_LANES, insert_aside};
use super::holder::{self, Holder, Part, Successor, parts};
use super::judge::{Attempt, Failover, Fault, Outcome};
use super::keeper::{Keeper, Order};
use super::load::{LONG_TTL, Load};
use super::text;
use super::writer::{Attempts, Grant, RETRY_PAUSE, SERVED_WITHIN, Target, Writer};
use crate::chaos::handovers::{FenceArgs, Handovers, Site};
use crate::chaos::history::now;
use crate::connection;

/// Interval at which the replica is asked whether it has been promoted.
const PROMOTION_POLL: Duration = Duration::from_millis(20);

/// Timeout for a promotion. It is longer than the timeouts of the process that runs the servers,
/// whose errors are more specific.
const PROMOTED_WITHIN: Duration = Duration::from_secs(200);

pub(super) struct Director {
    // Field order matters here, because fields are dropped in declaration order.
    load: Load,
    holder: Holder,
    /// The session that acquires the paused holder's locks.
    successor: Client,
    gateways: Vec<Process>,
    cell: OwnCell,
    keeper: Keeper,
    target: Target,
    attempts: Attempts,
}

impl Director {
    /// Starts the database servers, the cell, the gateways and the clients, and returns once both
    /// gateways serve the clients' writes.
    pub(super) async fn start(
        database: Database,
        is_guarded: bool,
        fence: FenceArgs,
        program: &Path,
        directory: &Path,
    ) -> Result<Director, String> {
        let keeper = Keeper::start(database, program, directory).await?;
        let cell = OwnCell::start(program, directory).await.map_err(text)?;
        let guarded = (!fence.no_rules).then_some(if is_guarded { "log" } else { "unused" });
        let settings = database.gateway_settings(&keeper.ports, guarded);
        let (mut gateways, mut ports) = (Vec::new(), [0; 2]);
        for (number, port) in (1..).zip(&mut ports) {
            let home = directory.join(format!("gateway-{number}"));
            let starter = Starter::new(program, None, &home, cell.gateway_config().into());
            std::fs::create_dir(&starter.directory).map_err(text)?;
            starter.configure(&settings).map_err(text)?;
            if gateways.is_empty() {
                database.install(&starter, &keeper.ports).await?;
            }
            let (gateway, address) = starter.start().await.map_err(text)?;
            gateways.push(gateway);
            *port = address.port();
        }
        let admin_url = database.administrator(keeper.ports.primary);
        fence.tamper(database, &admin_url).await?;
        let target = Target {
            database,
            gateways: ports,
            cell: cell.client_config().to_owned(),
            is_guarded,
        };
        let attempts = Attempts::default();
        let director = Director {
            load: Load::start(&target, &attempts),
            holder: Holder::start(&target, program, directory)?,
            successor: target.session(LONG_TTL).await?,
            gateways,
            cell,
            keeper,
            target,
            attempts,
        };
        director.wait_for_load(0).await?;
        Ok(director)
    }

    pub(super) fn start_handovers(&self) -> Handovers {
        let Target {
            database, gateways, ..
        } = self.target;
        Handovers::start(Site {
            database,
            cell: self.target.cell.clone(),
            gateways: gateways.map(|port| database.application(port)).into(),
            write: insert_aside,
        })
    }

    /// Performs one failover while a lock holder is paused, and returns once the old primary has
    /// rejoined.
    pub(super) async fn fail_over(&mut self, fault: Fault) -> Result<Failover, String> {
        let gateway = rand::random_range(0..self.gateways.len());
        let hold = holder::Order::Hold { gateway };
        self.holder.order(hold, &self.attempts).await?;
        self.holder.process.pause().map_err(text)?;
        // Acquiring some of the paused holder's locks proves that its lease has ended.
        let early = self.take_over(Successor::Before).await?;
        if fault == Fault::Kill {
            self.keeper.order(Order::CutReplication).await?;
        }
        self.write_once(early).await?;

        let (database, replica) = (self.target.database, self.keeper.ports.replica);
        let begun = now();
        let order = match fault {
            Fault::Switchover => Order::SwitchOver,
            Fault::Kill => Order::KillPrimary,
        };
        let promotion = async {
            let seen = timeout(PROMOTED_WITHIN, watch_promotion(database, replica, begun)).await;
            seen.map_err(|_| "the replica was not promoted".to_owned())
        };
        let ((), (promoted_after, promoted_by)) =
            tokio::try_join!(self.keeper.order(order), promotion)?;

        let late = self.take_over(Successor::After).await?;
        self.write_once(late).await?;
        self.holder.process.check().map_err(text)?;
        self.holder.process.resume().map_err(text)?;
        let write = holder::Order::Write;
        self.holder.order(write, &self.attempts).await?;
        self.keeper.order(Order::Rejoin).await?;
        let rejoined = now();
        self.wait_for_load(rejoined).await?;
        self.cell.check().map_err(text)?;
        let mut gateways = self.gateways.iter_mut();
        gateways.try_for_each(Process::check).map_err(text)?;
        Ok(Failover {
            fault,
            begun,
            promoted_after,
            promoted_by,
            rejoined,
            has_two_primaries: database.is_redis() && fault == Fault::Switchover,
        })
    }

    /// Stops the background writers, and returns the write attempts of all clients.
    pub(super) async fn stop_load(&mut self) -> Vec<Attempt> {
        self.load.stop().await;
        self.attempts.take()
    }

    /// Reads the guarded log directly from the current primary, bypassing the gateways.
    pub(super) async fn read_log(&self) -> Result<Vec<Entry>, String> {
        let primary = self.keeper.ports.primary;
        self.target.database.read_log(primary).await
    }

    /// Acquires those of the paused holder's locks that change hands at this time.
    async fn take_over(&self, when: Successor) -> Result<Vec<(Part, Grant)>, String> {
        let mut grants = Vec::new();
        for part in parts().filter(|part| part.successor == when) {
            let grant = timeout(SERVED_WITHIN, Grant::acquire(&self.successor, part.lane)).await;
            let grant =
                grant.map_err(|_| "the paused holder has kept its lock past its lease")??;
            grants.push((part, grant));
        }
        Ok(grants)
    }

    /// Gets one write acknowledged under each grant, and releases it.
    async fn write_once(&self, grants: Vec<(Part, Grant)>) -> Result<(), String> {
        for (part, mut grant) in grants {
            let gateway = rand::random_range(0..self.gateways.len());
            let mut writer = Writer::new(&self.target, gateway, part.scope, &self.attempts);
            if writer.insist(&grant).await? == Outcome::Refused {
                return Err(
                    "the paused holder's successor was refused as stale, although it had just \
                     been granted the lock"
                        .to_owned(),
                );
            }
            writer.close_bound_connection().await;
            grant.release().await;
        }
        Ok(())
    }

    /// Waits until each gateway has acknowledged a background write that was sent after `since`.
    async fn wait_for_load(&self, since: u64) -> Result<(), String> {
        let deadline = Instant::now() + SERVED_WITHIN;
        for gateway in 0..self.gateways.len() {
            let is_served = |it: &Attempt| {
                (it.gateway == gateway && it.entry.lane < LOAD_LANES)
                    && (it.sent > since && it.outcome == Outcome::Acknowledged)
            };
            while !self.attempts.borrow().iter().rev().any(is_served) {
                if Instant::now() > deadline {
                    let attempts = self.attempts.borrow();
                    let last = attempts.iter().rfind(|it| it.gateway == gateway);
                    let (number, last) = (gateway + 1, last.map(|it| &it.outcome));
                    return Err(format!(
                        "no write succeeds through gateway {number}: {last:?}"
                    ));
                }
                sleep(RETRY_PAUSE).await;
            }
        }
        Ok(())
    }
}

/// Polls a replica until it takes writes. Returns two times between which it was promoted.
async fn watch_promotion(database: Database, port: u16, mut not_yet: u64) -> (u64, u64) {
    loop {
        // Sentinel closes the connections of a server that it promotes.
        if let Ok(mut admin) = connection::open(&database.administrator(port)).await {
            loop {
                let asked = now();
                match database.is_primary(&mut admin).await {
                    Ok(true) => return (not_yet, now()),
                    Ok(false) => not_yet = asked,
                    Err(_) => break,
                }
                sleep(PROMOTION_POLL).await;
            }
        }
        sleep(PROMOTION_POLL).await;
    }
}
