//! A stale pool that fills its account's connection limit.

use std::sync::Arc;

use gateway_fixtures::mysql::{MysqlBed, connect, number, run, run_all, start_server, try_connect};
use gateway_fixtures::{granting, login};
use mysql_async::Error;

use super::{WRITE, serve_with, until_gone, writes};

/// The limit for accounts without one of their own. It leaves room for the gateway's account.
const SERVER_LIMIT: usize = 20;
const DENIED: u16 = 1045;

#[tokio::test]
async fn only_a_successor_with_the_password_displaces_a_pool_at_its_limit() {
    let server = start_server(&[&format!("--max-user-connections={SERVER_LIMIT}")]);
    let mut bed = MysqlBed::on(Arc::new(server)).await;
    bed.cell = granting(&[&bed.lock("job")], 100);
    let gateway = serve_with(&bed, |it| it.fenced_users = vec!["native".into()]).await;
    let url = |token, user| bed.url(&login(&[(&bed.lock("job"), token)], user), gateway.address);
    let error = async |token, user| match try_connect(&url(token, user)).await {
        Err(Error::Server(error)) => error.code,
        other => panic!("{user} with token {token}: {other:?}"),
    };
    let (user, mut admin) = ("native:pencil", bed.admin().await);
    for (token, own_limit, size, full) in [(5, 0, SERVER_LIMIT, 1203), (7, 2, 2, 1226)] {
        let limit = format!("alter user native@'%' with max_user_connections {own_limit}");
        // In the second round, the gateway's own connections are older than the fence's marks.
        run_all(&mut admin, &[&limit, "truncate fence.hw"]).await;
        let mut pool = Vec::new();
        for _ in 0..size {
            pool.push(connect(&url(token, user)).await);
        }
        assert_eq!(error(token + 1, "native:wrong").await, DENIED);
        assert_eq!(error(token + 1, "native").await, DENIED);
        for no_successor in [token - 1, token, 1000] {
            assert_eq!(error(no_successor, user).await, full);
        }
        let mark = number(&mut admin, "call fence.highest()").await;
        assert_eq!(mark.unsigned_abs(), token);
        for member in &mut pool {
            run_all(member, &[WRITE]).await;
        }

        assert_eq!(error(token + 1, user).await, full);
        let mut successor = connect(&url(token + 1, user)).await;
        let before = writes(&bed).await;
        for member in &mut pool {
            assert!(run(member, WRITE).await.is_err());
        }
        run_all(&mut successor, &[WRITE]).await;
        assert_eq!(writes(&bed).await, before + 1);
        let id = successor.id();
        successor.disconnect().await.unwrap();
        until_gone(&bed, id).await;
    }
}
