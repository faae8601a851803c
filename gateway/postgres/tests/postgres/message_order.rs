//! Simple queries behind a pooler that lets them overtake the messages of the extended protocol.
//! PgBouncer, which keeps the order, is the control.

use gateway_core::config::UpstreamTls;
use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::{Raw, msg, query};
use gateway_fixtures::reordering::Reordering;
use gateway_fixtures::{Bed, Running, ticket};
use gateway_postgres::config::{FenceMode, PoolerConfig};

use crate::postgres::kept_locks;
use crate::postgres::transaction_tickets::{PRESENT, local};

/// The ways to give a transaction its ticket.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Form {
    SetConfig,
    SetLocal,
    Login,
}

struct Poolers {
    gateways: [(&'static str, Running); 3],
    _running: (Reordering, PrivatePooler),
}

impl Poolers {
    async fn start(bed: &Bed) -> Poolers {
        let reordering = Reordering::start(bed.server.address().parse().unwrap()).await;
        let pgbouncer = PrivatePooler::start(bed.server.port(), 3);
        let declared = bed.gateway_where(|postgres| {
            postgres.mode = FenceMode::Transaction;
            postgres.pooler = Some(PoolerConfig {
                host: "127.0.0.1".into(),
                port: reordering.port,
                tls: UpstreamTls::Disable,
                tls_is_default: false,
                ca: None,
            });
        });
        let declared = declared.await;
        let undeclared = bed.gateway_where(|it| it.port = reordering.port).await;
        Poolers {
            gateways: [
                ("PgBouncer", bed.transaction_gateway(Some(&pgbouncer)).await),
                ("reordering pooler", declared),
                ("reordering pooler in row mode", undeclared),
            ],
            _running: (reordering, pgbouncer),
        }
    }

    /// Lists each form for each gateway, with a name and two tokens that no other entry has.
    fn trials(&self) -> Vec<(String, &Running, Form, u64)> {
        let mut trials = Vec::new();
        for (name, gateway) in &self.gateways {
            for form in [Form::SetConfig, Form::SetLocal, Form::Login] {
                let token = 10 + 2 * trials.len() as u64;
                trials.push((format!("{name}, {form:?}"), gateway, form, token));
            }
        }
        trials
    }
}

impl Form {
    /// Opens a session that has presented a ticket before, so that its opening may be held.
    async fn connect(self, bed: &Bed, gateway: &Running, token: u64) -> Raw {
        match self {
            Form::Login => {
                bed.raw_holder(gateway.address, &[("orders/1", token)])
                    .await
            }
            _ => kept_locks::holder(bed, gateway.address, "orders/first").await,
        }
    }

    async fn begin(self, raw: &mut Raw, token: u64) {
        assert_eq!(raw.run(&["begin"]).await, "ok");
        let present = match self {
            Form::SetConfig => PRESENT.replace("$1", &format!("'{}'", ticket("orders/1", token))),
            Form::SetLocal => local("orders/1", token),
            Form::Login => return,
        };
        assert_eq!(raw.run(&[&present]).await, "ok");
    }
}

fn write(table: &str, value: &str) -> String {
    format!("update {table} set v = '{value}' where id = 1")
}

#[tokio::test]
async fn no_stale_write_overtakes_its_pin() {
    let bed = Bed::new().await;
    bed.sql("insert into free values (1, 'start')").await;
    let poolers = Poolers::start(&bed).await;
    for (name, gateway, form, token) in poolers.trials() {
        let mut old = form.connect(&bed, gateway, token).await;
        form.begin(&mut old, token).await;
        let mut new = form.connect(&bed, gateway, token + 1).await;
        form.begin(&mut new, token + 1).await;
        assert_eq!(new.run(&[&write("free", &name), "commit"]).await, "ok ok");
        old.try_send(&query(&format!("{}; commit", write("free", "stale"))))
            .await;
        let said = old.until(1).await;
        assert_eq!(bed.value("free").await, name);
        let is_stale = said[0].starts_with("FN001");
        if said.last().unwrap() == "closed" {
            // The successor ends a login in row mode, and a transaction that already has its pin.
            let is_ended = said[0].starts_with("error 57P01");
            assert!(is_stale || is_ended, "{name}: {said:?}");
        } else {
            assert!(is_stale && said[1..] == ["ready E"], "{name}: {said:?}");
            assert_eq!(old.run(&["select 1", "rollback"]).await, "25P02 ok");
        }
    }
}

#[tokio::test]
async fn a_holders_transactions_commit_and_roll_back() {
    let bed = Bed::new().await;
    let poolers = Poolers::start(&bed).await;
    for (name, gateway, form, token) in poolers.trials() {
        let mut raw = form.connect(&bed, gateway, token).await;
        for (value, end) in [(name.as_str(), "commit"), ("undone", "rollback")] {
            form.begin(&mut raw, token).await;
            assert_eq!(raw.run(&[&write("orders", value), end]).await, "ok ok");
            assert_eq!(bed.value("orders").await, name);
        }
        if form == Form::Login {
            assert_eq!(raw.run(&[&write("orders", "alone")]).await, "ok", "{name}");
            assert_eq!(bed.value("orders").await, "alone");
        }
        let unfenced = ["begin", "insert into free values (2)", "rollback"];
        assert_eq!(raw.run(&unfenced).await, "ok ok ok");
        assert!(bed.sql("select id from free").await.is_empty(), "{name}");
    }
}

#[tokio::test]
async fn the_first_request_of_a_transaction_gets_the_servers_own_answer() {
    let bed = Bed::new().await;
    let poolers = Poolers::start(&bed).await;
    // A fast-path call of pg_backend_pid(), whose OID is 2026, without arguments.
    let call = msg(b'F', &[&2026_u32.to_be_bytes()[..], &[0; 6]].concat());
    for (name, gateway, form, token) in poolers.trials() {
        let mut raw = form.connect(&bed, gateway, token).await;
        form.begin(&mut raw, token).await;
        raw.send(&call).await;
        assert_eq!(raw.until(1).await, ["V", "ready T"], "{name}");
        assert_eq!(raw.run(&["commit"]).await, "ok");
        form.begin(&mut raw, token).await;
        raw.send(&query("select missing")).await;
        let (_, error) = raw.receive().await.unwrap();
        let has_position = error.windows(4).any(|it| it == b"\0P8\0");
        assert!(has_position, "{name}: {}", error.escape_ascii());
        assert_eq!(raw.until(1).await, ["ready E"], "{name}");
        assert_eq!(raw.run(&["rollback"]).await, "ok");
    }
}
