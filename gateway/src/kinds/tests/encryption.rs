//! Tests of the default TLS mode, and of the duty to state `required`.

use gateway_core::config::UpstreamTls::{Disable, Prefer, Require, VerifyFull};
use gateway_core::config::{Config, Endpoint, UpstreamTls};
use gateway_redis::config::RedisConfig;

use super::super::tests::parse;

const POSTGRES: &str = "[postgres]\nhost = 'HOST'\nuser = 'u'\ndatabase = 'd'\n";
const POOLER: &str = "[postgres]\nurl = 'postgres://u@localhost/d'\nmode = 'transaction'\n\
                      [postgres.pooler]\nhost = 'HOST'\nport = 1\n";
const MYSQL: &str = "[mysql]\nhost = 'HOST'\nuser = 'u'\n";
const REDIS: &str = "[[guard]]\nkeys = 'a'\nlock = 'a'\n[redis]\nfence = 'data'\nhost = 'HOST'\n";
const SENTINEL: &str = "[[guard]]\nkeys = 'a'\nlock = 'a'\n\
                        [redis]\nfence = 'data'\nmaster = 'm'\nsentinels = ['::1', 'HOST']\n";
const SERVERS: [&str; 5] = [POSTGRES, POOLER, MYSQL, REDIS, SENTINEL];

const HTTP: &str = "[[guard]]\npath = '/a'\nlock = 'a'\n\
                    [http]\nurl = 'https://h'\nca = 'ca'\nlock = 'g'\nsettle = '1s'\n";
const STORE: &str = "[[guard]]\nkey = 'a'\nlock = 'a'\n[store]\ndata = 'd'\n";
const CERTIFICATE: &str = "[tls]\ncertificate = 'c'\nkey = 'k'\n";

fn config(listen: &str, sections: &str) -> Result<Config, String> {
    let text = format!("listen = '{listen}'\n{sections}\n[cell]\nclient_config = 'c'");
    parse(&text).map_err(|error| error.to_string())
}

fn mode(sections: &str) -> UpstreamTls {
    config("1", sections).unwrap().upstream.tls_mode()
}

#[test]
fn only_a_remote_server_is_verified_by_default() {
    for server in SERVERS {
        for host in ["db", "10.0.0.1", "fd00::1", "localhost.example"] {
            let remote = server.replace("HOST", host);
            assert_eq!(mode(&remote), VerifyFull, "{remote}");
            assert_eq!(mode(&format!("{remote}tls = 'disable'")), Disable);
            assert_eq!(mode(&format!("{remote}tls = 'require'")), Require);
        }
        for host in ["localhost", "127.0.0.2", "::1", "::ffff:127.0.0.1", "/run"] {
            let local = server.replace("HOST", host);
            assert_eq!(mode(&local), Disable, "{local}");
        }
    }
    for server in [POSTGRES, MYSQL, REDIS] {
        assert_eq!(mode(&server.replace("HOST", "localhost,db")), VerifyFull);
    }
}

#[test]
fn a_url_can_state_the_mode() {
    for (url, expected) in [
        ("postgres://u@db/d", VerifyFull),
        ("postgres://u@db/d?sslmode=disable", Disable),
        ("postgres://u@db/d?sslmode=prefer", Prefer),
        ("postgres://u@localhost/d?hostaddr=10.0.0.1", VerifyFull),
        ("postgres://u@db/d?hostaddr=127.0.0.1", Disable),
        ("mysql://u@db/d", VerifyFull),
        ("mysql://u@localhost,db/d", VerifyFull),
        ("mysql://u@db/d?require_ssl=false", Disable),
        ("mysql://u@db/d?verify_ca=false", Require),
        ("mysql://u@localhost/d?verify_ca=false", Disable),
    ] {
        let (section, _) = url.split_once(':').unwrap();
        assert_eq!(
            mode(&format!("[{section}]\nurl = '{url}'")),
            expected,
            "{url}"
        );
    }
}

#[test]
fn a_remote_node_of_local_sentinels_is_verified_by_default() {
    let local = SENTINEL.replace("HOST", "localhost");
    for (more, host, expected) in [
        ("", "10.0.0.1", VerifyFull),
        ("", "127.0.0.1", Disable),
        ("tls = 'disable'", "10.0.0.1", Disable),
    ] {
        let redis = config("1", &format!("{local}{more}"))
            .unwrap()
            .upstream
            .get::<RedisConfig>()
            .unwrap()
            .clone();
        let node = redis.of_node(&Endpoint::new(host, 1));
        assert_eq!(node.tls, expected, "{more} {host}");
        assert_eq!(node.ca.is_some(), expected == VerifyFull);
    }
}

#[test]
fn a_reachable_gateway_with_tls_on_either_side_must_state_required() {
    let remote = SERVERS.map(|it| it.replace("HOST", "db"));
    let local = SERVERS.map(|it| it.replace("HOST", "localhost"));
    let optional = "[postgres]\nurl = 'postgres://u@localhost/d?sslmode=allow'\n";
    let of_server = remote.iter().map(String::as_str).chain([HTTP, optional]);
    let of_server = of_server.map(|it| (it.to_owned(), "[tls]\n"));
    let of_clients = local.iter().map(String::as_str).chain([STORE]);
    let of_clients = of_clients.map(|it| (format!("{it}{CERTIFICATE}"), ""));
    for (sections, header) in of_server.chain(of_clients) {
        for listen in ["0.0.0.0:1", "[::]:1", "10.0.0.4:1", "gate:1"] {
            let error = config(listen, &sections).unwrap_err();
            assert!(error.contains("tls.required: is missing"), "{error}");
            assert!(error.contains("required = true"), "{error}");
            let stated = config(listen, &format!("{sections}{header}required = false"));
            assert!(!stated.unwrap().requires_tls);
        }
        for listen in ["1", "localhost:1", "[::1]:1", "unix:socket"] {
            config(listen, &sections).unwrap();
        }
    }
}

#[test]
fn a_reachable_gateway_without_tls_states_only_that_for_a_remote_server() {
    for server in SERVERS {
        config("0.0.0.0:1", &server.replace("HOST", "localhost")).unwrap();
        let remote = server.replace("HOST", "db");
        let error = config("0.0.0.0:1", &remote).unwrap_err();
        let header = remote.lines().rfind(|it| it.starts_with('[')).unwrap();
        let advice = format!("add this to {header} instead:\n");
        let (_, line) = error.split_once(&advice).expect(&error);
        config("0.0.0.0:1", &format!("{remote}{line}")).unwrap();
    }
    let by_socket = POSTGRES.replace("HOST", "/run") + "tls = 'require'";
    config("0.0.0.0:1", &by_socket).unwrap();
}

#[test]
fn local_sentinels_of_remote_nodes_get_the_advice_for_a_server_without_tls() {
    let config = config("0.0.0.0:1", &SENTINEL.replace("HOST", "localhost")).unwrap();
    let error = config.require_stated_tls(&config.listen, VerifyFull);
    let error = error.unwrap_err().to_string();
    assert!(error.contains("add this to [redis] instead"), "{error}");
}

#[test]
fn requiring_tls_needs_a_certificate() {
    for keys in ["", "required = true", "key = 'k'\nrequired = false"] {
        let error = config("1", &format!("{STORE}[tls]\n{keys}")).unwrap_err();
        assert!(error.contains("tls.certificate"), "{error}");
    }
}
