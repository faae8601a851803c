//! The gateway's link to etcd while an operator replaces members or enables authentication.

use std::path::Path;

use gateway::kinds::KINDS;
use gateway_core::config::{Config, LockService};
use gateway_core::lock_service::{Cell as _, EtcdCell};
use gateway_fixtures::etcd::Etcd;
use gateway_fixtures::store_settings;
use lockd_protocol::types::{LockName, Token};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

pub(super) fn cell(settings: &str) -> EtcdCell {
    let locks = format!("[locks]\nservice = 'etcd'\n{settings}");
    let text = store_settings().without("cell").with(&locks).to_string();
    let config = Config::parse(Path::new("etcd.toml"), &text, KINDS).unwrap();
    let LockService::Etcd(servers) = &config.locks else {
        panic!("not etcd")
    };
    EtcdCell::new(servers).unwrap()
}

/// Answers each request as a learner of etcd 3.6 does. Earlier versions answer with status 503.
async fn act_as_learner(listener: TcpListener) {
    let body = r#"{"code":9,"message":"etcdserver: rpc not supported for learner"}"#;
    let length = body.len();
    let answer = format!("HTTP/1.1 400 Bad Request\r\nContent-Length: {length}\r\n\r\n{body}");
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"}") {
            assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
        }
        stream.write_all(answer.as_bytes()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_is_skipped() {
    let etcd = Etcd::start();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let learner = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(act_as_learner(listener));
    let token = Token(etcd.lock("orders/1").revision);
    let lock = LockName::new("orders/1").unwrap();
    let both = cell(&format!("endpoints = [{learner:?}, {:?}]", etcd.url()));
    assert!(both.grants(&lock, token).await.unwrap());
    let alone = cell(&format!("endpoints = [{learner:?}]"));
    let error = alone.grants(&lock, token).await.unwrap_err().to_string();
    assert!(error.contains("learner"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_works_with_authentication_on_and_off() {
    // On a busy machine, a login at etcd's default bcrypt cost can exceed the gateway's timeout.
    let mut etcd = Etcd::start_with("http", &["--bcrypt-cost=4"], &[]);
    etcd.ask(&["user", "add", "root:pw"]);
    etcd.ask(&["role", "add", "root"]);
    etcd.ask(&["user", "grant-role", "root", "root"]);
    let token = Token(etcd.lock("orders/1").revision);
    let lock = LockName::new("orders/1").unwrap();
    let login = "user = \"root\"\npassword = \"pw\"";
    let cell = cell(&format!("endpoints = [{:?}]\n{login}", etcd.url()));
    assert!(cell.grants(&lock, token).await.unwrap());
    etcd.ask(&["auth", "enable"]);
    assert!(cell.grants(&lock, token).await.unwrap());
    etcd.log_in("root:pw");
    etcd.ask(&["auth", "disable"]);
    assert!(cell.grants(&lock, token).await.unwrap());
}
