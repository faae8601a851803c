//! PostgreSQL responds through the gateway as it does directly. Checked byte for byte for each kind
//! of exchange, with third-party test suites, and with drivers.
//!
//! Suites and drivers are not run by default (see `fixtures/src/suite.rs`); the manual lists
//! every difference. PostgreSQL's own suites need the sources of the installed version, built where
//! the server's user may read them (on Debian `apt-get source postgresql-15`):
//!
//! ```sh
//! cd postgresql-15.18
//! ./configure --without-readline --without-zlib
//! make -C src/test/regress && make -C src/test/isolation
//! cd -
//! POSTGRES_SOURCE=$PWD/postgresql-15.18 \
//!   cargo test -p gateway --test postgres -- --ignored --nocapture --test-threads 1 \
//!   regression_suite isolation_suite
//! ```
//!
//! A driver's own suite is a command that finds its server by `PGHOST`, `PGPORT`, `PGUSER` and
//! `PGDATABASE`. The tests of asyncpg name the database `postgres`, and have to name this one (with
//! `asyncpg`, `pytest` and `distro` from PyPI). Three more need another database, which this
//! gateway refuses because it has a guard rule:
//!
//! ```sh
//! mkdir suite && cp -r asyncpg-0.32.0/tests suite
//! sed -i "s/database='postgres'/database='regression'/" suite/tests/*.py
//! others='type_cache_invalidation_in_pool or basetypes_of_domains or on_large_db'
//! SUITE="cd $PWD/suite && python -m pytest -q -rfE tests -k 'not ($others)'" \
//!   cargo test -p gateway --test postgres -- --ignored --nocapture --exact \
//!   postgres::transparency::driver_suite_has_equal_results_via_the_gateway
//! ```
//!
//! The suites in Go, with Debian's `golang-github-lib-pq-dev` and `golang-github-jackc-pgx-v4-dev`,
//! are run in the same way:
//!
//! ```sh
//! export GO111MODULE=off GOPATH=/usr/share/gocode
//! SUITE='PGSSLMODE=disable go test -count=1 -v github.com/lib/pq'
//! SUITE='psql -c "create domain uint64 as numeric(20, 0)"
//!   PGX_TEST_DATABASE="postgres://postgres@127.0.0.1:$PGPORT/regression?sslmode=disable" \
//!   go test -count=1 -v github.com/jackc/pgx/v4'
//! ```
//!
//! Two tests of lib/pq (`TestContextCancelExec`, `TestContextCancelQuery`) race the server for 10
//! ms, and fail now and then without the gateway too.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use gateway::kinds::KINDS;
use gateway_core::config::Config;
use gateway_fixtures::raw::{Raw, bind, msg, parse, pbe, query, sync};
use gateway_fixtures::suite::{Drivers, failures_of, outputs, same_failures};
use gateway_fixtures::{
    Bed, GatewayConfig, GatewayProcess, connect, start_gateway, start_server, write_client_config,
};
use gateway_postgres::config::PostgresConfig;
use gateway_postgres::install;
use lockd_testbed::{Server, postgres};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::postgres::routes::section;

/// Tests of PostgreSQL's regression suite whose output differs through the gateway, and why.
const REGRESSION_DIFFERENCES: &[(&str, &str)] = &[
    (
        "event_trigger",
        "lists event triggers, and finds those of the fence",
    ),
    (
        "opr_sanity",
        "lists functions, and finds those of the fence",
    ),
    ("prepared_xacts", "prepared transactions are refused"),
    ("temp", "the same"),
];

/// Tests of PostgreSQL's isolation suite whose output differs through the gateway, and why.
const ISOLATION_DIFFERENCES: &[(&str, &str)] = &[("stats", "prepared transactions are refused")];

