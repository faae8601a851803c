//! Tests of the notes on valid settings, for all kinds of servers.

use std::path::Path;

use gateway_core::config::Config;
use gateway_core::telemetry::advice::findings;

use crate::kinds::KINDS;

const POSTGRES: &str = "[postgres]\nurl = 'postgres://u@h/d?sslmode=prefer'\n";

fn remedies(server: &str, resource: &str, lock: &str) -> String {
    let text = format!(
        "listen = '127.0.0.1:1'\n{server}\n[[guard]]\n{resource}\nlock = '{lock}'\n\
         [cell]\nclient_config = 'client.toml'"
    );
    let config = Config::parse(Path::new("/gateway.toml"), &text, KINDS).unwrap();
    findings(&config)
        .into_iter()
        .filter_map(|it| it.remedy)
        .collect()
}

#[test]
fn star_in_a_lock_is_pointed_out() {
    let redis = "[redis]\nhost = 'h'\nuser = 'u'\npassword = 'p'\n\
                 [[redis.app]]\nname = 'app'\npassword = 'q'";
    for (server, resource) in [
        (POSTGRES, "table = 'public.orders'"),
        ("[mysql]\nurl = 'mysql://u@h/d'", "table = 'orders'"),
        (redis, "keys = 'orders:*'"),
        (
            "[http]\nurl = 'http://h'\nlock = 'gateway'\nsettle = '1s'",
            "path = '/orders'",
        ),
    ] {
        assert!(remedies(server, resource, "orders/*").contains("\"orders/%\""));
        assert_eq!(remedies(server, resource, "orders/all"), "");
    }
}

#[test]
fn weaker_encryption_than_expected_is_pointed_out() {
    let with = |more| remedies(&format!("{POSTGRES}{more}"), "table = 'public.t'", "a");
    assert!(with("[tls]\ncertificate = 'c'\nkey = 'k'").contains("sslmode=require"));
    assert!(with("tls = 'require'\nca = 'ca.pem'").contains("verify-ca"));
    assert_eq!(with("tls = 'verify-ca'\nca = 'ca.pem'"), "");
}
