//! `--admin` and `gateway dev` find passwords and TLS settings where the servers' own clients do.
//! A login without the necessary rights is told to name an administrator.

mod released;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

use gateway_fixtures::redis::{Client, RedisBed};
use gateway_fixtures::{Database, Fixture, GatewayConfig, certificate, start_tls_server};

const GATEWAY: &str = env!("CARGO_BIN_EXE_gateway");

/// Runs a program in its home directory with only these variables.
fn output(home: &Path, variables: &[(&str, &str)], words: &[&str]) -> Output {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).current_dir(home).env_clear();
    command.env("PATH", std::env::var_os("PATH").unwrap());
    command.env("HOME", home).envs(variables.iter().copied());
    command.output().unwrap()
}

/// Like [`output`]. `Err` has the program's messages.
fn run(home: &Path, variables: &[(&str, &str)], words: &[&str]) -> Result<(), String> {
    let output = output(home, variables, words);
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

fn write(file: &Path, text: &str, mode: u32) {
    fs::write(file, text).unwrap();
    fs::set_permissions(file, fs::Permissions::from_mode(mode)).unwrap();
}

fn uninstall(url: &str) -> [&str; 5] {
    [
        GATEWAY,
        "uninstall",
        "--config=gateway.toml",
        "--admin",
        url,
    ]
}

#[tokio::test]
async fn a_postgres_url_logs_in_exactly_when_psql_does() {
    let dir = tempfile::tempdir().unwrap();
    let access = [
        "hostssl all boss 127.0.0.1/32 scram-sha-256",
        "host all boss 127.0.0.1/32 reject",
    ];
    let server = start_tls_server(Database::Postgres, &certificate(dir.path()), &[], &access);
    let bed = Fixture::on(Database::Postgres, server).await;
    bed.sql("create role boss login superuser password 'p:w'")
        .await;
    let (home, port) = (dir.path(), bed.server.port());
    bed.settings().write(home);
    let entries = format!(
        "*:1:*:*:wrong\n127.0.0.1:{port}:{}:boss:p\\:w",
        bed.database
    );
    write(&home.join(".pgpass"), &entries, 0o600);
    write(&home.join("open"), &entries, 0o644);
    write(&home.join("wrong"), "*:*:*:*:wrong", 0o600);
    let psql = lockd_testbed::postgres::programs().unwrap().join("psql");
    let (wrong_file, verify) = (("PGPASSFILE", "wrong"), ("PGSSLMODE", "verify-full"));
    for (query, variables, works) in [
        ("", &[][..], true),
        ("", &[wrong_file], false),
        ("", &[("PGPASSFILE", "open")], false),
        ("", &[wrong_file, ("PGPASSWORD", "p:w")], true),
        ("?password=p:w", &[("PGPASSWORD", "wrong")], true),
        ("?passfile=.pgpass", &[wrong_file], true),
        ("", &[("PGSSLMODE", "disable")], false),
        ("", &[verify], false),
        ("", &[verify, ("PGSSLROOTCERT", "cert.pem")], true),
        ("", &[("PGGSSENCMODE", "require")], false),
        ("?ssl=true&gssencmode=disable&sslsni=1", &[], true),
    ] {
        let url = bed.server.url("boss", &bed.database) + query;
        for words in [
            &[psql.to_str().unwrap(), "-Xwc", "select 1", &url][..],
            &uninstall(&url),
            &[GATEWAY, "dev", "--uninstall", "--postgres", &url],
        ] {
            let outcome = run(home, variables, words);
            assert_eq!(
                outcome.is_ok(),
                works,
                "{words:?} {variables:?} {outcome:?}"
            );
        }
    }
    let url = bed.server.url("boss", &bed.database);
    let said = run(home, &[("PGPASSFILE", "none")], &uninstall(&url)).unwrap_err();
    assert!(said.contains("set PGPASSWORD"), "{said}");
    // libpq has `system` only from version 16.
    let url = bed.server.url("boss", &bed.database) + "?sslrootcert=system";
    run(home, &[("SSL_CERT_FILE", "cert.pem")], &uninstall(&url)).unwrap();
    run(home, &[], &uninstall(&url)).unwrap_err();
}

#[tokio::test]
async fn a_mysql_password_comes_from_an_option_file_or_else_the_environment() {
    let bed = Fixture::alone(Database::Mysql).await;
    let create = "create user boss@'%' identified by 'p#w'";
    let grant = "grant all on *.* to boss@'%' with grant option";
    bed.admin().await.run_all(&[create, grant]).await;
    let home = bed.dir.path();
    bed.settings().write(home);
    let right = "[client]\npassword = \"p#w\" # comment";
    for (user, file, mode, variable, works) in [
        ("boss", "", 0o600, "p#w", true),
        ("boss", right, 0o600, "wrong", true),
        ("boss", right, 0o666, "wrong", false),
        ("boss", "[client]\npassword=wrong", 0o600, "p#w", false),
        ("root:", right, 0o600, "wrong", true),
    ] {
        write(&home.join(".my.cnf"), file, mode);
        let url = bed.server.url(user, &bed.database);
        let dev = [GATEWAY, "dev", "--uninstall", "--mysql", &url];
        for words in [uninstall(&url), dev] {
            let outcome = run(home, &[("MYSQL_PWD", variable)], &words);
            assert_eq!(outcome.is_ok(), works, "{words:?} {file:?} {outcome:?}");
        }
    }
}

#[tokio::test]
async fn a_redis_password_comes_from_the_environment() {
    let bed = RedisBed::new().await;
    let home = bed.dir.path();
    bed.settings().write(home);
    let words = uninstall("redis://root@127.0.0.1");
    assert!(
        run(home, &[], &words)
            .unwrap_err()
            .contains("REDISCLI_AUTH")
    );
    let said = run(home, &[("REDISCLI_AUTH", "wrong")], &words).unwrap_err();
    assert!(said.contains("used REDISCLI_AUTH"), "{said}");
    run(home, &[("REDISCLI_AUTH", "root")], &words).unwrap();
}

/// Runs `install` without `--admin` and with each URL, and `uninstall` with the first. Each must
/// exit with code 1, and ask for `--admin`.
fn assert_asks_for_an_administrator(home: &Path, settings: &GatewayConfig, urls: &[String]) {
    settings.write(home);
    let install = [GATEWAY, "install", "--config=gateway.toml"];
    let mut commands = vec![install.to_vec()];
    for url in urls {
        commands.push([&install[..], &["--admin", url]].concat());
    }
    commands.push(uninstall(&urls[0]).to_vec());
    for words in commands {
        let output = output(home, &[], &words);
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{words:?}: {message}");
        assert!(message.contains("--admin"), "{words:?}: {message}");
        assert!(!message.contains(":password@"), "{words:?}: {message}");
    }
}

#[tokio::test]
async fn a_postgres_role_without_rights_is_asked_for_an_administrator() {
    let bed = Fixture::alone(Database::Postgres).await;
    let urls = [bed.server.url("app", &bed.database)];
    assert_asks_for_an_administrator(bed.dir.path(), &bed.settings(), &urls);
}

#[tokio::test]
async fn a_mysql_account_without_rights_is_asked_for_an_administrator() {
    let bed = Fixture::alone(Database::Mysql).await;
    // This account can do everything except pass on its global rights.
    let weak = [
        "create user weak@'%'",
        "grant all on *.* to weak@'%'",
        "grant all on fence.* to weak@'%' with grant option",
    ];
    bed.admin().await.run_all(&weak).await;
    let urls = ["app", "weak"].map(|user| bed.server.url(user, ""));
    assert_asks_for_an_administrator(bed.dir.path(), &bed.settings(), &urls);
}

#[tokio::test]
async fn a_redis_user_without_rights_is_asked_for_an_administrator() {
    let bed = RedisBed::bare(&[]);
    let mut anybody = Client::connect(bed.direct()).await;
    for (user, rights) in [("reader", "+@read"), ("watcher", "+info")] {
        let create = ["ACL", "SETUSER", user, "on", ">pw", "+@connection", rights];
        assert_eq!(anybody.ask(&create).await, "+OK");
    }
    let urls = ["reader", "watcher"].map(|user| format!("redis://{user}:pw@127.0.0.1"));
    assert_asks_for_an_administrator(bed.dir.path(), &bed.settings(), &urls);
}

#[test]
fn a_usage_error_does_not_repeat_a_connection_string() {
    let home = tempfile::tempdir().unwrap();
    let lockd = Path::new(GATEWAY).with_file_name("lockd");
    let lockd = lockd.to_str().unwrap();
    for front in [
        &[GATEWAY][..],
        &[GATEWAY, "install", "--config=gateway.toml"],
        &[GATEWAY, "dev", "--listen"],
        &[lockd, "once", "job", "--every=1d"],
        &[lockd, "lock", "job", "--on-lost"],
    ] {
        let said = |last| run(home.path(), &[], &[front, &[last]].concat()).unwrap_err();
        assert!(said("misplaced").contains("'misplaced'"), "{front:?}");
        for text in [
            "postgres://boss:hunter2@db/shop",
            "postgres://db/shop?password=hunter2",
            "host=db password = hunter2",
            "Server=db;Pwd=hunter2",
            "boss:hunter2@tcp(db)/shop",
        ] {
            let said = said(text);
            assert!(said.contains("'[connection string]'"), "{said}");
            assert!(!said.contains("hunter2"), "{said}");
        }
    }
}

#[tokio::test]
async fn a_login_at_another_kind_of_server_names_the_address() {
    let postgres = Fixture::new(Database::Postgres).await;
    let mysql = Fixture::new(Database::Mysql).await;
    for (kind, server) in [("mysql", &postgres.server), ("postgres", &mysql.server)] {
        let address = server.address();
        let flag = format!("--{kind}={kind}://boss:secret@{address}/shop");
        let said = run(mysql.dir.path(), &[], &[GATEWAY, "dev", &flag]).unwrap_err();
        assert!(said.contains(&format!("the server at {address}")), "{said}");
    }
}
