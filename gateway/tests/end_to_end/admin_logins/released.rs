//! Command lines of releases 0.4.0 and 0.5.0, in the environments of their users. Release 0.4.0
//! reads no variable or password file. Add rows for later releases, and change none.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use self::Outcome::{Fails, Works};
use super::{GATEWAY, output, uninstall, write};
use crate::common::mysql::{MysqlBed, run_all};
use crate::common::{Bed, certificate, start_server_with};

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
    let bed = Bed::on(Arc::new(server)).await;
    let boss = "create role boss login superuser password 's3c/r?t'";
    bed.admin().await.batch_execute(boss).await.unwrap();
    write(&home.join("right"), "*:*:*:boss:s3c/r?t", 0o600);
    write(&home.join(".pgpass"), "*:*:*:boss:s3c", 0o600);
    let (config, url) = (bed.config_text(), bed.server.url("USER", &bed.database));
    check(home, &config, &url, POSTGRES_WITHOUT_TLS);
    let read_only = url.replace("USER", "postgres") + "?target_session_attrs=read-only";
    let error = super::run(home, &[], &uninstall(&read_only)).unwrap_err();
    assert!(error.contains("target_session_attrs only as"), "{error}");

    let socket = bed.server.directory().to_str().unwrap().replace('/', "%2F");
    let [config, url] = [config, url].map(|it| it.replace("@127.0.0.1", &format!("@{socket}")));
    check(home, &config, &url, POSTGRES_ON_A_SOCKET);
}

#[tokio::test]
async fn postgres_lines_with_tls_keep_their_meaning() {
    let dir = tempfile::tempdir().unwrap();
    let files = certificate(dir.path());
    let server = start_server_with(|options| {
        let tls = "ssl = on\nssl_cert_file = 'cert.pem'\nssl_key_file = 'key.pem'";
        options.settings.push(tls.into());
        for (name, file) in [("cert.pem", &files.certificate), ("key.pem", &files.key)] {
            options.files.push((name, fs::read(file).unwrap()));
        }
    });
    let bed = Bed::on(Arc::new(server)).await;
    write(&dir.path().join("right"), "not a certificate", 0o600);
    let url = bed.server.url("USER", &bed.database);
    check(dir.path(), &bed.config_text(), &url, POSTGRES_WITH_TLS);
}

#[tokio::test]
async fn mysql_lines_keep_their_meaning() {
    let bed = MysqlBed::alone().await;
    let accounts = [
        "create user boss@'%' identified by 's3c/r?t', clerk@'%' identified by 's3c'",
        "grant all on *.* to boss@'%' with grant option",
    ];
    run_all(&mut bed.admin().await, &accounts).await;
    let home = bed.dir.path();
    fs::create_dir(home.join("other")).unwrap();
    let options = "[client]\nuser=boss\npassword=s3c/r?t";
    write(&home.join("other/my.cnf"), options, 0o600);
    let url = bed.server.url("USER", &bed.database);
    check(home, &bed.config_text(), &url, MYSQL);

    // With several hosts, the search for the primary logs in too.
    let host = format!("@{}", bed.server.address());
    let twice = format!("{host},localhost:{}", bed.server.port());
    let config = bed.config_text().replace(&host, &twice);
    check(home, &config, &url, MYSQL);
}

/// Runs each line with `--admin` and with `gateway dev`. `url` has `USER` for the credentials.
fn check(home: &Path, config: &str, url: &str, lines: &[Line]) {
    write(&home.join("gateway.toml"), config, 0o600);
    let flag = format!("--{}", url.split_once("://").unwrap().0);
    let mut wrong = Vec::new();
    for Line(environment, credentials, query, expected) in lines {
        let variables = environment.split(' ').filter_map(|it| it.split_once('='));
        let variables = Vec::from_iter(variables);
        let url = url.replace("USER", credentials).replace("//@", "//") + query;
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
