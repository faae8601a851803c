//! The fence writes nothing on a read-only server, and can still be read there.

use gateway_fixtures::mysql::{MysqlBed, connect, is_mysql, number, refused, run, run_all};
use gateway_fixtures::run_gateway;
use gateway_fixtures::scenarios::commands::assert_only_notes;
use gateway_mysql::check::check;

use super::old_fences::{VERSION_8, install_released, run_released};

#[tokio::test]
async fn install_mends_a_fence_that_ignores_read_only_in_mysql() {
    let bed = MysqlBed::alone().await;
    install_released(&bed, VERSION_8).await;
    assert_writes_despite_read_only(&bed, is_mysql()).await;
    bed.install().await;
    assert_ignores_read_only(&bed, false).await;
    run_released(&bed, VERSION_8).await;
    assert_ignores_read_only(&bed, is_mysql()).await;
    bed.install().await;
    assert_ignores_read_only(&bed, false).await;

    // The replaced procedure can still end connections, also those of an administrator.
    for mut victim in [bed.bypass().await, bed.admin().await] {
        let end = format!("call fence.end_connection({}, @gone)", victim.id());
        run_all(&mut bed.admin().await, &[&end]).await;
        assert!(run(&mut victim, "do 0").await.is_err());
    }
}

#[tokio::test]
async fn marks_are_listed_on_a_read_only_server_in_mysql() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let _holder = bed.holder(gateway.address, &[("orders/1", 77)]).await;
    let mut admin = bed.admin().await;
    let file = bed.settings().write(&bed.dir);
    let (_, said) = run_gateway(&["fences", "--json"], &file);
    assert!(said.contains("\"sessions\":1"), "{said}");

    // With another id, the server has another server's rows, as a replica does.
    run_all(
        &mut admin,
        &["set global read_only = on", "set global server_id = 9"],
    )
    .await;
    let highest = run_gateway(&["fences", "--highest"], &file);
    assert_eq!(highest, (Some(0), "77\n".to_owned()));
    let (_, said) = run_gateway(&["fences", "--json"], &file);
    assert!(said.contains("\"sessions\":0"), "{said}");
    assert_eq!(
        number(&mut admin, "select count(*) from fence.boot").await,
        1
    );
}

/// Asserts whether the gateway's account can write despite `read_only`, and that `check` agrees.
async fn assert_ignores_read_only(bed: &MysqlBed, expected: bool) {
    let found = check(&bed.mysql()).await.unwrap();
    assert_only_notes(&found);
    let is_noted = found.iter().any(|it| it.what.contains("read_only"));
    assert_eq!(is_noted, expected, "{found:?}");
    assert_writes_despite_read_only(bed, expected).await;
}

async fn assert_writes_despite_read_only(bed: &MysqlBed, expected: bool) {
    bed.begin_era().await;
    let mut admin = bed.admin().await;
    let mut own = connect(&bed.server.url("fence_gateway", "fence")).await;
    let admit = format!(
        "call fence.admit('a', '5', 1, {}, {}, 1, 0)",
        own.id(),
        bed.boot().await
    );
    run_all(&mut admin, &["set global read_only = on"]).await;
    let admitted = run(&mut own, &admit).await;
    match expected {
        true => admitted.unwrap(),
        false => assert!(refused(admitted).1.contains("read-only")),
    }
    run_all(&mut own, &["rollback"]).await;
    run_all(&mut admin, &["set global read_only = off"]).await;
}
