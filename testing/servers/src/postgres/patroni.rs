//! Two PostgreSQL servers under Patroni, which keeps its state in a private etcd. Patroni itself
//! decides each promotion and brings the former primary back.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use rustix::process::Signal;

use super::replication::{PausedSender, REWINDABLE, catch_up, kill};
use super::{DATA, EVERY_USER, make_home, programs};
use crate::etcd;
use crate::pair::{Pair, wait_until};
use crate::server::{Server, ServerError, Sign, at_free_ports, find};

/// Timeout for Patroni's REST API, which answers a switchover only when it is done.
const API_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of an answer of the REST API, bytes.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;

/// A cluster of two members.
pub struct PatroniPair {
    // Field order matters: the paused WAL sender is dropped first, then the members, and etcd last.
    sender: Option<PausedSender>,
    /// The leader, then the replica.
    members: [Member; 2],
    _etcd: Vec<Server>,
}

struct Member {
    /// Patroni's process, with the port of its PostgreSQL.
    server: Server,
    /// The port of the REST API.
    api: u16,
}

impl PatroniPair {
    /// Starts etcd and both members.
    ///
    /// # Errors
    /// [`ServerError`], if a program is not installed or does not start.
    pub fn start() -> Result<PatroniPair, ServerError> {
        let etcd = etcd::start(1, "http", &[])?;
        let store = etcd[0].address();
        let pair = PatroniPair {
            sender: None,
            members: [Member::start(&store)?, Member::start(&store)?],
            _etcd: etcd,
        };
        pair.wait_for_roles()?;
        Ok(pair)
    }

    fn wait_for_roles(&self) -> Result<(), ServerError> {
        let [leader, replica] = &self.members;
        wait_until("Patroni has a leader and a replica", || {
            Ok(leader.is("primary") && replica.is("replica"))
        })?;
        catch_up(&leader.server)
    }
}

impl Pair for PatroniPair {
    fn servers(&self) -> [&Server; 2] {
        self.members.each_ref().map(|member| &member.server)
    }

    fn cut_replication(&mut self) -> Result<(), ServerError> {
        self.sender = Some(PausedSender::of(&self.members[0].server)?);
        Ok(())
    }

    fn switch_over(&mut self) -> Result<(), ServerError> {
        let [leader, replica] = &self.members;
        let (from, to) = (name(leader.server.port()), name(replica.server.port()));
        let body = format!(r#"{{"leader": "{from}", "candidate": "{to}"}}"#);
        // Retry the switchover, because Patroni refuses it until a replica that has just rejoined
        // has published its state.
        wait_until("Patroni has switched over", || {
            if !replica.is("primary") {
                leader.ask("POST /switchover", &body)?;
            }
            Ok(replica.is("primary"))
        })
    }

    fn kill_primary(&mut self) -> Result<(), ServerError> {
        let [leader, replica] = &self.members;
        kill(&leader.server)?;
        self.sender = None;
        wait_until("Patroni has promoted the replica", || {
            // Patroni restarts the primary if the replica's API was too slow to answer.
            if leader.is("primary") {
                kill(&leader.server)?;
            }
            Ok(replica.is("primary"))
        })
    }

    fn rejoin(&mut self) -> Result<(), ServerError> {
        self.members.swap(0, 1);
        self.wait_for_roles()
    }
}

impl Member {
    fn start(store: &str) -> Result<Member, ServerError> {
        let (patroni, programs) = (find("patroni", "Patroni", "patroni")?, programs()?);
        at_free_ports(2, |ports| {
            let (port, api) = (ports[0], ports[1]);
            let home = make_home()?;
            let (directory, programs) = (home.path().display(), programs.display());
            let parameters = REWINDABLE.map(|(name, value)| format!("{name}: '{value}'"));
            let (name, parameters) = (name(port), parameters.join(", "));
            // 20 s is the shortest `ttl`. With `primary_start_timeout: 0`, Patroni gives up the
            // leader's key as soon as it finds its server dead.
            let configuration = format!(
                "scope: shop
name: {name}
restapi: {{listen: '127.0.0.1:{api}', connect_address: '127.0.0.1:{api}'}}
etcd3: {{host: '{store}'}}
bootstrap:
  initdb: [no-locale, no-sync, {{encoding: UTF8}}, {{wal-segsize: '1'}}]
  dcs:
    ttl: 20
    loop_wait: 1
    retry_timeout: 9
    primary_start_timeout: 0
    maximum_lag_on_failover: 1000000000
    postgresql:
      use_pg_rewind: true
      use_slots: false
      parameters: {{fsync: 'off', {parameters}}}
postgresql:
  listen: '127.0.0.1:{port}'
  connect_address: '127.0.0.1:{port}'
  bin_dir: '{programs}'
  data_dir: '{directory}/{DATA}'
  pgpass: '{directory}/pgpass'
  pg_hba: {EVERY_USER:?}
  basebackup: [{{checkpoint: fast}}]
  parameters: {{unix_socket_directories: '{directory}'}}
  authentication: {{superuser: {{username: postgres}}, replication: {{username: replicator}}}}
"
            );
            home.write("patroni.yml", configuration.as_bytes())?;
            let mut command = home.command(&patroni);
            command.arg("patroni.yml");
            let sign = Sign::Answer {
                port: api,
                question: "GET /readiness HTTP/1.0\r\n\r\n",
                words: " 200 ",
            };
            let mut server = Server::new("postgres", home, port, command, sign);
            // End Patroni with SIGTERM, because its PostgreSQL would keep running after a SIGKILL.
            server.crash_signal = Signal::TERM;
            let server = server.started()?;
            Ok(Member { server, api })
        })
    }

    /// Returns whether the member runs in this role: `primary` or `replica`.
    fn is(&self, role: &str) -> bool {
        self.ask(&format!("GET /{role}"), "").is_ok()
    }

    /// Sends a request to the REST API, and fails unless the status is 200.
    fn ask(&self, request: &str, body: &str) -> Result<(), ServerError> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.api))?;
        stream.set_read_timeout(Some(API_TIMEOUT))?;
        let length = body.len();
        let message = format!("{request} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(message.as_bytes())?;
        let mut answer = String::new();
        stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer)?;
        match answer.split(' ').nth(1) {
            Some("200") => Ok(()),
            _ => Err(ServerError::Program {
                program: format!("Patroni's {request}"),
                output: answer,
            }),
        }
    }
}

/// Returns the name of the member whose PostgreSQL has this port.
fn name(port: u16) -> String {
    format!("member{port}")
}
