//! The MariaDB relay apart from the fence: byte-exact responses, logins, TLS, files, drivers, the
//! command-line client, and malformed input.

use std::net::SocketAddr;
use std::sync::Arc;

use gateway_core::config::UpstreamTls;
use gateway_fixtures::mysql::{
    MysqlBed, connect, refused, require_mariadb, run, run_all, start_server_with, try_connect,
};
use gateway_fixtures::mysql_raw::{DEPRECATE_EOF, RawMysql, command, packet, query, read_packet};
use gateway_fixtures::{certificate, tests};
use gateway_mysql::config::MysqlConfig;
use mysql_async::prelude::Queryable;
use mysql_async::{ChangeUserOpts, Conn, Opts, OptsBuilder, SslOpts};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Returns commands of every kind whose responses do not depend on the connection.
fn exchanges() -> Vec<Vec<u8>> {
    let prepare = |sql: &str| command(0x16, sql.as_bytes());
    let statement =
        |code: u8, id: u32, rest: &[u8]| command(code, &[&id.to_le_bytes(), rest].concat());
    let execute = |id: u32, flags: u8, rest: &[u8]| {
        statement(0x17, id, &[&[flags, 1, 0, 0, 0], rest].concat())
    };
    let long = format!("select '{}'", "x".repeat(17 << 20));
    vec![
        query("create temporary table t (id int primary key, v text, b blob)"),
        query("insert into t values (1, 'one', x'00ff'), (2, null, x'fefe')"),
        query("select * from t order by id"),
        query("select 1; select 2; do 0; update t set v = 'two' where id = 2; select * from t"),
        query("select nosuch from nowhere"),
        query("select 1; syntax error; select 2"),
        query("begin; update t set v = 'x'; rollback"),
        query("select seq, repeat('r', 50) from seq_1_to_3000"),
        query("select repeat('y', 17 * 1024 * 1024)"),
        query(&long),
        query("insert into t values (3, 'dup', null), (1, 'dup', null)"),
        query("show warnings"),
        query("select * from t where 1 = 0"),
        query("/* a comment */ select 'set @fence_ticket = 1'; # and another\nselect 3"),
        query("select @fence_ticket"),
        query(""),
        query("create temporary table big (v longblob)"),
        command(0x0e, b""),
        command(0x02, b"information_schema"),
        command(0x02, b"nosuch"),
        command(0x1b, &[1, 0]),
        command(0x1b, &[0, 0]),
        command(0x0d, b""),
        command(0x04, b"t\0"),
        command(0x7f, b"unknown"),
        prepare("select ?, 1 union all select 2, 3 union all select 4, 5"),
        execute(1, 0, &[0, 1, 3, 0, 7, 0, 0, 0]),
        execute(1, 1, &[0, 1, 3, 0, 7, 0, 0, 0]),
        statement(0x1c, 1, &[2, 0, 0, 0]),
        statement(0x1c, 1, &[9, 0, 0, 0]),
        prepare("select length(?)"),
        statement(0x18, 2, &[&[0, 0][..], &[b'l'; 100_000]].concat()),
        execute(2, 0, &[0, 1, 0xfc, 0]),
        statement(0x1a, 2, b""),
        statement(0x19, 2, b""),
        statement(0x19, 77, b""),
        execute(2, 0, b""),
        prepare("insert into t values (?, ?, ?)"),
        prepare("this is no statement"),
        prepare("do 1"),
        execute(4, 0, b""),
        query("set autocommit = 0; select 1; set autocommit = 1"),
        query("call sys.nosuch()"),
        // Pipelined commands must be answered one after the other.
        [
            query("select 11"),
            command(0x0e, b""),
            query("select 12; select 13"),
        ]
        .concat(),
        command(0x1f, b""),
        query("select @@autocommit"),
        query("select * from t"),
    ]
}

