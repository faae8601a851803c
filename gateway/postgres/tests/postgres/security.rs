//! The gateway does not weaken the server's authentication or encryption.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use gateway_core::config::{TlsFiles, UpstreamTls};
use gateway_fixtures::{Bed, certificate, refused, start_server_with, try_connect};
use gateway_postgres::check::check;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use crate::postgres::routes::section;
use crate::postgres::schema::run;

#[tokio::test(flavor = "multi_thread")]
async fn required_tls_refuses_clients_without_it() {
    let bed = Bed::new().await;
    certificate(bed.dir.path());
    let tls = "tls = { certificate = 'cert.pem', key = 'key.pem', required = true }";
    let required = bed.parse(&bed.settings().with(tls));
    let gateway = bed.gateway_with(|config| *config = required).await;
    let url = bed.url("app", gateway.address);
    let (code, message) = refused(try_connect(&url).await);
    assert!(code == "28000" && message.contains("TLS"), "{message}");
    // With `allow`, libpq tries again with TLS after the refusal.
    for mode in ["require", "allow"] {
        let psql = lockd_testbed::postgres::programs().unwrap().join("psql");
        let url = format!("{url}?sslmode={mode}");
        let output = Command::new(psql).args([&url, "-Xc", "select"]).output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn optional_tls_encrypts_the_same_sessions_as_libpq() {
    let dir = tempfile::tempdir().unwrap();
    let files = certificate(dir.path());
    let server = start_server_with(|options| {
        options.settings.push("ssl = on".into());
        for (name, file) in [
            ("server.crt", &files.certificate),
            ("server.key", &files.key),
        ] {
            options.files.push((name, fs::read(file).unwrap()));
        }
        options.access.extend([
            "hostssl all only_plain,fence_gateway all reject".into(),
            "hostnossl all only_tls all reject".into(),
        ]);
    });
    let with_tls = Bed::on(Arc::new(server)).await;
    let roles = "create role only_plain login; create role only_tls login";
    with_tls.sql(roles).await;
    let without_tls = Bed::new().await;
    let is_encrypted = |url: String| {
        let psql = lockd_testbed::postgres::programs().unwrap().join("psql");
        let sql = "select ssl from pg_stat_ssl where pid = pg_backend_pid()";
        let output = Command::new(psql)
            .args([&url, "-XAtc", sql])
            .output()
            .unwrap();
        assert!(output.status.success(), "{url}: {output:?}");
        output.stdout == b"t\n"
    };
    for (name, mode) in [
        ("allow", UpstreamTls::Allow),
        ("prefer", UpstreamTls::Prefer),
    ] {
        for (bed, user) in [
            (&with_tls, "app"),
            (&with_tls, "only_plain"),
            (&with_tls, "only_tls"),
            (&without_tls, "app"),
        ] {
            let gateway = bed.gateway_where(|it| it.tls = mode).await;
            let direct = format!("{}?sslmode={name}", bed.server.url(user, &bed.database));
            let relayed = bed.url(user, gateway.address);
            assert_eq!(is_encrypted(relayed), is_encrypted(direct), "{name} {user}");
        }
    }
}

#[tokio::test]
async fn clients_cannot_log_in_as_the_gateway() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let login = try_connect(&bed.url("fence_gateway", gateway.address)).await;
    let (code, message) = refused(login);
    assert!(code == "28000" && message.contains("own role"), "{message}");
}

#[tokio::test]
async fn a_suffix_that_the_server_truncates_hides_no_role() {
    let bed = Bed::new().await;
    let role = "g".repeat(63);
    let gateway = bed.gateway_where(|it| it.user.clone_from(&role)).await;
    let login = try_connect(&bed.url(&format!("{role}x"), gateway.address)).await;
    assert!(refused(login).1.contains("own role"));
}

fn authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn issue(issuer: &CertifiedIssuer<'_, KeyPair>, dir: &Path, name: &str) -> TlsFiles {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    let key = KeyPair::generate().unwrap();
    let files = TlsFiles {
        certificate: dir.join(format!("{name}.pem")),
        key: dir.join(format!("{name}.key")),
    };
    let signed = params.signed_by(&key, issuer).unwrap();
    fs::write(&files.certificate, signed.pem()).unwrap();
    fs::write(&files.key, key.serialize_pem()).unwrap();
    files
}

#[tokio::test]
async fn own_logins_use_verify_ca_and_a_client_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let (issuer, dir) = (authority(), dir.path());
    let (ca, other_ca) = (dir.join("ca.pem"), dir.join("other.pem"));
    fs::write(&ca, issuer.pem()).unwrap();
    fs::write(&other_ca, authority().pem()).unwrap();
    let served = issue(&issuer, dir, "another-name");
    let server = start_server_with(|options| {
        let files = "ssl_cert_file = 'cert'\nssl_key_file = 'key'\nssl_ca_file = 'ca'";
        options.settings.push(format!("ssl = on\n{files}"));
        for (name, file) in [
            ("cert", &served.certificate),
            ("key", &served.key),
            ("ca", &ca),
        ] {
            options.files.push((name, fs::read(file).unwrap()));
        }
        options.access = vec![
            "hostssl all fence_gateway 127.0.0.1/32 cert".into(),
            "hostssl all md5_user 127.0.0.1/32 trust clientcert=verify-ca".into(),
        ];
    });
    let bed = Bed::on(Arc::new(server)).await;
    let own = issue(&issuer, dir, "fence_gateway");
    let query = format!(
        "?sslmode=verify-ca&sslrootcert={}&sslcert={}&sslkey={}",
        ca.display(),
        own.certificate.display(),
        own.key.display()
    );
    let url = bed.server.url("fence_gateway", &bed.database);
    let mut config = bed.parse(&bed.settings().with_url(&(url + &query)));
    let good = section(&mut config).clone();
    check(&good).await.unwrap();

    let mut bad = [good.clone(), good.clone(), good];
    bad[0].identity = None;
    bad[1].ca = Some(other_ca);
    bad[2].tls = UpstreamTls::VerifyFull;
    for config in &bad {
        let error = check(config).await.unwrap_err().to_string();
        assert!(error.contains("certificate"), "{error}");
    }

    let gateway = bed.gateway_with(|it| *it = config).await;
    let app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    run(&app, "update orders set v = 'x'").await;
    // A client's session does not borrow the gateway's certificate.
    let (_, message) = refused(try_connect(&bed.url("md5_user", gateway.address)).await);
    assert!(message.contains("client certificate"), "{message}");
}
