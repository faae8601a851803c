//! A released gateway and the current one in front of one MariaDB or MySQL server. `old_fences`
//! tests the fence's migration without the released programs.

use gateway::backend::mysql::uninstall::uninstall;
use mysql_async::Conn;

use super::transaction_tickets::present;
use crate::common::mysql::{MysqlBed, connect, number, run, run_all};
use crate::common::released::Program;
use crate::common::{GatewayProcess, in_time};

/// The number of successive lock holders in each stage of the upgrade.
const HOLDERS: usize = 10;

struct Stage {
    bed: MysqlBed,
    token: u64,
}

impl Stage {
    async fn connect(&self, gateway: &GatewayProcess) -> Conn {
        connect(&self.bed.url("app", gateway.address)).await
    }

    async fn next_holder(&mut self, gateway: &GatewayProcess) -> Conn {
        self.token += 1;
        let mut holder = self.connect(gateway).await;
        run_all(&mut holder, &[&self.bed.show(&[("orders/1", self.token)])]).await;
        holder
    }

    /// Passes the lock from holder to holder. Each writes continuously until the next one, at the
    /// next gateway, shuts it out.
    async fn hand_on(&mut self, gateways: &[&GatewayProcess]) {
        let mut holder = self.next_holder(gateways[0]).await;
        for gateway in gateways.iter().cycle().skip(1).take(HOLDERS) {
            let write = format!(
                "update orders set bad = bad + (hi > {0}), hi = greatest(hi, {0})",
                self.token
            );
            run_all(&mut holder, &[&write]).await;
            let late = in_time(async { while run(&mut holder, &write).await.is_ok() {} });
            holder = tokio::join!(late, self.next_holder(gateway)).1;
        }
    }
}

#[tokio::test]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask test --long` builds it"]
async fn a_released_gateway_keeps_serving_beside_the_current_one() {
    let bed = MysqlBed::alone().await;
    let admin_url = bed.server.url("root", "mysql");
    uninstall(&bed.mysql(), Some(&admin_url)).await.unwrap();
    let file = bed.dir.path().join("gateway.toml");
    std::fs::write(&file, bed.config_text()).unwrap();
    Program::released().install(&file, &admin_url);
    bed.begin_era().await;
    let mut stage = Stage { bed, token: 0 };
    let old = Program::released().serve(&file);
    stage.hand_on(&[&old]).await;

    Program::current().install(&file, &admin_url);
    stage.hand_on(&[&old]).await;
    let new = Program::current().serve(&file);
    stage.hand_on(&[&old, &new]).await;
    let mut admin = stage.bed.admin().await;
    let highest = number(&mut admin, "select max(hi) from orders").await;
    let late = number(&mut admin, "select max(bad) from orders").await;
    assert_eq!((highest as u64, late), (stage.token - 1, 0));

    // An admission by the released gateway also ends a transaction on a table without a rule.
    let mut stale = stage.connect(&new).await;
    let ticket = present(&stage.bed, &[("orders/1", stage.token)]);
    run_all(&mut stale, &["begin", &ticket, "update free set n = 1"]).await;
    stage.next_holder(&old).await;
    assert!(run(&mut stale, "commit").await.is_err());
    assert_eq!(number(&mut admin, "select n from free").await, 0);
}
