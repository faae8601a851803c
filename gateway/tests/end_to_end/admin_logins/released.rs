//! Command lines of releases 0.4.0 and 0.5.0, in the environments of their users. Release 0.4.0
//! reads no variable or password file. Add rows for later releases, and change none.

use std::fs;
use std::path::Path;

use gateway_fixtures::{Database, Fixture, certificate, start_server_with, start_tls_server};

use self::Outcome::{Fails, Works};
use super::{GATEWAY, output, uninstall, write};

enum Outcome {
    Works,
    /// The exit code, and the variable or file that the error names.
    Fails(i32, &'static str),
}

/// Each row has the variables, the URL's credentials and its query. Passwords contain `s3c`.
struct Line(&'static str, &'static str, &'static str, Outcome);

#[rustfmt::skip]
const POSTGRES_WITHOUT_TLS: &[Line] = &[
    // Release 0.4.0, with variables that cannot matter.
    Line("PGSSLCRL=crl", "postgres", "?sslmode=disable", Works),
    Line("PGSSLCRL=crl PGSSLCRLDIR=crls PGSSLROOTCERT=cert.pem", "postgres", "", Works),
    Line("PGSSLMINPROTOCOLVERSION=TLSv1.3", "postgres", "", Works),
    Line("PGSSLCERTMODE=disable", "postgres", "", Works),
    Line("PGREQUIREPEER=postgres", "postgres", "", Works),
    Line("PGSSLROOTCERT=system", "postgres", "?sslmode=disable", Works),
    Line("PGSSLNEGOTIATION=direct", "postgres", "?sslmode=disable", Works),
    Line("PGSSLMODE=require", "postgres", "?sslmode=disable", Works),
    Line("PGSSLCERT=cert.pem", "postgres", "", Works),
    Line("PGSSLKEY=key.pem", "postgres", "", Works),
    Line("PGSSLCERT=missing PGSSLKEY=missing", "postgres", "", Works),
    Line("PGUSER=other PGPASSWORD=s3c", "boss:s3c/r?t", "?connect_timeout=5", Works),
    // Release 0.4.0 connects with less security than these variables demand.
    Line("PGSSLMODE=require", "postgres", "", Fails(3, "PGSSLMODE")),
    Line("PGSSLMODE=verify-full", "postgres", "", Fails(2, "PGSSLMODE")),
    Line("PGREQUIRESSL=1", "postgres", "", Fails(3, "PGREQUIRESSL")),
    Line("PGSSLROOTCERT=system SSL_CERT_FILE=cert.pem", "postgres", "", Fails(3, "PGSSLROOTCERT")),
    Line("PGSSLNEGOTIATION=direct", "postgres", "", Fails(2, "PGSSLNEGOTIATION")),
    Line("PGCHANNELBINDING=require", "postgres", "", Fails(3, "PGCHANNELBINDING")),
    Line("PGGSSENCMODE=require", "postgres", "", Fails(2, "PGGSSENCMODE")),
    Line("PGREQUIREAUTH=scram-sha-256", "postgres", "", Fails(2, "PGREQUIREAUTH")),
    Line("PGSSLCERTMODE=require", "postgres", "?sslmode=disable", Fails(2, "PGSSLCERTMODE")),
    // Release 0.5.0.
    Line("PGPASSWORD=s3c/r?t", "boss", "", Works),
    Line("PGUSER=boss PGPASSFILE=right", "", "", Works),
    Line("PGPASSWORD=s3c", "boss", "", Fails(3, "PGPASSWORD")),
    Line("PGUSER=other", "", "", Fails(3, "PGUSER")),
    Line("", "boss", "", Fails(3, ".pgpass")),
    Line("", "postgres:5432/s3c?user=a", "", Works),
    // No release reads these URLs as their authors meant them.
    Line("", "", "?user=boss@127.0.0.2", Fails(2, "%40")),
    Line("", "", "?user=boss&password=s3c@s3c", Fails(2, "%40")),
];

#[rustfmt::skip]
const POSTGRES_WITH_TLS: &[Line] = &[
    // Release 0.4.0.
    Line("PGSSLCRL=crl", "postgres", "?sslmode=require", Works),
    Line("PGSSLCERTMODE=disable PGSSLCERT=right PGSSLKEY=right", "postgres", "", Works),
    Line("PGSSLCRL=crl", "postgres", VERIFIED, Fails(2, "PGSSLCRL")),
    Line("PGSSLCRLDIR=crls", "postgres", VERIFIED, Fails(2, "PGSSLCRLDIR")),
    Line("PGSSLCRL=crl PGSSLROOTCERT=cert.pem", "postgres", REQUIRED, Fails(2, "PGSSLCRL")),
    Line("PGSSLMINPROTOCOLVERSION=TLSv1.3", "postgres", REQUIRED, Fails(2, "PGSSLMINPROTOCOL")),
    Line("PGSSLROOTCERT=missing", "postgres", REQUIRED, Fails(2, "PGSSLROOTCERT")),
    // Release 0.5.0.
    Line("PGSSLMODE=verify-full PGSSLROOTCERT=cert.pem", "postgres", "", Works),
    Line("PGSSLCERT=cert.pem PGSSLKEY=key.pem", "postgres", REQUIRED, Works),
    Line("PGSSLKEY=key.pem", "postgres", "?sslcert=cert.pem", Works),
    Line("PGSSLCERT=right PGSSLKEY=right", "postgres", REQUIRED, Fails(2, "PGSSLCERT")),
];

const REQUIRED: &str = "?sslmode=require";
const VERIFIED: &str = "?sslmode=verify-full&sslrootcert=cert.pem";

#[rustfmt::skip]
const POSTGRES_ON_A_SOCKET: &[Line] = &[
    // Release 0.4.0.
    Line("PGSSLMODE=verify-full PGSSLCRL=crl", "postgres", "", Works),
    Line("PGREQUIREPEER=postgres", "postgres", "", Fails(2, "PGREQUIREPEER")),
    // Release 0.5.0.
    Line("PGSSLROOTCERT=cert.pem", "postgres", "?sslmode=verify-full", Works),
];

/// `MYSQL_HOME=other` selects an option file with the password of `boss`. `root` has no password.
#[rustfmt::skip]
const MYSQL: &[Line] = &[
    // Release 0.4.0.
    Line("MYSQL_PWD=s3c", "root", "", Works),
    Line("MYSQL_HOME=other", "root", "", Works),
    Line("MYSQL_PWD=s3c", "boss:s3c%2Fr%3Ft", "", Works),
    // Release 0.5.0.
    Line("MYSQL_PWD=s3c", "root:", "", Works),
    Line("MYSQL_PWD=s3c/r?t", "boss", "", Works),
    Line("MYSQL_HOME=other MYSQL_PWD=s3c", "boss", "", Works),
    Line("MYSQL_PWD=s3c", "boss", "", Fails(3, "MYSQL_PWD")),
    Line("MYSQL_HOME=other", "clerk", "", Fails(3, "other/my.cnf")),
];

#[tokio::test]
async fn postgres_lines_without_tls_keep_their_meaning() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path();
    certificate(home);
    let server = start_server_with(|options| {
        options.access = vec!["host all boss 127.0.0.1/32 scram-sha-256".into()];
    });
    let bed = Fixture::on(Database::Postgres, server).await;
    let boss = "create role boss login superuser password 's3c/r?t'";
    bed.sql(boss).await;
    write(&home.join("right"), "*:*:*:boss:s3c/r?t", 0o600);
    write(&home.join(".pgpass"), "*:*:*:boss:s3c", 0o600);
    check(home, &bed, &bed.server.address(), POSTGRES_WITHOUT_TLS);
    let read_only = bed.admin_url() + "?target_session_attrs=read-only";
    let error = super::run(home, &[], &uninstall(&read_only)).unwrap_err();
    assert!(error.contains("target_session_attrs only as"), "{error}");

    let socket = bed.server.directory().to_str().unwrap().replace('/', "%2F");
    let socket = format!("{socket}:{}", bed.server.port());
    check(home, &bed, &socket, POSTGRES_ON_A_SOCKET);
}

#[tokio::test]
async fn postgres_lines_with_tls_keep_their_meaning() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_tls_server(Database::Postgres, &certificate(dir.path()), &[], &[]);
    let bed = Fixture::on(Database::Postgres, server).await;
    write(&dir.path().join("right"), "not a certificate", 0o600);
    check(dir.path(), &bed, &bed.server.address(), POSTGRES_WITH_TLS);
}