/// Returns the offset of the first difference between two responses, and the bytes around it.
fn difference(said: &[u8], expected: &[u8]) -> Option<(usize, Vec<u8>, Vec<u8>)> {
    let at = said.iter().zip(expected).position(|(a, b)| a != b)?;
    let around = |bytes: &[u8]| bytes[at.saturating_sub(8)..bytes.len().min(at + 8)].to_vec();
    Some((at, around(said), around(expected)))
}

#[tokio::test]
async fn responses_are_relayed_byte_for_byte() {
    // Disable the thread cache, because a reused server thread would continue the statement IDs of
    // its previous connection.
    let flags = ["--max-allowed-packet=64M", "--thread-cache-size=0"];
    let bed = MysqlBed::on(Arc::new(start_server_with(&flags, &[]))).await;
    let gateway = bed.gateway().await;
    let straight: SocketAddr = ([127, 0, 0, 1], bed.server.port()).into();
    for further in [0, DEPRECATE_EOF] {
        let mut direct = RawMysql::connect(straight, &bed.database, further).await;
        let mut through = RawMysql::connect(gateway.address, &bed.database, further).await;
        // The greetings differ in connection ID, nonce, and the capabilities that the gateway
        // hides.
        assert_eq!(direct.greeting.len(), through.greeting.len());
        for (at, bytes) in exchanges().into_iter().enumerate() {
            let (said, expected) = (through.ask(&bytes).await, direct.ask(&bytes).await);
            let beginning = String::from_utf8_lossy(&bytes[4..bytes.len().min(60)]).into_owned();
            assert!(
                said == expected,
                "exchange {at} ({beginning}): {} bytes through the gateway, {} without; {:?}",
                said.len(),
                expected.len(),
                difference(&said, &expected)
            );
        }
    }
}

#[tokio::test]
async fn load_data_local_is_relayed_and_fenced() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let straight: SocketAddr = ([127, 0, 0, 1], bed.server.port()).into();
    let mut answers = Vec::new();
    for address in [straight, gateway.address] {
        let mut raw = RawMysql::connect(address, &bed.database, 0).await;
        let mut said = Vec::new();
        for content in [&b"10\tten\t0\t0\t0\n"[..], b""] {
            let load = query("load data local infile 'anything' replace into table free");
            said.push(raw.one(&load).await);
            let mut file = Vec::new();
            if !content.is_empty() {
                file.extend(packet(2, content));
            }
            file.extend(packet(if content.is_empty() { 2 } else { 3 }, b""));
            said.push(raw.one(&file).await);
        }
        said.push(raw.ask(&query("select * from free where id = 10")).await);
        answers.push(said);
    }
    assert_eq!(answers[0], answers[1]);
    assert!(answers[0][0].starts_with(b"\xfbanything"));
    // Loading a file into a guarded table is a write like any other.
    let mut raw = RawMysql::connect(gateway.address, &bed.database, 0).await;
    let load = query("load data local infile 'x' ignore into table orders");
    assert_eq!(raw.one(&load).await, b"\xfbx");
    let file = [packet(2, b"90\tx\t0\t0\t0\n"), packet(3, b"")].concat();
    assert!(raw.one(&file).await.starts_with(b"\xff\x6c\x06#FN002"));
    assert_eq!(raw.ask(&command(0x0e, b"")).await.len(), 11);
}

