//! Passes a lock between gateways of the previous release and current ones in front of one
//! database, also while either program installs its fence.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd::dev::DevCell;
use lockd_client::Client;

use crate::common::released::Program;
use crate::common::{Connection, Database, Failure, Fixture, in_time, login};

/// The forms in which a holder presents its ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Login,
    StartUp,
    /// PostgreSQL's `set_config` for one transaction.
    SetConfig,
    /// A `SET` for one transaction.
    Transaction,
}

/// A way to work under the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Way {
    pub(crate) gateway: SocketAddr,
    pub(crate) form: Form,
}

struct Holder {
    connection: Connection,
    way: Way,
    token: u64,
    /// The statements of one round of work. Each write counts itself as `bad` if it is stale.
    work: Vec<String>,
}

impl Holder {
    async fn work(&mut self) -> Result<(), Failure> {
        for sql in &self.work {
            if let Err(failure) = self.connection.try_run(sql).await {
                if self.connection.database() == Database::Postgres {
                    // A connection that has ended needs no rollback.
                    let _ = self.connection.try_run("rollback").await;
                }
                return Err(failure);
            }
        }
        Ok(())
    }
}

/// A database on its own server, with a real cell.
pub(crate) struct Rollout {
    pub(crate) bed: Fixture,
    /// The user of fenced logins, as a URL names it.
    job: &'static str,
    locks: Client,
    cell: DevCell,
}

impl Rollout {
    /// Creates the database without a fence.
    pub(crate) async fn new(kind: Database, job: &'static str) -> Rollout {
        let (bed, cell) = (Fixture::alone(kind).await, DevCell::start(None).unwrap());
        assert_eq!(bed.uninstall_fence().await, []);
        let locks = Client::builder().ttl(Duration::from_secs(60));
        let locks = locks.config_file(cell.client_config()).unwrap();
        let locks = locks.connect().await.unwrap();
        Rollout {
            bed,
            job,
            locks,
            cell,
        }
    }

    /// Writes a gateway's configuration into the file `name`, with further settings.
    pub(crate) fn config(&self, name: &str, more: &str) -> PathBuf {
        let user = self.job.split(':').next().unwrap();
        let settings = self.bed.settings().with_cell(&self.cell.gateway_config());
        let settings = settings.with_server(&format!("fenced_users = ['{user}']\n{more}"));
        let file = self.bed.dir.path().join(name);
        std::fs::write(&file, settings.to_string()).unwrap();
        file
    }

    /// Runs a program's `install` while the lock passes through the ways of `meanwhile`. The lock
    /// then passes through those of `afterwards`.
    pub(crate) async fn install_under_load(
        &self,
        program: Program,
        config: &Path,
        meanwhile: &[Way],
        afterwards: &[Way],
    ) {
        let (config, url) = (config.to_owned(), self.bed.admin_url());
        let installing = tokio::task::spawn_blocking(move || program.install(&config, &url));
        let meanwhile = meanwhile
            .iter()
            .cycle()
            .take_while(|_| !installing.is_finished());
        self.hand_on(meanwhile.chain(afterwards)).await;
        installing.await.unwrap();
    }

    /// Passes the lock on through these ways, and back to the first. Each holder writes
    /// continuously until the next one shuts it out.
    pub(crate) async fn hand_on(&self, ways: impl IntoIterator<Item = &Way>) {
        let (mut ways, mut admin) = (ways.into_iter(), self.bed.admin().await);
        let first = ways.next().unwrap();
        let mut old = self.next_holder(*first).await;
        for way in ways.chain([first]) {
            let load = in_time(async { while old.work().await.is_ok() {} });
            let ((), new) = tokio::join!(load, self.next_holder(*way));
            let step = format!("{:?}, then {way:?}", old.way);
            let late = old.work().await.expect_err(&step);
            if self.bed.kind == Database::Postgres {
                let has_ended = late.code == "57P01" || late.message == "connection closed";
                assert!(has_ended || late.code == "FN001", "{step}: {late}");
            }
            let highest = admin.number("select max(hi) from orders").await;
            assert_eq!(highest as u64, new.token, "{step}");
            let bad = "select max(bad) from (select bad from orders union select bad from free) t";
            assert_eq!(admin.number(bad).await, 0, "{step}");
            old = new;
        }
    }

    /// Takes the lock, works once under it, and releases it. The holder then continues as if it
    /// still had the lock.
    async fn next_holder(&self, way: Way) -> Holder {
        let (bed, lock) = (&self.bed, self.bed.lock("orders/1"));
        let held = self.locks.lock(&lock).acquire().await.unwrap();
        let (ticket, token) = (held.tickets(), held.token().0);
        let connection = match way.form {
            Form::Login => {
                bed.log_in(&login(&[(&lock, token)], self.job), way.gateway)
                    .await
            }
            Form::StartUp => Connection::open_under(&bed.url("app", way.gateway), &ticket).await,
            _ => bed.log_in("app", way.gateway).await,
        };
        let connection = connection.unwrap();
        let write = |table| {
            let is_stale = format!("case when hi > {token} then 1 else 0 end");
            format!("update {table} set bad = bad + {is_stale}, hi = greatest(hi, {token})")
        };
        // The first table has no guard, so only the holder's ticket fences it.
        let mut work = vec![write("free"), write("orders")];
        let present = match way.form {
            Form::SetConfig => Some(format!(
                "select set_config('fence.ticket', '{ticket}', true)"
            )),
            Form::Transaction => Some(bed.kind.present(&ticket)),
            Form::Login | Form::StartUp => None,
        };
        if let Some(present) = present {
            let mut opening = vec!["begin".into(), present];
            opening.extend(
                bed.kind
                    .choose(Some("set local work_mem = '5MB'".into()), None),
            );
            work = [opening, work, vec!["commit".into()]].concat();
        }
        let mut holder = Holder {
            connection,
            way,
            token,
            work,
        };
        assert_eq!(holder.work().await, Ok(()), "{way:?}");
        held.release().await.unwrap();
        holder
    }
}
