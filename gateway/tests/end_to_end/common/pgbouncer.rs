//! A private PgBouncer in front of a private server.

use gateway::config::{PoolerConfig, UpstreamTls};
use lockd_testbed::{Server, pgbouncer};

/// A running pooler, which trusts all users of the tests.
pub struct PrivatePooler {
    server: Server,
    /// The TLS mode that a gateway uses. The pooler accepts both plain and TLS connections.
    pub tls: UpstreamTls,
}

impl PrivatePooler {
    /// Starts a pooler for the server at this port, with this pool size per database.
    pub fn start(server_port: u16, connections: u32) -> PrivatePooler {
        let dir = tempfile::tempdir().unwrap();
        let tls = super::certificate(dir.path());
        let files = [
            ("users", b"\"app\" \"\"\n\"fence_gateway\" \"\"\n".to_vec()),
            ("cert.pem", std::fs::read(&tls.certificate).unwrap()),
            ("key.pem", std::fs::read(&tls.key).unwrap()),
        ];
        let settings = format!(
            "auth_type = trust\nauth_file = users\ndefault_pool_size = {connections}\n\
             max_client_conn = 500\nserver_round_robin = 1\nclient_tls_sslmode = allow\n\
             client_tls_cert_file = cert.pem\nclient_tls_key_file = key.pem\n"
        );
        let server = pgbouncer::start(server_port, &settings, &files);
        PrivatePooler {
            server: server.unwrap_or_else(|error| panic!("{error}")),
            tls: UpstreamTls::Disable,
        }
    }

    /// Returns the gateway's configuration for this pooler.
    pub fn config(&self) -> PoolerConfig {
        PoolerConfig {
            host: "127.0.0.1".into(),
            port: self.server.port(),
            tls: self.tls,
            tls_is_default: false,
            ca: None,
        }
    }
}