#[tokio::test]
async fn mysql_lines_keep_their_meaning() {
    let bed = Fixture::alone(Database::Mysql).await;
    let accounts = [
        "create user boss@'%' identified by 's3c/r?t', clerk@'%' identified by 's3c'",
        "grant all on *.* to boss@'%' with grant option",
    ];
    bed.admin().await.run_all(&accounts).await;
    let home = bed.dir.path();
    fs::create_dir(home.join("other")).unwrap();
    let options = "[client]\nuser=boss\npassword=s3c/r?t";
    write(&home.join("other/my.cnf"), options, 0o600);
    check(home, &bed, &bed.server.address(), MYSQL);

    // With several hosts, the search for the primary logs in too.
    let twice = format!("{},localhost:{}", bed.server.address(), bed.server.port());
    check(home, &bed, &twice, MYSQL);
}

/// Runs each line with `--admin` and with `gateway dev`. The gateway's file has all of `hosts`, and
/// the line's URL the first.
fn check(home: &Path, fixture: &Fixture, hosts: &str, lines: &[Line]) {
    fixture.settings_at(hosts).write(home);
    let host = hosts.split(',').next().unwrap();
    let flag = format!("--{}", fixture.kind.scheme());
    let mut wrong = Vec::new();
    for Line(environment, credentials, query, expected) in lines {
        let variables = environment.split(' ').filter_map(|it| it.split_once('='));
        let variables = Vec::from_iter(variables);
        let url = fixture.url(credentials, host).replace("//@", "//") + query;
        let dev = [GATEWAY, "dev", "--uninstall", &flag, &url];
        for words in [uninstall(&url), dev] {
            let output = output(home, &variables, &words);
            let (code, said) = (
                output.status.code(),
                String::from_utf8_lossy(&output.stderr),
            );
            let is_expected = match expected {
                Works => code == Some(0),
                Fails(expected, named) => code == Some(*expected) && said.contains(named),
            };
            // No change to the configuration would help in any of these cases.
            if !is_expected || said.contains("s3c") || said.contains("postgres.tls") {
                wrong.push(format!("{environment} {} {url}: {code:?} {said}", words[1]));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}