/// Builds a FunctionCall message from the function's OID and its binary arguments.
fn call(function: u32, arguments: &[&[u8]]) -> Vec<u8> {
    let mut body = function.to_be_bytes().to_vec();
    body.extend([0, 1, 0, 1, 0, arguments.len() as u8]);
    for argument in arguments {
        body.extend((argument.len() as u32).to_be_bytes());
        body.extend_from_slice(argument);
    }
    body.extend([0, 1]);
    msg(b'F', &body)
}

/// Builds an Execute message with a row limit.
fn fetch(rows: u8) -> Vec<u8> {
    msg(b'E', &[0, 0, 0, 0, rows])
}

/// Returns each exchange: the client's bytes, the number of ReadyForQuery, and a part of the
/// response.
fn exchanges() -> Vec<(Vec<u8>, usize, &'static str)> {
    let (open, read, write, seek) = (952, 954, 955, 956);
    let object = 4_242_u32.to_be_bytes();
    let (first, both) = ([0; 4], 0x60000_u32.to_be_bytes());
    let large_object = [
        query("begin; select lo_create(4242)"),
        call(open, &[&object, &both]),
        call(write, &[&first, b"large"]),
        call(seek, &[&first, &first, &first]),
        call(read, &[&first, &5_u32.to_be_bytes()]),
        query("select lo_unlink(4242); commit"),
    ];
    let rows = "select n, repeat('x', n) from generate_series(1, 10) n";
    let cursor = "begin; declare c scroll cursor for select generate_series(1, 100); \
                  fetch 3 from c; move 10 in c; fetch backward 2 from c; close c; commit";
    let notices =
        "do $$ begin raise notice 'one'; raise warning 'two' using hint = 'three'; end $$";
    let copy_in = [
        query("copy free (id, v) from stdin"),
        msg(b'd', b"900\tcopied\n"),
        msg(b'c', b""),
        query("delete from free where id = 900"),
    ];
    let portal = [
        parse("", rows),
        bind(""),
        fetch(3),
        msg(b'H', b""),
        fetch(0),
        sync(),
    ];
    let described = [
        parse("s", rows),
        msg(b'D', b"Ss\0"),
        msg(b'C', b"Ss\0"),
        sync(),
    ];
    let broken = [
        pbe("select 1/0"),
        pbe("select 1"),
        sync(),
        pbe("select 2"),
        sync(),
    ];
    let copy_out = "copy (select generate_series(1, 3000)) to stdout";
    vec![
        (large_object.concat(), 6, "large"),
        (query(cursor), 1, "MOVE 10"),
        (portal.concat(), 1, "xxxxxxxxxx"),
        (described.concat(), 1, "repeat"),
        (broken.concat(), 2, "division by zero"),
        (query(notices), 1, "three"),
        (copy_in.concat(), 2, "DELETE 1"),
        (query(copy_out), 1, "COPY 3000"),
        (
            query("copy (select 1, 'x') to stdout (format binary)"),
            1,
            "PGCOPY",
        ),
        (
            query("set timezone = 'UTC'; set datestyle = 'SQL'"),
            1,
            "SQL, MDY",
        ),
        (query("select nosuch from free"), 1, "42703"),
        (query(""), 1, "I"),
    ]
}

#[tokio::test]
async fn gateway_answers_every_exchange_like_the_server() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let server = SocketAddr::from(([127, 0, 0, 1], bed.server.port()));
    let (mut direct, mut through) = (bed.raw(server).await, bed.raw(gateway.address).await);
    for (bytes, ready, says) in exchanges() {
        let expected = answers(&mut direct, &bytes, ready).await;
        let said = expected.iter().any(|(_, body)| body.contains(says));
        assert!(said, "{says}: {expected:?}");
        assert_eq!(answers(&mut through, &bytes, ready).await, expected);
    }
}

async fn answers(raw: &mut Raw, bytes: &[u8], mut ready: usize) -> Vec<(char, String)> {
    raw.send(bytes).await;
    let mut answers = Vec::new();
    while ready > 0 {
        let (kind, body) = raw.receive().await.expect("closed");
        ready -= usize::from(kind == b'Z');
        answers.push((
            char::from(kind),
            String::from_utf8_lossy(&body).into_owned(),
        ));
    }
    answers
}