#[tokio::test]
async fn a_ticket_is_taken_only_in_a_statement_of_its_own() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut app = bed.app(&gateway).await;
    let present = bed.present(&[("orders/1", 3)]);
    for misplaced in [
        format!("{present}; update orders set v = 'x'"),
        format!("select 1; {present}"),
        "set @fence_transaction_ticket = concat('a', 'b')".to_owned(),
        format!(
            "set @a = 1, {}; select 1",
            present.trim_start_matches("set ")
        ),
    ] {
        assert_eq!(
            refused(run(&mut app, &misplaced).await).0,
            "FN005",
            "{misplaced}"
        );
    }
    let prepared = app
        .exec_drop("set @fence_transaction_ticket = ?", ("lk1.a",))
        .await;
    assert_eq!(refused(prepared).0, "FN005");
    let (code, message) =
        refused(run(&mut app, "set @fence_transaction_ticket = 'lk1.nonsense'").await);
    assert!(code == "FN003" && message.contains("lk1"), "{message}");
    // The server keeps the ticket variable, so the client can read it back. It may be set along
    // with other variables, because frameworks set up a session in one statement.
    let among = present.replace("set ", "set sql_mode = 'ANSI_QUOTES', ") + ", @a = 1";
    run_all(&mut app, &[&among, "update orders set v = 'among'"]).await;
    let kept: Option<String> = app
        .query_first("select @fence_transaction_ticket")
        .await
        .unwrap();
    assert!(kept.is_some_and(|ticket| present.contains(&ticket)));
    for refused_text in ["xa start 'x'", "XA RECOVER", "select 1; xa commit 'x'"] {
        let (code, message) = refused(run(&mut app, refused_text).await);
        assert!(code == "0A000" && message.contains("XA"), "{message}");
    }
}

#[tokio::test]
async fn a_reset_and_a_change_of_user_take_a_transactions_tickets_away() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let (mut app, present) = (bed.app(&gateway).await, bed.present(&[("orders/1", 3)]));
    run_all(&mut app, &["begin", &present]).await;
    run_all(&mut app, &["update orders set v = 'x'"]).await;
    assert!(app.reset().await.unwrap());
    run_all(&mut app, &[&format!("use {}", bed.database)]).await;
    let unticketed = "update orders set v = 'y'";
    assert_eq!(refused(run(&mut app, unticketed).await).0, "FN002");
    run_all(&mut app, &["begin", &present, "update orders set v = 'z'"]).await;
    let native = ChangeUserOpts::default()
        .with_user(Some("native".into()))
        .with_pass(Some("pencil".into()))
        .with_db_name(Some(bed.database.clone()));
    app.change_user(native).await.unwrap();
    let user = app.query_first::<String, _>("select current_user()").await;
    assert_eq!(user.unwrap().unwrap(), "native@%");
    assert_eq!(refused(run(&mut app, unticketed).await).0, "FN002");
    run_all(&mut app, &["begin", &present, "update orders set v = 'w'"]).await;
    let root = ChangeUserOpts::default()
        .with_user(Some("root".into()))
        .with_pass(None);
    let (code, message) = refused(app.change_user(root).await);
    assert!(code == "28000" && message.contains("fence"), "{message}");
    assert!(run(&mut app, "update orders set v = 'v'").await.is_err());
}

tests!(Mysql => gateway_fixtures::scenarios::start_up_tickets:
    logins_are_relayed_and_may_carry_a_ticket);

#[tokio::test]
async fn accounts_with_rights_on_the_fence_are_refused() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let mut admin = bed.admin().await;
    let statements = [
        "create user reader, by_pattern, by_table, by_role",
        "create role keeper",
        "grant select on `%`.* to reader, by_pattern, by_table, by_role",
        "grant create temporary tables on `fen%`.* to by_pattern",
        "grant update on fence.session to by_table",
        "grant delete on fence.* to keeper",
        "grant keeper to by_role",
    ];
    run_all(&mut admin, &statements).await;
    for account in ["by_pattern", "by_table", "by_role"] {
        let (code, message) = refused(try_connect(&bed.url(account, gateway.address)).await);
        let is_explained = message.contains("rights on the schema fence");
        assert!(code == "28000" && is_explained, "{account}: {message}");
    }
    connect(&bed.url("reader", gateway.address)).await;
}

#[tokio::test]
async fn a_ticket_that_is_sent_ahead_of_the_login_counts_mariadb_only() {
    require_mariadb("it switches this client's authentication method");
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let write = query("update orders set v = 'ahead' where id = 1");
    let commands = [query(&bed.present(&[("orders/1", 3)])), write].concat();
    let (address, database) = (gateway.address, &bed.database);
    let mut raw = RawMysql::connect_ahead(address, database, 0, &commands).await;
    for _ in 0..2 {
        let done = read_packet(&mut raw.stream).await;
        assert_eq!(done.first(), Some(&0), "{}", String::from_utf8_lossy(&done));
    }
    assert_eq!(bed.value("orders").await, "ahead");
}

