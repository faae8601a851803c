//! A private etcd of one member, and holders of its locks: processes of `etcdctl lock`, as people
//! run it.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use lockd_testbed::{Server, etcd};

use super::{GatewayConfig, GatewayProcess, start_gateway};

/// TTL of the holders' leases, seconds: longer than any test, which ends leases itself.
const TTL: &str = "600";

const NO_CLIENT: &str = "etcdctl is needed: run `apt-get install etcd-client`";

/// A running etcd server for one test.
pub struct Etcd {
    server: Server,
    /// The environment variables with which `etcdctl` reaches this server.
    client: Vec<(&'static str, String)>,
    scheme: &'static str,
}

/// An `etcdctl lock` process that holds a lock or waits for it.
pub struct Holder {
    child: Child,
    pub key: String,
    pub revision: u64,
}

impl Etcd {
    pub fn start() -> Etcd {
        Etcd::start_with("http", &[], &[])
    }

    pub fn start_with(
        scheme: &'static str,
        flags: &[&str],
        client: &[(&'static str, String)],
    ) -> Etcd {
        let started = etcd::start(1, scheme, flags);
        let mut members = started.unwrap_or_else(|error| panic!("{error}"));
        Etcd {
            server: members.remove(0),
            client: client.to_vec(),
            scheme,
        }
    }

    /// Restarts the stopped server on the same port and data.
    pub fn run(&mut self) {
        self.server.run().unwrap();
    }

    pub fn stop(&mut self) {
        self.server.crash();
    }

    /// Erases etcd's data, as if a backup from before all locks were restored.
    pub fn roll_back(&mut self) {
        self.stop();
        std::fs::remove_dir_all(self.server.directory().join("data")).unwrap();
        self.run();
    }

    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.server.address())
    }

    /// Changes a gateway's configuration to use this etcd instead of a cell.
    pub fn in_place_of_cell(&self, settings: GatewayConfig) -> GatewayConfig {
        let settings = settings.without("cell").set("locks.service", "etcd");
        settings.set("locks.endpoints", vec![self.url()])
    }

    /// Starts a gateway process whose locks are in this etcd.
    pub fn serve(&self, settings: GatewayConfig, dir: impl AsRef<Path>) -> GatewayProcess {
        start_gateway(&self.in_place_of_cell(settings).write(dir))
    }

    /// Makes all later `etcdctl` calls log in as this user, given as `name:password`.
    pub fn log_in(&mut self, user: &str) {
        self.client.push(("ETCDCTL_USER", user.to_owned()));
    }

    fn client(&self) -> Command {
        let mut command = Command::new("etcdctl");
        command
            .env("ETCDCTL_API", "3")
            .env("ETCDCTL_ENDPOINTS", self.url())
            // A login hashes the password, which outlasts the defaults on a busy machine.
            .env("ETCDCTL_DIAL_TIMEOUT", "60s")
            .env("ETCDCTL_COMMAND_TIMEOUT", "60s")
            .envs(self.client.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null());
        command
    }

    /// Runs `etcdctl` and returns its output.
    pub fn ask<S: AsRef<OsStr>>(&self, arguments: &[S]) -> String {
        let output = self.client().args(arguments).output();
        let output = output.expect(NO_CLIENT);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The revisions at which the keys of a lock were created, the holder's first.
    pub fn revisions(&self, lock: &str) -> Vec<u64> {
        let keys = format!("{lock}/");
        let found = self.ask(&["get", &keys, "--prefix", "--sort-by=CREATE", "-w=json"]);
        let found: serde_json::Value = serde_json::from_str(&found).unwrap();
        let keys = found["kvs"].as_array().into_iter().flatten();
        keys.map(|key| key["create_revision"].as_u64().unwrap())
            .collect()
    }

    fn want(&self, lock: &str) -> Child {
        let mut command = self.client();
        command.args(["lock", lock, "--ttl", TTL]);
        command.stdout(Stdio::piped()).spawn().unwrap()
    }

    /// Takes a lock that is free.
    pub fn lock(&self, lock: &str) -> Holder {
        let mut holder = Holder {
            child: self.want(lock),
            key: String::new(),
            revision: 0,
        };
        holder.is_granted();
        holder.revision = self.revisions(lock)[0];
        holder
    }

    /// Requests a contended lock, and returns once the request is queued.
    pub fn queue(&self, lock: &str) -> Holder {
        let before = self.revisions(lock).len();
        let child = self.want(lock);
        let mut revisions = Vec::new();
        let begun = std::time::Instant::now();
        while revisions.len() == before || revisions.is_empty() {
            assert!(
                begun.elapsed().as_secs() < 60,
                "no request for {lock} was queued"
            );
            revisions = self.revisions(lock);
        }
        let keys = format!("{lock}/");
        let newest = ["get", &keys, "--prefix", "--sort-by=CREATE"];
        let newest = [
            &newest[..],
            &["--order=DESCEND", "--limit=1", "--keys-only"],
        ]
        .concat();
        Holder {
            child,
            key: self.ask(&newest).trim().to_owned(),
            revision: *revisions.last().unwrap(),
        }
    }

    /// Revokes a holder's lease, as if it had timed out.
    pub fn expire(&self, holder: &Holder) {
        let (_, lease) = holder.key.rsplit_once('/').unwrap();
        self.ask(&["lease", "revoke", lease]);
    }
}

impl Holder {
    /// Returns the ticket that this holder presents to a gateway.
    pub fn ticket(&self) -> String {
        format!("etcd:{}:{}", self.key, self.revision)
    }

    /// Waits until `etcdctl` prints its key, which means that it holds the lock.
    pub fn is_granted(&mut self) {
        let said = self.child.stdout.take().expect("it was granted before");
        let mut key = String::new();
        BufReader::new(said).read_line(&mut key).unwrap();
        assert!(!key.trim().is_empty(), "etcdctl has ended without the lock");
        key.trim().clone_into(&mut self.key);
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // Ignore a failure to kill the child process, which may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
