//! Fenced logins while an administrator flushes, rebuilds, empties or restores the fence's tables.

use gateway_fixtures::mysql::{
    MysqlBed, code, is_mysql, number, refused, run, run_all, try_connect,
};
use gateway_fixtures::{Running, granting, until};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};

use super::fenced_logins::{USER, gateway, log_in, name};
use super::{WRITE, job, until_gone, writes};

const OPTIMIZE: &str = "optimize table fence.added, fence.boot, fence.era, fence.floor,
    fence.guarded, fence.held, fence.hw, fence.listed, fence.session";

/// The horizon of each new era. The cell grants every token below [`ENDED`].
const HORIZON: u64 = 200;
const ENDED: u64 = 100;

/// Starts a private server, and a gateway at which `native` is a fenced user.
async fn start() -> (MysqlBed, Running) {
    let mut bed = MysqlBed::alone().await;
    bed.cell = granting(&[&bed.lock("job"), &bed.lock("other")], ENDED);
    bed.cell.newest.0 = HORIZON;
    let gateway = gateway(&bed).await;
    (bed, gateway)
}

#[tokio::test]
async fn a_login_survives_a_rebuild_and_stays_fenced() {
    let (bed, gateway) = &start().await;
    let mut holder = log_in(bed, gateway, "job", 5).await;
    for rebuild in [OPTIMIZE, "alter table fence.hw force, algorithm = copy"] {
        run_all(&mut holder, &["begin", WRITE]).await;
        bed.maintain(rebuild).await;
        log_in(bed, gateway, "other", 5).await;
        run_all(&mut holder, &["commit"]).await;

        // This time the holder's own admission is the first to notice, after an `install`.
        bed.maintain(rebuild).await;
        bed.install().await;
        run_all(&mut holder, &[&bed.present(&[("other", 5)]), WRITE]).await;
        holder.reset().await.unwrap();
    }
    bed.maintain(OPTIMIZE).await;
    // The marks are doubted, so the cell is asked about a token above the mark.
    let mut late = bed.app(gateway).await;
    assert_eq!(code(&mut late, &job(bed, ENDED)).await, "FN001");
    run_all(&mut holder, &["begin", WRITE]).await;
    log_in(bed, gateway, "job", 6).await;
    assert!(run(&mut holder, "commit").await.is_err());
    assert_eq!(writes(bed).await, 4);
    run_all(&mut bed.app(gateway).await, &[&job(bed, HORIZON + 2)]).await;
}

#[tokio::test]
async fn a_login_ends_when_the_fence_is_emptied_restored_or_damaged() {
    let (bed, gateway) = &start().await;
    let mut admin = bed.admin().await;
    let trigger = admin.query_first::<Row, _>("show create trigger fence.hw_stamp");
    let trigger: String = trigger.await.unwrap().unwrap().get(2).unwrap();
    // These are the steps of a dump that has the holder's registration and its current mark.
    let dump = "drop table if exists dump; create table dump like fence.hw;
        insert into dump select * from fence.hw";
    let load = "insert into fence.hw select * from dump";
    let restore = format!("{dump}; drop table fence.hw; create table fence.hw like dump; {load}");
    let losses = [
        "truncate fence.hw".to_owned(),
        format!("{restore}; use fence; {trigger}"),
        restore,
        format!("{dump}; truncate fence.hw; {load}; {OPTIMIZE}"),
        format!("truncate fence.held; {OPTIMIZE}"),
        format!("delete from fence.held where lck <> ''; {OPTIMIZE}"),
        format!("delete from fence.hw where lck <> ''; {OPTIMIZE}"),
        format!("update fence.hw set token = 1, drained = 1 where lck <> ''; {OPTIMIZE}"),
    ];
    for (token, loss) in (5..).zip(losses) {
        eprintln!("{loss}");
        let mut holder = log_in(bed, gateway, "job", token).await;
        bed.maintain(&loss).await;
        // An `install` must not stamp a restored table.
        bed.install().await;
        log_in(bed, gateway, "other", 5).await;
        until_gone(bed, holder.id()).await;
        assert!(run(&mut holder, WRITE).await.is_err());
    }
    assert_eq!(writes(bed).await, 0);
}

