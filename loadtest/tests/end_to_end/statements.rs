//! Tests the requests that the measured clients send to an SQL server, because an extra or missing
//! round trip would bias a comparison. The servers have no gateway, and accept any ticket.

use std::sync::{Arc, Mutex};

use loadtest::driver::Driver as _;
use loadtest::driver::postgres::{PostgresDriver, Scheme};
use loadtest::target::{Target, TicketScope, Writer};
use lockd_testbed::{Server, mariadb, postgres};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::common::query;

const TABLE: &str = "create table orders (id bigint primary key, state text, writes bigint); \
                     insert into orders values (1, 'new', 0)";

/// The written value. It identifies the `UPDATE`, whose text is sent only when it is prepared.
const VALUE: &str = "shipped";

/// A proxy for one connection that records the client's bytes of each round trip.
struct Recorder {
    url: String,
    requests: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl Recorder {
    async fn start(server: &Server, url: &str) -> Recorder {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = server.address();
        let url = url.replace(&address, &listener.local_addr().unwrap().to_string());
        let requests: Arc<Mutex<Vec<Vec<u8>>>> = Arc::default();
        let recorded = Arc::clone(&requests);
        tokio::spawn(async move {
            let (client, _) = listener.accept().await?;
            relay(client, TcpStream::connect(address).await?, &recorded).await
        });
        Recorder { url, requests }
    }

    /// Returns the requests since the last call.
    fn take(&self) -> Vec<String> {
        let requests = std::mem::take(&mut *self.requests.lock().unwrap());
        let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
        requests.iter().map(text).collect()
    }

    /// Asserts that there was one round trip for each text, and that its request contains the text.
    #[track_caller]
    fn assert_trips(&self, texts: &[&str]) {
        let requests = self.take();
        assert_eq!(requests.len(), texts.len(), "{requests:?}");
        for (request, text) in requests.iter().zip(texts) {
            assert!(request.contains(text), "{text} in {requests:?}");
        }
    }
}

async fn relay(
    mut client: TcpStream,
    mut server: TcpStream,
    requests: &Mutex<Vec<Vec<u8>>>,
) -> std::io::Result<()> {
    let mut is_answered = true;
    loop {
        let (mut request, mut answer) = (Vec::new(), Vec::new());
        let length = tokio::select! {
            length = client.read_buf(&mut request) => length?,
            length = server.read_buf(&mut answer) => length?,
        };
        if length == 0 {
            return Ok(());
        }
        if !request.is_empty() {
            let mut requests = requests.lock().unwrap();
            match requests.last_mut() {
                Some(last) if !is_answered => last.extend(&request),
                _ => requests.push(request.clone()),
            }
        }
        is_answered = request.is_empty();
        server.write_all(&request).await?;
        client.write_all(&answer).await?;
    }
}

/// Asserts that an autocommit write is one round trip, and has the trips `fenced` with a ticket.
async fn assert_autocommit_trips(recorder: &Recorder, target: &Target, fenced: &[&str]) {
    let mut writer = Writer::connect(target).await.unwrap();
    recorder.take();
    for (ticket, trips) in [(None, &[VALUE][..]), (Some("ticket"), fenced)].repeat(2) {
        let written = writer.write_as(TicketScope::Statement.into(), ticket, VALUE);
        written.await.unwrap();
        recorder.assert_trips(trips);
    }
}

#[tokio::test]
async fn only_a_fenced_statement_gets_a_transaction_in_postgres() {
    let server = postgres::start(&Default::default()).unwrap();
    let url = server.url("postgres", "postgres");
    query(&url, TABLE).await;
    let recorder = Recorder::start(&server, &url).await;
    let target = Target::Row {
        connection: recorder.url.clone(),
        table: "orders".to_owned(),
        id: 1,
    };
    let ticket = "SELECT set_config('fence.ticket', $1, true)";
    assert_autocommit_trips(&recorder, &target, &["BEGIN", ticket, VALUE, "COMMIT"]).await;
}

#[tokio::test]
async fn a_fenced_statement_needs_no_transaction_in_mariadb() {
    let server = mariadb::start(&[], &[]).unwrap();
    let url = server.url("root", "mysql");
    query(&url, TABLE).await;
    let recorder = Recorder::start(&server, &url).await;
    let target = Target::MariadbRow {
        url: recorder.url.clone(),
        table: "orders".to_owned(),
        id: 1,
    };
    let ticket = "SET @fence_transaction_ticket = 'ticket'";
    assert_autocommit_trips(&recorder, &target, &[ticket, VALUE]).await;
}

#[tokio::test]
async fn an_advisory_lock_and_its_release_are_one_prepared_statement_each() {
    let server = postgres::start(&Default::default()).unwrap();
    let recorder = Recorder::start(&server, &server.url("postgres", "postgres")).await;
    let drivers = PostgresDriver::connect_all(&recorder.url, Scheme::Advisory, 1).await;
    let mut driver = drivers.unwrap().pop().unwrap();
    recorder.take();
    let guard = driver.acquire("orders/1").await.unwrap();
    driver.release(guard).await.unwrap();
    let requests = recorder.take();
    assert_eq!(requests.len(), 2, "{requests:?}");
    // A request that begins with Bind has no Parse.
    assert!(
        requests.iter().all(|it| it.starts_with('B')),
        "{requests:?}"
    );
}