#[tokio::test]
async fn clients_fall_back_to_no_compression() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let opts = Opts::from_url(&bed.url("app", gateway.address)).unwrap();
    let opts = OptsBuilder::from_opts(opts)
        .prefer_socket(false)
        .compression(mysql_async::Compression::best());
    let mut app = Conn::new(opts).await.unwrap();
    run_all(&mut app, &["select 1"]).await;
}

#[tokio::test]
async fn either_leg_may_be_encrypted() {
    let dir = tempfile::tempdir().unwrap();
    let files = certificate(dir.path());
    let read = |file: &std::path::Path| std::fs::read(file).unwrap();
    let server_files = [
        ("cert.pem", read(&files.certificate)),
        ("key.pem", read(&files.key)),
    ];
    let flags = ["--ssl-cert={dir}/cert.pem", "--ssl-key={dir}/key.pem"];
    let bed = MysqlBed::on(Arc::new(start_server_with(&flags, &server_files))).await;
    for to_clients in [false, true] {
        for to_server in [
            UpstreamTls::Disable,
            UpstreamTls::Require,
            UpstreamTls::VerifyFull,
        ] {
            let files = files.clone();
            let gateway = bed
                .gateway_with(|config| {
                    config.tls = to_clients.then(|| files.clone());
                    if let Some(mysql) = config.upstream.get_mut::<MysqlConfig>() {
                        mysql.tls = to_server;
                        mysql.forbids_tls = to_server == UpstreamTls::Disable;
                        mysql.ca = Some(files.certificate.clone());
                    }
                })
                .await;
            let url = bed.url("native:pencil", gateway.address);
            let tls = SslOpts::default()
                .with_root_certs(vec![files.certificate.clone().into()])
                .with_disable_built_in_roots(true);
            let opts = OptsBuilder::from_opts(Opts::from_url(&url).unwrap())
                .prefer_socket(false)
                .connect_attribute("fence_ticket", bed.tickets(&[("orders/1", 3)]))
                .ssl_opts(to_clients.then_some(tls));
            let mut app = Conn::new(opts).await.unwrap();
            run_all(&mut app, &["update orders set v = 'tls'"]).await;
            let sql = "show session status like 'Ssl_cipher'";
            let (_, cipher): (String, String) = app.query_first(sql).await.unwrap().unwrap();
            assert_eq!(!cipher.is_empty(), to_server != UpstreamTls::Disable);
        }
    }
}

#[tokio::test]
async fn a_first_login_works_over_the_self_signed_certificate() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    // MySQL asks for the whole password of an account that has not logged in yet.
    let user = format!("first_{}", bed.database);
    let create = format!("create user {user} identified by 'pencil'");
    let grant = format!("grant select on {}.* to {user}", bed.database);
    run_all(&mut bed.admin().await, &[&create, &grant]).await;
    let url = bed.url(&format!("{user}:pencil"), gateway.address);
    let tls = SslOpts::default()
        .with_danger_accept_invalid_certs(true)
        .with_danger_skip_domain_validation(true);
    let opts = OptsBuilder::from_opts(Opts::from_url(&url).unwrap())
        .prefer_socket(false)
        .ssl_opts(Some(tls));
    Conn::new(opts).await.unwrap();
    let mut config = bed.mysql();
    config.forbids_tls = true;
    let findings = gateway_mysql::check::check(&config).await;
    let names_option = format!("{findings:?}").contains("allowPublicKeyRetrieval");
    assert_eq!(names_option, gateway_fixtures::mysql::is_mysql());
}