/// MySQL 8.0 prepares a routine's statements again after a flush, and gets some subqueries wrong.
#[tokio::test]
async fn the_fence_gives_the_same_answers_after_flush_tables() {
    let (bed, gateway) = &start().await;
    let mut admin = bed.admin().await;
    for token in 5..15 {
        run_all(&mut log_in(bed, gateway, "job", token).await, &[WRITE]).await;
        for (account, is_privileged) in [("app", 0), ("fence_owner", 1)] {
            let sql = format!("select fence.excess('{account}') is not null");
            assert_eq!(number(&mut admin, &sql).await, is_privileged, "{account}");
            run_all(&mut admin, &["flush tables"]).await;
        }
    }
}

#[tokio::test]
async fn a_further_login_is_refused_as_soon_as_its_account_or_a_role_is_privileged() {
    const COMMON: &str = "insert,update,delete,drop,alter,super,create temporary tables,execute,\
        alter routine,create user,trigger";
    const MARIADB: &str = "set user,binlog replay";
    const MYSQL: &str = "binlog_admin,replication_applier,role_admin,session_variables_admin,\
        system_variables_admin";
    let (bed, gateway) = &start().await;
    let mut admin = bed.admin().await;
    let roles = [
        "create role near, far, everybody",
        "grant far to near",
        "grant near to native",
        "grant select, reload, process on *.* to native, far, everybody",
        "/*M! grant everybody to public */
         /*!80000 set global mandatory_roles = 'missing, `everybody`@`%`' */",
    ];
    run_all(&mut admin, &roles).await;
    let _first = log_in(bed, gateway, "job", 5).await;
    let url = bed.url(&name(bed, "job", 5, USER), gateway.address);
    let further = if is_mysql() { MYSQL } else { MARIADB };
    let global = COMMON.split(',').chain(further.split(','));
    let global = global.map(|right| format!("{right} on *.*"));
    let on_fence = ["select on fence.hw", "execute on procedure fence.admit"];
    let mut admitted = Vec::new();
    for right in global.chain(on_fence.map(String::from)) {
        for grantee in ["native", "far", "everybody"] {
            run_all(&mut admin, &[&format!("grant {right} to {grantee}")]).await;
            match try_connect(&url).await {
                Ok(_) => admitted.push(format!("{right} to {grantee}")),
                failed => assert_eq!(refused(failed).0, "28000", "{right} to {grantee}"),
            }
            run_all(&mut admin, &[&format!("revoke {right} from {grantee}")]).await;
        }
        log_in(bed, gateway, "job", 5).await;
    }
    assert!(admitted.is_empty(), "{admitted:#?}");
}

#[tokio::test]
async fn a_closed_login_is_released_by_the_next_admission_or_else_by_itself() {
    let (bed, gateway) = &start().await;
    let mut admin = bed.admin().await;
    let rows = |conn: &Conn| {
        let id = conn.id();
        format!("select count(*) from fence.held where connection = {id}")
    };
    let open = log_in(bed, gateway, "job", 5).await;
    let alone = log_in(bed, gateway, "job", 5).await;
    let of_alone = rows(&alone);
    alone.disconnect().await.unwrap();
    until(async || number(&mut admin, &of_alone).await == 0).await;

    run_all(&mut admin, &["drop procedure fence.give_back"]).await;
    // On a busy machine the next login may come too late, so the test repeats both.
    until(async || {
        let closed = log_in(bed, gateway, "job", 5).await;
        let of_closed = rows(&closed);
        closed.disconnect().await.unwrap();
        log_in(bed, gateway, "job", 5).await;
        number(&mut admin, &of_closed).await == 0
    })
    .await;
    assert_eq!(number(&mut admin, &rows(&open)).await, 1);
}

/// The server lists all of its status variables to report the time of its start.
#[tokio::test]
async fn a_gateways_connection_reads_the_servers_start_only_once() {
    let bed = MysqlBed::alone().await;
    let identify = "call fence.identify(connection_id())";
    let never = "create function fence.started() returns bigint no sql
        begin signal sqlstate '45000'; return 0; end";
    let steps = [identify, "drop function fence.started", never, identify];
    run_all(&mut bed.admin().await, &steps).await;
}
