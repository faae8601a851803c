//! `SET @fence_ticket` fences nothing, and the server would accept it silently. So the gateway
//! refuses it and closes the connection, before the program can continue as an ordinary writer.

use gateway_fixtures::in_time;
use gateway_fixtures::mysql::{CLEAR, MysqlBed, run, run_all};
use gateway_fixtures::mysql_raw::{RawMysql, command, query};
use mysql_async::prelude::Queryable;
use tokio::io::AsyncReadExt;

use super::fenced_logins::{granting_all, name};
use super::{MANUAL, WRITE, job, overtake, serve, serve_with, until_gone, writes};

const PREPARE: u8 = 0x16;

/// Statements that assign a ticket to the variable.
const FORMS: [&str; 16] = [
    "set @fence_ticket = '{ticket}'",
    "SET @Fence_Ticket='{ticket}';",
    " /* orm */ set\n@`fence_ticket` := \"{ticket}\" -- done",
    "set @fence_ticket = 'nonsense'",
    "set sql_mode = '', @fence_ticket = '{ticket}', @a = 1",
    "set @fence_transaction_ticket = null, @fence_ticket = '{ticket}'",
    "set @fence_transaction_ticket = '{ticket}', @fence_ticket = '{ticket}'",
    "set @fence_ticket = '', @fence_ticket = '{ticket}'",
    "set @fence_ticket = concat('{ticket}')",
    "select @fence_ticket := '{ticket}'",
    "select '{ticket}' into @fence_ticket",
    "/*!40101 set @fence_ticket = '{ticket}' */",
    "set @fence_ticket = '{ticket}'; {write}; commit",
    "{write}; commit; set @fence_ticket = '{ticket}'",
    "set @fence_ticket = ''; set @fence_ticket = '{ticket}'; {write}",
    "set @fence_transaction_ticket = '{ticket}'; set @fence_ticket = '{ticket}'; {write}",
];

const CLEARING_FORMS: [&str; 4] = [
    CLEAR,
    "SET @fence_ticket = NULL",
    "set @a = 1, @fence_ticket := \"\";",
    "SET @fence_scope=NULL,@fence_ticket=NULL,@fence_transaction_ticket=NULL",
];

#[tokio::test]
async fn every_form_ends_a_plain_connection() {
    let bed = MysqlBed::new().await;
    for gateway in [serve(&bed).await, bed.gateway().await] {
        let connect = async || RawMysql::connect(gateway.address, &bed.database, 0).await;
        assert_every_form_ends(&bed, connect, &[]).await;
    }
}

#[tokio::test]
async fn every_form_ends_an_open_transaction_and_its_connection() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let connect = async || RawMysql::connect(gateway.address, &bed.database, 0).await;
    assert_every_form_ends(&bed, connect, &[MANUAL, WRITE]).await;
    assert_every_form_ends(&bed, connect, &["begin", &job(&bed, 5), WRITE]).await;
}

#[tokio::test]
async fn every_form_ends_a_connection_with_a_start_up_ticket() {
    let bed = MysqlBed::new().await;
    let (gateway, ticket) = (serve(&bed).await, bed.tickets(&[("job", 5)]));
    let connect = async || RawMysql::holder(gateway.address, &bed.database, 0, &ticket).await;
    assert_every_form_ends(&bed, connect, &[]).await;
}

#[tokio::test]
async fn every_form_ends_a_login() {
    let bed = granting_all(MysqlBed::new().await);
    let gateway = serve_with(&bed, |it| it.fenced_users = vec!["app".into()]).await;
    let user = name(&bed, "job", 5, "app");
    let connect = async || RawMysql::connect_as(gateway.address, &bed.database, &user).await;
    assert_every_form_ends(&bed, connect, &[]).await;
}

#[tokio::test]
async fn clearing_forms_resets_and_mere_mentions_pass_on_a_plain_connection() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let mut app = bed.app(&gateway).await;
    let mentions = [
        "select @fence_ticket",
        "set @a = @fence_ticket",
        "set @fence_tickets = 'x'",
        "select 'set @fence_ticket = 1'",
    ];
    for sql in CLEARING_FORMS.into_iter().chain(mentions) {
        run_all(&mut app, &[sql, MANUAL, WRITE, sql, "commit"]).await;
        assert!(app.reset().await.unwrap());
    }
    app.ping().await.unwrap();
    assert_eq!(writes(&bed).await, 8);
}

#[tokio::test]
async fn clearing_forms_leave_a_transactions_ticket_in_force() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    for (token, clear) in (10..).step_by(2).zip(CLEARING_FORMS) {
        let (mut old, set) = (bed.app(&gateway).await, job(&bed, token));
        run_all(&mut old, &[&set, clear, "begin", clear, WRITE, clear]).await;
        overtake(&bed, &gateway, token + 1).await;
        assert!(run(&mut old, "commit").await.is_err(), "{clear}");
    }
    assert_eq!(writes(&bed).await, 0);
}

/// Sends each form on a new connection, after `opening` and in one flight with a write and a
/// commit. Asserts that the refusal is the connection's last packet, and that nothing is written.
async fn assert_every_form_ends(
    bed: &MysqlBed,
    connect: impl AsyncFn() -> RawMysql,
    opening: &[&str],
) {
    let ticket = bed.tickets(&[("job", 5)]);
    let fill = |form: &str| form.replace("{ticket}", &ticket).replace("{write}", WRITE);
    let queries = FORMS.map(|form| (form, query(&fill(form))));
    let preparable = [FORMS[0], "set @fence_ticket = ?"];
    let preparations = preparable.map(|form| (form, command(PREPARE, fill(form).as_bytes())));
    for (form, bytes) in queries.into_iter().chain(preparations) {
        let mut client = connect().await;
        for sql in opening {
            assert_eq!(client.one(&query(sql)).await[0], 0, "{sql}");
        }
        let flight = [bytes, query(WRITE), query("commit")].concat();
        let answer = client.one(&flight).await;
        let answer = String::from_utf8_lossy(&answer);
        assert!(answer.contains("#FN005"), "{form}: {answer}");
        assert!(!answer.contains(&ticket), "{form}: {answer}");
        // The gateway may reset the connection, because it has not read the whole flight.
        let more = in_time(client.stream.read(&mut [0])).await.unwrap_or(0);
        assert_eq!(more, 0, "the connection stays open after {form}");
        until_gone(bed, client.connection_id()).await;
        assert_eq!(writes(bed).await, 0, "{form}");
    }
}
