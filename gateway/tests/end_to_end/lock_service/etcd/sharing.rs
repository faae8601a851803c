//! Requests to etcd share logins and connections. A mock member counts both.

use std::io;
use std::sync::{Arc, Mutex};

use gateway_core::lock_service::{Cell as _, EtcdCell};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpListener;

use super::members::cell;

#[derive(Default)]
struct Member {
    connections: usize,
    logins: usize,
    /// The only valid authentication token.
    token: usize,
    refuses_logins: bool,
    /// Connections up to this number break at their next request.
    broken: usize,
}

impl Member {
    fn answer(&mut self, connection: usize, head: &Parts) -> io::Result<Response<String>> {
        if connection <= self.broken {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let token = self.token.to_string();
        let is_login = head.uri == "/v3/auth/authenticate";
        self.logins += usize::from(is_login);
        let (status, body) = match head.headers.get("authorization") {
            None if is_login && !self.refuses_logins => (200, json!({ "token": token })),
            Some(sent) if *sent == token => (200, json!({ "header": { "revision": "1" } })),
            _ => (401, json!({ "message": "not authenticated" })),
        };
        Ok(Response::builder()
            .status(status)
            .body(body.to_string())
            .unwrap())
    }
}

async fn serve(listener: TcpListener, member: Arc<Mutex<Member>>) {
    for connection in 1..usize::MAX {
        let (stream, _) = listener.accept().await.unwrap();
        member.lock().unwrap().connections = connection;
        let member = Arc::clone(&member);
        let service = service_fn(move |request: Request<Incoming>| {
            let member = Arc::clone(&member);
            async move {
                let (head, body) = request.into_parts();
                body.collect().await.map_err(io::Error::other)?;
                member.lock().unwrap().answer(connection, &head)
            }
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn start() -> (EtcdCell, Arc<Mutex<Member>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, member) = (listener.local_addr().unwrap(), Arc::default());
    tokio::spawn(serve(listener, Arc::clone(&member)));
    let settings = format!("endpoints = [\"http://{address}\"]\nuser = \"u\"\npassword = \"p\"");
    (cell(&settings), member)
}

/// Sends three requests at once, and returns whether each succeeded.
async fn burst(etcd: &EtcdCell) -> [bool; 3] {
    let (first, second, third) = tokio::join!(etcd.draw(), etcd.draw(), etcd.draw());
    [first.is_ok(), second.is_ok(), third.is_ok()]
}

#[tokio::test]
async fn concurrent_requests_share_one_login_and_its_failure() {
    let (etcd, member) = start().await;
    member.lock().unwrap().refuses_logins = true;
    assert_eq!(burst(&etcd).await, [false; 3]);
    assert_eq!(member.lock().unwrap().logins, 1);
    member.lock().unwrap().refuses_logins = false;
    for logins in 2..5 {
        member.lock().unwrap().token += 1;
        assert_eq!(burst(&etcd).await, [true; 3]);
        assert_eq!(member.lock().unwrap().logins, logins);
    }
}

#[tokio::test]
async fn connections_are_kept_and_a_broken_one_is_replaced() {
    let (etcd, member) = start().await;
    for _ in 0..5 {
        assert_eq!(burst(&etcd).await, [true; 3]);
    }
    assert_eq!(member.lock().unwrap().connections, 3);
    member.lock().unwrap().broken = 3;
    etcd.draw().await.unwrap();
    assert_eq!(burst(&etcd).await, [true; 3]);
}
