//! Certificates as `openssl` makes them by default, and the advice for the ones that are refused.

use std::fs;
use std::path::Path;
use std::process::Command;

use gateway_core::config::TlsFiles;
use gateway_fixtures::{Database, Fixture, Watched, run_gateway, start_tls_server, tests, until};

use super::reload_tls;

tests!(Postgres, Mysql: a_certificate_from_postgresqls_manual_is_verified_as_its_own_authority);

/// Defines the commands with which [`FAULTS`] makes `server.crt`, and an authority in `ca.pem`.
const TOOLS: &str = "
    curve='-newkey ec -pkeyopt ec_paramgen_curve'
    key=$curve:P-256
    name='-addext subjectAltName=DNS:localhost'
    request() { openssl req -nodes -subj /CN=localhost -keyout server.key $key \"$@\"; }
    sign() { openssl x509 -req -CA ca.pem -CAkey ca.key -out server.crt \"$@\"; }
    copy='-copy_extensions copy'
    test -e ca.pem || openssl req -x509 -nodes -subj /CN=ca -keyout ca.key -out ca.pem $key
";

/// Scripts that make a faulty certificate, each with the cause and the option that its error names.
/// The script gets that option as `$mend` in a second run.
const FAULTS: [(&str, &str, &str); 7] = [
    (
        "request -x509 -CA ca.pem -CAkey ca.key $name $mend -out server.crt",
        "marked as an authority",
        "-addext basicConstraints=CA:FALSE",
    ),
    (
        "request $name | sign $mend",
        "-addext subjectAltName=DNS:localhost",
        "-copy_extensions copy",
    ),
    (
        "request -addext keyUsage=digitalSignature $mend | sign $copy",
        "not valid for any names",
        "-addext subjectAltName=DNS:localhost",
    ),
    (
        "request $name ${mend:--addext extendedKeyUsage=clientAuth} | sign $copy",
        "excludes servers",
        "-addext extendedKeyUsage=serverAuth",
    ),
    (
        "request $name | sign $copy ${mend:--sha224}",
        "signature of an unsupported kind",
        "-sha256",
    ),
    (
        "key=${mend:-$curve:P-521}; request $name | sign $copy",
        "P-521",
        "-newkey ec -pkeyopt ec_paramgen_curve:P-256",
    ),
    (
        "openssl req -nodes -subj /CN=middle -keyout middle.key $key \
           ${mend:--addext basicConstraints=CA:FALSE} | sign $copy -out middle.pem
         request $name | sign $copy -CA middle.pem -CAkey middle.key
         cat middle.pem >>server.crt",
        "issuer is not marked",
        "-addext basicConstraints=CA:TRUE",
    ),
];

/// Runs a script that writes a certificate and its key into a directory.
fn make(dir: &Path, script: &str, mend: &str) -> TlsFiles {
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("{TOOLS}{script}")]);
    let output = shell.env("mend", mend).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    TlsFiles {
        certificate: dir.join("server.crt"),
        key: dir.join("server.key"),
    }
}

/// Makes a self-signed certificate for two days, with the extensions that `openssl` adds by itself.
pub(super) fn marked_as_authority(dir: &Path) -> TlsFiles {
    make(
        dir,
        "request -x509 -days 2 $name,IP:127.0.0.1 -out server.crt",
        "",
    )
}

async fn a_certificate_from_postgresqls_manual_is_verified_as_its_own_authority(kind: Database) {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let script = "request -new -x509 -days 365 -text -out server.crt";
    let [own, other] = [0, 1].map(|at| make(dirs[at].path(), script, ""));
    let fixture = Fixture::on(kind, start_tls_server(kind, &own, &[], &[])).await;
    let port = fixture.server.port();
    let settings = |host: &str, mode: &str, ca: &TlsFiles| {
        let tls = format!("tls = '{mode}'\nca = {:?}", ca.certificate);
        let settings = fixture.settings_at(format!("{host}:{port}"));
        settings.with_server(&tls)
    };
    let admin = fixture.url(kind.superuser(), format!("localhost:{port}"));
    let verified = settings("localhost", "verify-full", &own);
    let install = ["install", "--admin", &admin];
    let (code, said) = run_gateway(&install, &verified.write(&fixture.dir));
    assert_eq!(code, Some(0), "{said}");
    let gateway = Watched::start(verified).await;
    fixture.holder(gateway.address, &[("orders/1", 5)]).await;

    for (host, mode, ca, cause) in [
        ("127.0.0.1", "verify-ca", &own, None),
        ("127.0.0.1", "verify-full", &own, Some("=IP:127.0.0.1")),
        ("localhost", "verify-full", &other, Some("nor its issuer")),
        ("localhost", "verify-ca", &other, Some("nor its issuer")),
    ] {
        let file = settings(host, mode, ca).write(&fixture.dir);
        let (code, said) = run_gateway(&["check"], &file);
        assert_eq!(code == Some(0), cause.is_none(), "{said}");
        assert!(said.contains(cause.unwrap_or_default()), "{said}");
    }
}

#[tokio::test]
async fn the_option_in_each_error_mends_the_certificate() {
    let (kind, dir) = (Database::Postgres, tempfile::tempdir().unwrap());
    let first = make(dir.path(), "request $name | sign $copy", "");
    let fixture = Fixture::on(kind, start_tls_server(kind, &first, &[], &[])).await;
    let settings = fixture.settings_at(format!("localhost:{}", fixture.server.port()));
    let tls = format!("tls = 'verify-full'\nca = {:?}", dir.path().join("ca.pem"));
    let file = settings.with_server(&tls).write(&fixture.dir);
    let check_with = async |script, mend| {
        let made = make(dir.path(), script, mend);
        for source in [made.certificate, made.key] {
            let data = fixture.server.directory().join("data");
            let target = data.join(source.file_name().unwrap());
            fs::write(target, fs::read(source).unwrap()).unwrap();
        }
        let loaded = async || fixture.sql("select pg_conf_load_time()").await;
        let before = loaded().await;
        fixture.sql(reload_tls(kind)).await;
        until(async || loaded().await != before).await;
        run_gateway(&["check"], &file)
    };
    for (script, cause, option) in FAULTS {
        let (code, said) = check_with(script, "").await;
        let is_explained = said.contains(cause) && said.contains(option);
        assert!(code != Some(0) && is_explained, "{script}: {said}");
        let (code, said) = check_with(script, option).await;
        assert_eq!(code, Some(0), "{script}: {said}");
    }
}