#[tokio::test]
async fn protocol_negotiation_matches_the_servers() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let server = ([127, 0, 0, 1], bed.server.port()).into();
    let mut said = Vec::new();
    for address in [server, gateway.address] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        // Request protocol version 3.9, with an option that the server does not know.
        let parameters = format!("user\0app\0database\0{}\0_pq_.x\0on\0\0", bed.database);
        let length = parameters.len() as u32 + 8;
        let packet = [
            &length.to_be_bytes()[..],
            &[0, 3, 0, 9],
            parameters.as_bytes(),
        ]
        .concat();
        stream.write_all(&packet).await.unwrap();
        let mut first = vec![0; 27];
        stream.read_exact(&mut first).await.unwrap();
        said.push(first);
    }
    assert!(said[0] == said[1] && said[0][0] == b'v', "{said:?}");
}

#[tokio::test]
async fn a_login_continues_after_declined_encryption() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut stream = TcpStream::connect(gateway.address).await.unwrap();
    for request in [80_877_104_u32, 80_877_103] {
        let packet = [8_u32.to_be_bytes(), request.to_be_bytes()].concat();
        stream.write_all(&packet).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), b'N');
    }
    let body = format!("\0\x03\0\0user\0app\0database\0{}\0\0", bed.database);
    let packet = [&(body.len() as u32 + 4).to_be_bytes()[..], body.as_bytes()].concat();
    stream.write_all(&packet).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), b'R');
}

#[tokio::test]
async fn cancel_keys_of_any_length_are_forwarded() {
    let bed = Bed::new().await;
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    let gateway = bed
        .gateway_with(|config| {
            if let Some(postgres) = config.upstream.get_mut::<PostgresConfig>() {
                postgres.port = port;
            }
        })
        .await;
    for key in [4, 32, 256] {
        let length = 12 + key as u32;
        let mut packet = [length.to_be_bytes(), 80_877_102_u32.to_be_bytes(), [7; 4]].concat();
        packet.extend(vec![b'k'; key]);
        let mut client = TcpStream::connect(gateway.address).await.unwrap();
        client.write_all(&packet).await.unwrap();
        let mut arrived = vec![0; packet.len()];
        let (mut stream, _) = server.accept().await.unwrap();
        stream.read_exact(&mut arrived).await.unwrap();
        assert_eq!(arrived, packet);
        drop(stream);
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }
}

#[tokio::test]
async fn a_refused_prepare_ends_the_transaction() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut raw = bed.raw(gateway.address).await;
    raw.ask("begin").await;
    let said = raw.ask("prepare transaction 'x'").await;
    assert!(
        said.iter().any(|word| word.starts_with("error 0A000")),
        "{said:?}"
    );
    assert_eq!(said.last().unwrap(), "ready I");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants the directory of PostgreSQL's sources, built, in POSTGRES_SOURCE"]
