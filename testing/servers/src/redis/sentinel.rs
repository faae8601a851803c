//! Redis Sentinel, and two Redis servers whose failovers three Sentinels carry out.

use std::process::Command;

use super::{program, start_with_files};
use crate::pair::{Pair, wait_until};
use crate::server::{Home, LOG, Server, ServerError, Sign, at_free_ports, find, output_of};

/// The name under which every Sentinel monitors its primary.
pub const MASTER: &str = "shop";

/// The initial users of a [`SentinelPair`]'s servers.
const USERS: &str = "user default on nopass ~* &* +@all
user root on >root ~* &* +@all
user replica on >replica ~* &* +@all
";

/// Sentinel's timers, in milliseconds. With the defaults, it would take more than 10 s to notice a
/// new replica or to demote a former primary, and would rest for 30 s after a stall.
const TIMERS: &str = "sentinel debug info-period 300 ping-period 200 ask-period 200 \
                      publish-period 300 tilt-period 1000";

/// A primary and its replica under three Sentinels. The administrator is `root`, with the password
/// `root`. Users survive a restart after `ACL SAVE`; data do not.
pub struct SentinelPair {
    sentinels: Vec<Server>,
    /// The primary, then the replica.
    servers: [Server; 2],
}

impl SentinelPair {
    /// Starts the servers and the Sentinels.
    ///
    /// # Errors
    /// [`ServerError`], if Redis is not installed or does not start.
    pub fn start() -> Result<SentinelPair, ServerError> {
        let settings = "--aclfile users --masteruser replica --masterauth replica \
                        --repl-diskless-sync-delay 0";
        let settings: Vec<&str> = settings.split_whitespace().collect();
        let start_one = || start_with_files(&settings, &[("users", USERS)]);
        let (primary, replica) = (start_one()?, start_one()?);
        as_root(&replica, &format!("replicaof 127.0.0.1 {}", primary.port()))?;
        let mut sentinels = Vec::new();
        // The third Sentinel has a longer timeout, so that it only votes. Three candidates could
        // split the vote, which would delay the failover by seconds.
        for down_after_ms in [1000, 1000, 3000] {
            let settings = format!(
                "sentinel auth-user {MASTER} root\nsentinel auth-pass {MASTER} root\n\
                 sentinel down-after-milliseconds {MASTER} {down_after_ms}\n\
                 sentinel failover-timeout {MASTER} 3000\n"
            );
            let sentinel = start(&primary, 2, &settings)?;
            command(&sentinel, &[], TIMERS)?;
            sentinels.push(sentinel);
        }
        let pair = SentinelPair {
            sentinels,
            servers: [primary, replica],
        };
        pair.wait_for_roles()?;
        Ok(pair)
    }

    /// Waits until the replica is in sync, and every Sentinel knows that and its peers.
    fn wait_for_roles(&self) -> Result<(), ServerError> {
        let [primary, replica] = &self.servers;
        let has_port = |server: &Server| format!("\nport\n{}\n", server.port());
        let of_primary = [
            &has_port(primary),
            "\nflags\nmaster\n",
            "\nnum-other-sentinels\n2\n",
        ];
        let of_replica = [
            &has_port(replica),
            "\nflags\nslave\n",
            "\nmaster-link-status\nok\n",
        ];
        wait_until("the Redis replica is in sync", || {
            Ok(as_root(replica, "info replication")?.contains("master_link_status:up"))
        })?;
        for sentinel in &self.sentinels {
            for (question, facts) in [("master", of_primary), ("replicas", of_replica)] {
                wait_until("every Sentinel knows both servers' roles", || {
                    let answer = command(sentinel, &[], &format!("sentinel {question} {MASTER}"))?;
                    Ok(facts.iter().all(|fact| answer.contains(fact)))
                })?;
            }
        }
        Ok(())
    }

    fn is_promoted(&self) -> Result<bool, ServerError> {
        Ok(as_root(&self.servers[1], "role")?.starts_with("master"))
    }
}

impl Pair for SentinelPair {
    fn servers(&self) -> [&Server; 2] {
        self.servers.each_ref()
    }

    fn sentinels(&self) -> &[Server] {
        &self.sentinels
    }

    fn cut_replication(&mut self) -> Result<(), ServerError> {
        let [primary, replica] = &self.servers;
        let written = offset(primary)?;
        wait_until("the Redis replica has caught up", || {
            Ok(offset(replica)? >= written)
        })?;
        // Cut replication by disabling the replica's user. The primary's restart reloads the saved
        // users, which enables it again.
        as_root(primary, "acl setuser replica off")?;
        as_root(primary, "client kill type replica").map(drop)
    }

    fn switch_over(&mut self) -> Result<(), ServerError> {
        let order = format!("sentinel failover {MASTER}");
        wait_until("Sentinel has begun a failover", || {
            command(&self.sentinels[0], &[], &order).map(|_| true)
        })?;
        wait_until("Sentinel has promoted the replica", || self.is_promoted())
    }

    fn kill_primary(&mut self) -> Result<(), ServerError> {
        self.servers[0].crash();
        wait_until("Sentinel has promoted the replica", || self.is_promoted())
    }

    fn rejoin(&mut self) -> Result<(), ServerError> {
        self.servers.swap(0, 1);
        if self.servers[1].process().is_none() {
            // The restarted server comes up as an empty primary, which the Sentinels demote.
            self.servers[1].run()?;
        }
        self.wait_for_roles()
    }
}

/// Starts a Sentinel that monitors `primary` as [`MASTER`]. `settings` are further lines of its
/// configuration.
///
/// # Errors
/// [`ServerError`], if Redis is not installed or does not start.
pub fn start(primary: &Server, quorum: usize, settings: &str) -> Result<Server, ServerError> {
    let program = program()?;
    at_free_ports(1, |ports| {
        let home = Home::new("sentinel")?;
        let configuration = format!(
            "bind 127.0.0.1\nport {}\nsentinel monitor {MASTER} 127.0.0.1 {} {quorum}\n{settings}",
            ports[0],
            primary.port()
        );
        home.write("sentinel.conf", configuration.as_bytes())?;
        let mut command = home.command(&program);
        command.args(["sentinel.conf", "--sentinel"]);
        let sign = Sign::Words {
            file: LOG,
            words: "+monitor",
        };
        Server::new("redis", home, ports[0], command, sign).started()
    })
}

/// Returns a server's position in the replication stream.
fn offset(server: &Server) -> Result<Option<u64>, ServerError> {
    let info = as_root(server, "info replication")?;
    let parse = |line: &str| line.strip_prefix("master_repl_offset:")?.parse().ok();
    Ok(info.lines().find_map(parse))
}

fn as_root(server: &Server, words: &str) -> Result<String, ServerError> {
    command(server, &["--user", "root", "--pass", "root"], words)
}

/// Sends a command, and returns the reply with one element in each line.
fn command(server: &Server, login: &[&str], words: &str) -> Result<String, ServerError> {
    let mut client = Command::new(find("redis-cli", "Redis", "redis-server")?);
    // `-e` turns an error reply into an exit code.
    client.args(["-e", "-h", "127.0.0.1", "-p", &server.port().to_string()]);
    output_of(client.args(login).args(words.split_whitespace()))
}
