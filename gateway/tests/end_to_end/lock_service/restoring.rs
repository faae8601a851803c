//! Restoring a lost cell from a backup, while a gateway and a client keep running.

use std::time::Duration;

use gateway_core::lock_service::{Cell as _, LockdCell};
use gateway_fixtures::cell::{bind, client_of};
use gateway_fixtures::{Connection, Database, Fixture, in_time};
use lockd::backup::Backup;
use lockd::dev::DevCell;
use lockd::restore::{RestoreOptions, restore};
use lockd::server::config::NodeConfig;
use lockd_client::{AcquireError, Client, LockGuard, Wait};
use lockd_protocol::types::{LockName, Millis};
use lockd_testbed::cell::in_process;

async fn acquire(client: &Client, lock: &str) -> LockGuard {
    in_time(async {
        loop {
            match client.lock(lock).wait(Wait::Forever).acquire().await {
                Ok(guard) => return guard,
                // Retry the acquisition if the cell was down, or has been replaced.
                Err(AcquireError::Unavailable { .. } | AcquireError::SessionLost(_)) => {}
                Err(error) => panic!("{error}"),
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cell_fences_off_the_holders_of_the_lost_one() {
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| dir.path().join(name);
    let cell = in_process(Some(place("cell"))).unwrap();
    let bed = Fixture::new(Database::Postgres).await;
    let settings = bed.settings().with_cell(&cell.gateway_config());
    let gateway = bind(&settings.write(&bed.dir)).await;
    let client = Client::builder().config_file(cell.client_config()).unwrap();
    let client = client.ttl(Duration::from_secs(6)).connect().await.unwrap();
    acquire(&client, "orders/1").await.release().await.unwrap();

    let node = NodeConfig::load(&place("cell/node-2/node.toml")).unwrap();
    Backup::take(&node, Some(&place("cell")), &place("backup")).unwrap();
    // This lock is granted after the backup was taken, so the backup does not contain it.
    let late = acquire(&client, "orders/1").await;
    let (url, late_ticket) = (bed.url("app", gateway.address), late.tickets());
    let mut app = Connection::open_under(&url, &late_ticket).await.unwrap();
    let write = "update orders set v = 'written' where id = 1";
    app.run(write).await;

    drop(cell);
    for node in 1..=3 {
        std::fs::remove_dir_all(place(&format!("cell/node-{node}"))).unwrap();
    }
    let options = RestoreOptions {
        longest_ttl: Some(Millis(6000)),
        ..RestoreOptions::default()
    };
    let restored = restore(&place("backup"), &place("new"), &options).unwrap();
    let _cell = DevCell::run(restored.layout).unwrap();

    let new = acquire(&client, "orders/1").await;
    assert!(new.token() > late.token());
    let mut successor = Connection::open_under(&url, &new.tickets()).await.unwrap();
    successor.run(write).await;
    app.refusal("update orders set v = 'late'").await;
    assert_eq!(bed.value("orders").await, "written");
    let again = Connection::open_under(&url, &late_ticket).await;
    assert_eq!(again.err().unwrap().code, "FN001");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cell_does_not_vouch_for_a_lost_holder() {
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| dir.path().join(name);
    let cell = in_process(Some(place("cell"))).unwrap();
    let (config, lock) = (cell.gateway_config(), LockName::new("orders/1").unwrap());
    let client = Client::builder().config_file(cell.client_config()).unwrap();
    let client = client.ttl(Duration::from_secs(600)).connect().await;
    let client = client.unwrap();
    let held = acquire(&client, "orders/1").await;
    let vouches = async || {
        let cell = LockdCell::new(config.clone());
        cell.grants(&lock, held.token()).await.unwrap()
    };
    assert!(vouches().await);

    // Back up all three nodes and use the backup with the most locks, because only two nodes are
    // certain to have the grant.
    let backups = (1..=3).map(|node| {
        let config = NodeConfig::load(&place(&format!("cell/node-{node}/node.toml"))).unwrap();
        let to = place(&format!("backup-{node}"));
        let backup = Backup::take(&config, Some(&place("cell")), &to).unwrap();
        (backup.state.lock_count(), to)
    });
    let (_, backup) = backups.max().unwrap();
    drop(cell);
    let options = RestoreOptions {
        longest_ttl: Some(Millis(600_000)),
        ..RestoreOptions::default()
    };
    let restored = restore(&backup, &place("new"), &options).unwrap();
    let _cell = DevCell::run(restored.layout).unwrap();

    let observer = client_of(&config).await;
    let detail = observer.who(&lock).await.unwrap().unwrap();
    assert_eq!(detail.holders[0].token, held.token());
    assert!(!vouches().await);
}