async fn the_regression_suite_says_the_same_through_the_gateway() {
    compare("regress", "parallel_schedule", REGRESSION_DIFFERENCES).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants the directory of PostgreSQL's sources, built, in POSTGRES_SOURCE"]
async fn the_isolation_suite_says_the_same_through_the_gateway() {
    compare("isolation", "isolation_schedule", ISOLATION_DIFFERENCES).await;
}

/// Runs one of PostgreSQL's own suites directly and through the gateway, and compares the outputs.
async fn compare(suite: &str, schedule: &str, explained: &[(&str, &str)]) {
    let source = std::env::var("POSTGRES_SOURCE").expect("set POSTGRES_SOURCE");
    let suite_dir = PathBuf::from(source).join("src/test").join(suite);
    let (program, database) = match suite {
        "isolation" => ("pg_isolation_regress", "isolation_regression"),
        _ => ("pg_regress", "regression"),
    };
    let mut results = Vec::new();
    for side in [Side::direct(database).await, Side::guarded(database).await] {
        let output_dir = outputs(suite).join(side.name);
        // Start with an empty directory, because the test compares every result file in it.
        let _ = fs::remove_dir_all(&output_dir);
        for dir in [&output_dir, &output_dir.join("results")] {
            fs::create_dir_all(dir).unwrap();
            // Make the directory world-writable, because the server writes to it as another user.
            fs::set_permissions(dir, Permissions::from_mode(0o777)).unwrap();
        }
        let option = |name: &str, value: &Path| format!("--{name}={}", value.display());
        let output = Command::new(suite_dir.join(program))
            .current_dir(&suite_dir)
            .arg(option("inputdir", &suite_dir))
            .arg(option("outputdir", &output_dir))
            .arg(option("dlpath", &suite_dir))
            .arg(option("bindir", &postgres::programs().unwrap()))
            .arg(option("schedule", &suite_dir.join(schedule)))
            .args(["--use-existing", "--max-concurrent-tests=20"])
            .args(["--host=127.0.0.1", "--user=postgres"])
            .arg(format!("--port={}", side.port))
            .arg(format!("--dbname={database}"))
            .output()
            .unwrap_or_else(|error| panic!("{program}: {error}; are the sources built?"));
        let text = String::from_utf8_lossy(&output.stdout);
        let verdict = text.lines().find(|line| line.contains(" tests "));
        println!("{}: {}", side.name, verdict.unwrap_or(&text).trim());
        results.push(output_dir.join("results"));
    }
    let explained: BTreeSet<_> = explained
        .iter()
        .map(|(test, _)| (*test).to_owned())
        .collect();
    let differing = differing_tests(&results[0], &results[1]);
    println!("different: {differing:?}");
    assert_eq!(differing, explained, "see {}", results[1].display());
}

/// Returns the tests whose output differs between the two result directories, or exists in only one
/// of them.
fn differing_tests(direct: &Path, gateway: &Path) -> BTreeSet<String> {
    let entries = [direct, gateway]
        .into_iter()
        .flat_map(|dir| fs::read_dir(dir).unwrap());
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let said = |dir: &Path, name: &str| fs::read(dir.join(name)).ok();
    names
        .filter(|name| said(direct, name) != said(gateway, name))
        .filter_map(|name| name.strip_suffix(".out").map(str::to_owned))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants a shell command in SUITE, which finds the server by PGHOST, PGPORT and so on"]
async fn driver_suite_has_equal_results_via_the_gateway() {
    let command = std::env::var("SUITE").expect("set SUITE to the command that runs it");
    let mut failures = Vec::new();
    for side in [
        Side::direct("regression").await,
        Side::guarded("regression").await,
    ] {
        let port = side.port.to_string();
        let server = [
            ("PGHOST", "127.0.0.1"),
            ("PGPORT", &port),
            ("PGUSER", "postgres"),
            ("PGDATABASE", "regression"),
        ];
        failures.push(failures_of(&command, side.name, &server));
    }
    same_failures(&failures[0], &failures[1]);
}

/// One side of the comparison: a route to a fresh server, either direct or through a gateway.
struct Side {
    name: &'static str,
    _server: Server,
    port: u16,
    _gateway: Option<(GatewayProcess, TempDir)>,
}

impl Side {
    async fn direct(database: &str) -> Side {
        let server = start_server();
        make_database(&server, database).await;
        let port = server.port();
        Side {
            name: "direct",
            _server: server,
            port,
            _gateway: None,
        }
    }

    /// Starts a server with the fence, behind a gateway that admits superusers.
    async fn guarded(database: &str) -> Side {
        let server = start_server();
        let admin = make_database(&server, database).await;
        let table = "create schema guarded; create table guarded.orders (id int)";
        admin.batch_execute(table).await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        write_client_config(&dir.path().join("client.toml"));
        let settings = GatewayConfig::new(&server.url("fence_gateway", database))
            .with_server("allow_superusers = true")
            .with_guard("guarded.orders", "orders/%");
        let file = settings.write(&dir);
        let mut config = Config::parse(&file, &settings.to_string(), KINDS).unwrap();
        let url = server.url("postgres", database);
        install::install(section(&mut config), Some(&url))
            .await
            .unwrap();
        let gateway = start_gateway(&file);
        let port = gateway.address.port();
        Side {
            name: "gateway",
            _server: server,
            port,
            _gateway: Some((gateway, dir)),
        }
    }
}

/// Creates a database as `pg_regress` would, which it cannot do through a gateway for one database.
async fn make_database(server: &Server, database: &str) -> tokio_postgres::Client {
    let postgres = connect(&server.url("postgres", "postgres")).await;
    let create = format!("create database {database} template template0");
    postgres.batch_execute(&create).await.unwrap();
    for setting in ["lc_messages", "lc_monetary", "lc_numeric", "lc_time"] {
        let alter = format!("alter database {database} set {setting} to 'C'");
        postgres.batch_execute(&alter).await.unwrap();
    }
    connect(&server.url("postgres", database)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "installs packages from PyPI"]
async fn python_drivers_report_a_stale_ticket() {
    let drivers = Drivers {
        directory: "python",
        prepare: "python3 -m venv venv && venv/bin/pip install -q -r requirements.txt",
        run: "venv/bin/python",
        programs: &[
            "asyncpg_pool.py",
            "django_orm.py",
            "psycopg3.py",
            "psycopg_2.py",
            "sqlalchemy_orm.py",
        ],
    };
    try_drivers(&drivers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "installs packages from npm"]
async fn node_drivers_report_a_stale_ticket() {
    let drivers = Drivers {
        directory: "node",
        // Set environment variables that keep Prisma from sending telemetry and from downloading an
        // unused engine.
        prepare: "npm install --silent --ignore-scripts \
                  && CHECKPOINT_DISABLE=1 PRISMA_SCHEMA_ENGINE_BINARY=/bin/false \
                  npx prisma generate --schema schema.prisma",
        run: "node",
        programs: &[
            "knex.js",
            "pg.js",
            "postgres.js",
            "prisma.js",
            "sequelize.js",
        ],
    };
    try_drivers(&drivers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants Debian's default-jdk-headless, libpostgresql-jdbc-java and libhikaricp-java"]
async fn java_drivers_report_a_stale_ticket() {
    let drivers = Drivers {
        directory: "java",
        prepare: "true",
        run: "J=/usr/share/java; java -cp \
              $J/postgresql.jar:$J/HikariCP.jar:$J/slf4j-api.jar:$J/slf4j-nop.jar",
        programs: &["Drivers.java"],
    };
    try_drivers(&drivers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants Debian's golang-go, golang-github-lib-pq-dev and golang-github-jackc-pgx-v4-dev"]
async fn go_drivers_report_a_stale_ticket() {
    let drivers = Drivers {
        directory: "go",
        prepare: "true",
        run: "GO111MODULE=off GOPATH=/usr/share/gocode go run",
        programs: &["pgx.go", "pq.go"],
    };
    try_drivers(&drivers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds crates that nothing else here needs, and wants Debian's libpq-dev"]
async fn rust_drivers_report_a_stale_ticket() {
    let drivers = Drivers {
        directory: "rust",
        prepare: "cargo build -q",
        run: "target/debug/",
        programs: &["diesel", "sqlx"],
    };
    try_drivers(&drivers).await;
}

async fn try_drivers(drivers: &Drivers) {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let port = gateway.address.port().to_string();
    let server = [
        ("PGHOST", "127.0.0.1"),
        ("PGPORT", &port),
        ("PGUSER", "scram_user"),
        ("PGPASSWORD", "pencil"),
        ("PGDATABASE", &bed.database),
    ];
    drivers.try_all("orders", &server);
}
