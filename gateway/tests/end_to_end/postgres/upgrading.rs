//! A released gateway and the current one in front of one database: install with the release,
//! upgrade under load, and downgrade again.

use std::net::SocketAddr;
use std::sync::Arc;

use gateway::backend::postgres::uninstall::uninstall;
use tokio_postgres::Client;

use crate::common::released::Program;
use crate::common::{Bed, GatewayProcess, connect, in_time, refused, show, start_server};

/// The number of successive lock holders in each stage of the upgrade test.
const HOLDERS: u64 = 20;

struct Stage {
    bed: Bed,
    token: u64,
}

impl Stage {
    async fn next_holder(&mut self, gateway: SocketAddr) -> Client {
        self.token += 1;
        let holder = connect(&self.bed.url("app", gateway)).await;
        let ticket = show(&[("orders/1", self.token)]);
        holder.batch_execute(&ticket).await.unwrap();
        holder
    }

    /// Passes the lock from holder to holder. Each writes continuously until the next one, at the
    /// next gateway, shuts it out.
    async fn hand_on(&mut self, gateways: &[&GatewayProcess]) {
        let mut holder = self.next_holder(gateways[0].address).await;
        for gateway in gateways.iter().cycle().skip(1).take(HOLDERS as usize) {
            let write = format!(
                "update orders set bad = bad + (hi > {0})::int, hi = greatest(hi, {0})",
                self.token
            );
            holder.batch_execute(&write).await.unwrap();
            let late = async {
                in_time(async { while holder.batch_execute(&write).await.is_ok() {} }).await;
                holder.batch_execute(&write).await
            };
            let (late, next) = tokio::join!(late, self.next_holder(gateway.address));
            assert!(holder.is_closed() || refused(late).0 == "FN001");
            holder = next;
        }
    }
}

#[tokio::test]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask test --long` builds it"]
async fn upgrade_and_downgrade_let_no_stale_write_pass() {
    let (released, today) = (Program::released(), Program::current());
    let bed = Bed::on(Arc::new(start_server())).await;
    let url = bed.server.url("postgres", &bed.database);
    uninstall(&bed.postgres(), Some(&url)).await.unwrap();
    let file = bed.dir.path().join("gateway.toml");
    std::fs::write(&file, bed.config_text()).unwrap();
    let admin = bed.admin().await;
    let mut stage = Stage { bed, token: 0 };
    released.install(&file, &url);
    let begin = "select fence.set_horizon(fence.begin_era(), 0)";
    admin.batch_execute(begin).await.unwrap();

    let mut running = released.serve(&file);
    for program in [&today, &released] {
        program.install(&file, &url);
        let next = program.serve(&file);
        stage.hand_on(&[&running, &next]).await;
        running = next;
        stage.hand_on(&[&running]).await;
    }
    let row = admin.query_one("select max(hi), max(bad) from orders", &[]);
    let row = row.await.unwrap();
    let (highest, late) = (row.get::<_, i64>(0), row.get::<_, i32>(1));
    assert_eq!((highest as u64, late), (stage.token - 1, 0));
}
