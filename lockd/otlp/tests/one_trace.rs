//! The client, leader and gateway put their spans for a grant into one trace. They and the
//! collector all run in this process. This is a separate test binary because it installs a global
//! subscriber.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use lockd::dev::DevCell;
use lockd_client::{Client, ClientConfig, Wait};
use lockd_otlp::Traces;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message as _;
use tokio::net::{TcpListener, TcpStream};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

static KINDS: gateway_core::config::Kinds = &[&gateway_core::store::KIND];

type Spans = Arc<Mutex<Vec<Span>>>;

/// Starts a collector that appends to `spans`, and returns its URL.
async fn collector(spans: Spans) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let take = service_fn(|request: Request<Incoming>| async {
                assert_eq!(request.uri().path(), "/v1/traces");
                let body = request.into_body().collect().await.unwrap().to_bytes();
                let sent = ExportTraceServiceRequest::decode(body).unwrap();
                let scopes = sent
                    .resource_spans
                    .into_iter()
                    .flat_map(|it| it.scope_spans);
                spans.lock().unwrap().extend(scopes.flat_map(|it| it.spans));
                Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
            });
            let http = hyper::server::conn::http1::Builder::new();
            http.serve_connection(TokioIo::new(stream), take)
                .await
                .unwrap();
        }
    });
    format!("http://{address}/v1/traces")
}

async fn put(gateway: &str, ticket: &str) -> u16 {
    let stream = TcpStream::connect(gateway).await.unwrap();
    let connected = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = connected.unwrap();
    tokio::spawn(connection);
    let request = Request::builder().method(Method::PUT).uri("/kv/orders/1");
    let request = request
        .header("host", "store")
        .header("fencing-token", ticket);
    let answer = sender.send_request(request.body("x".to_owned()).unwrap());
    answer.await.unwrap().status().as_u16()
}

fn attribute(span: &Span, name: &str) -> Option<String> {
    let named = span.attributes.iter().find(|it| it.key == name)?;
    match named.value.clone()?.value? {
        Value::StringValue(text) => Some(text),
        _ => None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_of_one_grant_form_one_trace() {
    let spans = Spans::default();
    let collector = collector(Arc::clone(&spans)).await;
    let cell = DevCell::start(None).unwrap();
    let config = ClientConfig::load(cell.client_config()).unwrap();
    let traces = Traces::to(&collector, "test", config.cell).unwrap();
    tracing_subscriber::registry().with(traces.clone()).init();

    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "listen = \"127.0.0.1:0\"\n[cell]\nclient_config = {:?}\n[store]\ndata = \"data\"",
        cell.gateway_config()
    );
    let config_of_gateway =
        gateway_core::config::Config::parse(&dir.path().join("a.toml"), &text, KINDS);
    let (gateway, serving) = gateway_core::process::bind(&config_of_gateway.unwrap())
        .await
        .unwrap();
    tokio::spawn(serving);
    let gateway = gateway.to_string();

    let client = Client::builder().config(config).connect().await.unwrap();
    let mut tokens = Vec::new();
    for _ in 0..2 {
        let guard = client
            .lock("orders/1")
            .wait(Wait::Try)
            .acquire()
            .await
            .unwrap();
        let ticket = guard.ticket().unwrap().to_string();
        tokens.push((guard.token().0.to_string(), ticket.clone()));
        assert!(put(&gateway, &ticket).await < 300);
        guard.release().await.unwrap();
    }
    // The first lock holder writes late with its stale ticket, which the gateway must refuse.
    assert_eq!(put(&gateway, &tokens[0].1).await, 412);
    tokio::task::spawn_blocking(move || traces.finish())
        .await
        .unwrap();

    let spans = std::mem::take(&mut *spans.lock().unwrap());
    let mut by_trace = BTreeMap::<_, Vec<Span>>::new();
    for span in spans {
        by_trace
            .entry(span.trace_id.clone())
            .or_default()
            .push(span);
    }
    assert_eq!(by_trace.len(), 2, "{by_trace:#?}");
    for ((token, _), late) in tokens.iter().zip([&["refused", "request"][..], &[]]) {
        let of_token = |spans: &&Vec<Span>| {
            let mut tokens = spans.iter().map(|span| attribute(span, "lockd.token"));
            tokens.all(|it| it.as_ref() == Some(token))
        };
        let spans = by_trace.values().find(of_token).unwrap();
        let mut names: Vec<&str> = spans.iter().map(|span| span.name.as_str()).collect();
        names.sort_unstable();
        let mut expected = [&["acquire", "commit", "hold", "request"], late].concat();
        expected.sort_unstable();
        assert_eq!(names, expected);

        let hold = spans.iter().find(|span| span.name == "hold").unwrap();
        assert!(hold.parent_span_id.is_empty());
        assert_eq!(attribute(hold, "lockd.end").unwrap(), "released");
        for span in spans.iter().filter(|span| span.name != "hold") {
            assert_eq!(span.parent_span_id, hold.span_id, "{}", span.name);
            assert_eq!(attribute(span, "lockd.lock").unwrap(), "orders/1");
            assert!(span.start_time_unix_nano <= span.end_time_unix_nano);
        }
    }
}
