//! Reentrancy on a real cell: an owner can acquire a held lock again, however it first acquired it.

use lockd::dev::DevCell;
use lockd_client::{AcquireError, Client, Wait};

async fn connect(cell: &DevCell) -> Client {
    let client = Client::builder().config_file(cell.client_config());
    client.expect("good").connect().await.expect("connected")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owner_reenters_a_lock_acquired_with_others() {
    let cell = DevCell::start(None).expect("a cell");
    let (client, rival) = (connect(&cell).await, connect(&cell).await);
    let _taken = rival.lock("a").acquire().await.expect("free");
    for several in [client.all_of(["c", "b"]), client.any_of(["a", "b"])] {
        let outer = several.reentrant("worker", 2).acquire().await;
        let outer = outer.expect("free");
        let inner = client.lock("b").reentrant("worker", 2).acquire().await;
        let inner = inner.expect("its own");
        outer.release().await.expect("held");
        let taken = rival.lock("b").wait(Wait::Try).acquire().await;
        let taken = taken.expect_err("the inner guard holds it");
        assert!(
            matches!(taken, AcquireError::NotAvailable { .. }),
            "{taken}"
        );
        inner.release().await.expect("held");
        let free = rival.lock("b").wait(Wait::Try).acquire().await;
        free.expect("free").release().await.expect("held");
    }
}
