//! The store's file passes between the released gateway and this one, whose redb is newer.

use gateway_fixtures::released::Program;
use gateway_fixtures::{store_settings, ticket, write_client_config};
use rustix::process::Signal;

use super::{Server, call};

#[tokio::test]
#[ignore = "needs the released programs in LOCKD_RELEASED: `cargo xtask long upgrades` builds them"]
async fn values_and_marks_survive_an_upgrade_and_a_downgrade() {
    // A killed gateway leaves a file that its successor has to repair.
    for end in [Signal::TERM, Signal::KILL] {
        let dir = tempfile::tempdir().unwrap();
        write_client_config(&dir.path().join("client.toml"));
        let config = store_settings().write(&dir);
        let mut server = Server {
            addr: ([127, 0, 0, 1], 0).into(),
            _dir: dir,
        };
        let programs = [Program::released(), Program::current(), Program::released()];
        for (token, program) in (10..).zip(programs) {
            let mut gateway = program.serve(&config);
            server.addr = gateway.address;
            let put = async |token: u64| {
                let (ticket, value) = (ticket("k", token), format!("from {token}"));
                call(&server, "PUT", "/kv/k", Some(&ticket), &value).await.0
            };
            if token > 10 {
                assert_eq!(put(token - 2).await, 412);
                let (_, answer) = call(&server, "GET", "/kv/k", None, "").await;
                assert!(answer.ends_with(&format!("from {}", token - 1)), "{answer}");
            }
            assert_eq!(put(token).await, 204);
            gateway.signal(end);
            gateway.wait();
        }
    }
}
