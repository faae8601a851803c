//! The first admissions after a crash of the database, which may have lost its last marks.

use crate::common::{Fixture, granted};

/// Expects a fence that admitted token 5 of `orders/1` and token 6 of `orders/2` before the crash,
/// and has lost the second mark.
pub(crate) async fn assert_only_granted_tokens_are_admitted(db: &mut Fixture) {
    db.cell = granted(&[(&db.lock("orders/1"), 8)], 20);
    let gateway = db.gateway().await;
    let log_in = async |lock, token| db.try_holder(gateway.address, &[(lock, token)]).await;
    let lost = log_in("orders/2", 6).await.err().unwrap();
    assert!(
        lost.code == "FN001" && lost.message.contains("does not grant"),
        "{lost}"
    );
    assert_eq!(log_in("orders/1", 5).await.err().unwrap().code, "FN001");
    let mut current = log_in("orders/1", 8).await.unwrap();
    current.run("update orders set v = 'x'").await;
    // This token was granted after the era began, so no lost mark can be newer, and the gateway
    // does not ask the cell.
    let mut later = log_in("orders/2", 21).await.unwrap();
    later.run("update orders set v = 'y'").await;
    assert_eq!(log_in("orders/2", 20).await.err().unwrap().code, "FN001");
}