#[tokio::test]
async fn the_command_line_client_can_present_a_ticket() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let port = format!("--port={}", gateway.address.port());
    let client = async |statements: &str| {
        let mut client = tokio::process::Command::new("mariadb");
        client.args(["--no-defaults", "-h", "127.0.0.1", &port, "-u", "app"]);
        client.args([bed.database.as_str(), "-N", "-e", statements]);
        let out = client.output().await;
        let out = out.expect("the client is needed: run `apt-get install mariadb-client`");
        let text = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
        (out.status.success(), text)
    };
    let write = "update orders set v = 'cli' where id = 1; select v from orders where id = 1";
    let (done, text) = client(&format!("{}; {write}", bed.present(&[("orders/1", 3)]))).await;
    assert!(done && text.contains("cli"), "{text}");
    let (done, text) = client(write).await;
    assert!(!done && text.contains("ERROR 1644 (FN002)"), "{text}");
}

#[tokio::test]
async fn hostile_bytes_end_their_own_session_and_no_other() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut bystander = bed.app(&gateway).await;
    for bytes in [
        vec![0xff; 64],
        packet(1, &[0; 32]),
        packet(1, b""),
        [&[0xff, 0xff, 0xff, 1][..], &[0; 1000]].concat(),
        vec![1, 0],
    ] {
        let mut stream = TcpStream::connect(gateway.address).await.unwrap();
        read_packet(&mut stream).await;
        stream.write_all(&bytes).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut rest = Vec::new();
        // The connection must end, with or without an error.
        let _ = stream.read_to_end(&mut rest).await;
    }
    for bytes in [
        packet(0, b""),
        packet(9, b"\x03select 1"),
        command(0x17, b""),
        command(0x16, b""),
        command(0x1c, b"\xff"),
        command(0x11, b"app"),
        command(0x12, b"\0"),
        vec![0xfe, 0xff, 0xff, 0, 3],
    ] {
        let mut raw = RawMysql::connect(gateway.address, &bed.database, 0).await;
        raw.stream.write_all(&bytes).await.unwrap();
        raw.stream.shutdown().await.unwrap();
        let mut rest = Vec::new();
        let _ = raw.stream.read_to_end(&mut rest).await;
    }
    run_all(&mut bystander, &["select * from orders"]).await;
}

#[tokio::test]
async fn a_malformed_greeting_gives_the_client_an_error() {
    let bed = MysqlBed::new().await;
    for greeting in [
        &b""[..],
        b"HTTP/1.1 400\r\n\r\n",
        b"\x05\0\0\0\x0a5.5",
        &[0xff; 100],
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.write_all(greeting).await;
                let _ = stream.shutdown().await;
            }
        });
        let gateway = bed.gateway_where(|it| it.port = port).await;
        let (code, message) = refused(try_connect(&bed.url("app", gateway.address)).await);
        assert!(
            code.starts_with("08") || code == "HY000",
            "{code} {message}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_is_paused_or_killed_does_no_harm() {
    use rustix::process::Signal;
    let bed = MysqlBed::new().await;
    let (first, second) = (bed.gateway_process(), bed.gateway().await);
    let mut old = bed.holder(first.address, &[("orders/1", 3)]).await;
    run_all(&mut old, &["begin", "update orders set v = 'old'"]).await;
    first.signal(Signal::STOP);
    // The paused gateway cannot end its session's open transaction, so the database does.
    let mut new = bed.holder(second.address, &[("orders/1", 4)]).await;
    run_all(&mut new, &["update orders set v = 'new'"]).await;
    first.signal(Signal::CONT);
    assert!(run(&mut old, "commit").await.is_err());
    assert_eq!(bed.value("orders").await, "new");
    let mut stale = connect(&bed.url("app", first.address)).await;
    let present = bed.present(&[("orders/1", 3)]);
    assert_eq!(refused(run(&mut stale, &present).await).0, "FN001");
    drop(first);
    assert!(run(&mut stale, "do 1").await.is_err());
    run_all(&mut new, &["update orders set v = 'newer'"]).await;
}
