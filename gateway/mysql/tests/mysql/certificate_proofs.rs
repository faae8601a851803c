//! The proof with which MariaDB's clients verify the certificate that a gateway has generated.

use std::net::SocketAddr;

use data_encoding::{BASE64_NOPAD, HEXUPPER};
use gateway_fixtures::in_time;
use gateway_fixtures::mysql::{MysqlBed, require_mariadb, run_all};
use gateway_fixtures::mysql_raw::packet;
use mysql_common::scramble::{create_response_for_ed25519, scramble_native};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// `PROTOCOL_41`, `SSL`, `SECURE_CONNECTION` and `PLUGIN_AUTH`. MariaDB's clients clear bit 0.
const CAPABILITIES: u32 = (1 << 9) | (1 << 11) | (1 << 15) | (1 << 19);
const PASSWORD: &[u8] = b"secret";

/// The Ed25519 public key of [`PASSWORD`], as MariaDB stores it.
const PUBLIC_KEY: &str = "ZIgUREUg5PVgQ6LskhXmO+eZLS0nC8be6HPjYWR4YJY";

async fn read(stream: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
    let length = in_time(stream.read_u32_le()).await.unwrap() & 0xff_ffff;
    let mut payload = vec![0; length as usize];
    in_time(stream.read_exact(&mut payload)).await.unwrap();
    payload
}

/// Logs in as MariaDB's clients do, and returns whether the answer has the proof for this hash.
async fn is_proven(gateway: SocketAddr, user: &str, hash: &[u8]) -> bool {
    let mut plain = TcpStream::connect(gateway).await.unwrap();
    let greeting = read(&mut plain).await;
    let id = greeting.iter().position(|byte| *byte == 0).unwrap() + 1;
    let nonce = [&greeting[id + 4..id + 12], &greeting[id + 31..id + 43]].concat();
    let head = [&CAPABILITIES.to_le_bytes()[..], &[0, 0, 0, 4, 45], &[0; 23]].concat();
    plain.write_all(&packet(1, &head)).await.unwrap();
    let connector = TlsConnector::from(gateway_core::net::tls::connector(None).unwrap());
    let mut stream = connector.connect(gateway.ip().into(), plain).await.unwrap();

    let answer = scramble_native(&nonce, PASSWORD).unwrap();
    let method = b"mysql_native_password\0";
    let login = [&head, user.as_bytes(), &[0, 20], &answer, method].concat();
    stream.write_all(&packet(2, &login)).await.unwrap();
    let mut done = read(&mut stream).await;
    if let Some(nonce) = done.strip_prefix(b"\xfeclient_ed25519\0") {
        let answer = create_response_for_ed25519(PASSWORD, nonce);
        stream.write_all(&packet(4, &answer)).await.unwrap();
        done = read(&mut stream).await;
    }
    assert_eq!(done[0], 0, "{user}: {}", String::from_utf8_lossy(&done));
    let certificate = digest(&SHA256, &stream.get_ref().1.peer_certificates().unwrap()[0]);
    let proof = digest(&SHA256, &[hash, &nonce, certificate.as_ref()].concat());
    done.ends_with(HEXUPPER.encode(proof.as_ref()).as_bytes())
}

#[tokio::test]
async fn every_kind_of_account_gets_its_proof_mariadb_only() {
    require_mariadb("MySQL's clients take no proof");
    let bed = MysqlBed::alone().await;
    let ed25519 = format!("create user signer@'%' identified via ed25519 using '{PUBLIC_KEY}'");
    let accounts = [
        "create user anywhere@'%' identified by 'secret'",
        "create user masked@'127.0.0.0/255.0.0.0' identified by 'secret'",
        "create user numbered@'127.0.%' identified by 'secret'",
        "create user twice@'127.0.0.1' identified by 'secret', twice@'%' identified by 'other'",
        // This account may run no query, so its connection cannot name it.
        "create user expired@'%' identified by 'secret' password expire",
        "install soname 'auth_ed25519'",
        &ed25519,
    ];
    run_all(&mut bed.admin().await, &accounts).await;
    let gateway = bed.gateway().await;
    let sha1 = |bytes: &[u8]| digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    let hash = sha1(sha1(PASSWORD).as_ref());
    for user in ["anywhere", "masked", "numbered", "twice", "expired"] {
        assert!(
            is_proven(gateway.address, user, hash.as_ref()).await,
            "{user}"
        );
    }
    let key = BASE64_NOPAD.decode(PUBLIC_KEY.as_bytes()).unwrap();
    assert!(is_proven(gateway.address, "signer", &key).await);
}
