//! A private ZooKeeper of one server, and holders of its locks: real Curator clients in one JVM.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use lockd_testbed::{Server, free_ports, zookeeper};

use super::{GatewayConfig, GatewayProcess, start_gateway};

/// Debian's jars of Curator and its logger. Their manifests name the other jars that they need.
const CLASS_PATH: &str = "/usr/share/java/curator-recipes.jar:/usr/share/java/slf4j-simple.jar";

/// JVM flags for a fast start.
const JAVA: [&str; 3] = ["-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"];

/// Settings for an ensemble of one, which counts leader epochs as larger ones do.
const SETTINGS: &str = "standaloneEnabled=false\ntickTime=500\ninitLimit=20\n\
                        maxSessionTimeout=60000\n";

/// A running server, and the clients that have its locks.
pub struct Zookeeper {
    server: Server,
    secure_port: u16,
    clients: Clients,
}

/// The Java process that runs the test's Curator clients.
struct Clients {
    child: Child,
    orders: ChildStdin,
    answers: BufReader<ChildStdout>,
}

/// A Curator client that holds a ZooKeeper lock in a test.
#[derive(Clone, Debug)]
pub struct Holder {
    name: String,
    pub ticket: String,
}

impl Zookeeper {
    pub fn start() -> Zookeeper {
        Zookeeper::start_with("", None)
    }

    /// Starts a server with further settings, and a user (`name:password`) that may only read the
    /// locks.
    pub fn start_with(settings: &str, reader: Option<&str>) -> Zookeeper {
        let secure_port = free_ports(1).unwrap()[0];
        let settings = settings.replace("SECURE_PORT", &secure_port.to_string());
        let started = zookeeper::start(1, &JAVA, &format!("{SETTINGS}{settings}"));
        let mut servers = started.unwrap_or_else(|error| panic!("{error}"));
        let server = servers.remove(0);
        Zookeeper {
            clients: Clients::start(&server.address(), reader),
            server,
            secure_port,
        }
    }

    /// Restarts the stopped server on the same ports and data.
    pub fn run(&mut self) {
        self.server.run().unwrap();
    }

    pub fn stop(&mut self) {
        self.server.crash();
    }

    /// Returns the server's data directory.
    pub fn data(&self) -> PathBuf {
        self.server.directory().join("data")
    }

    /// Erases ZooKeeper's data, as if a backup from before all locks were restored.
    pub fn roll_back(&mut self) {
        self.stop();
        std::fs::remove_dir_all(self.data().join("version-2")).unwrap();
        self.run();
    }

    pub fn address(&self) -> String {
        self.server.address()
    }

    /// Returns the TLS port, if the settings enable it.
    pub fn secure_port(&self) -> u16 {
        self.secure_port
    }

    /// Changes a gateway's configuration to use this ZooKeeper instead of a cell.
    pub fn in_place_of_cell(&self, settings: GatewayConfig) -> GatewayConfig {
        let settings = settings.without("cell").set("locks.service", "zookeeper");
        settings.set("locks.endpoints", vec![self.address()])
    }

    /// Starts a gateway process whose locks are in this ZooKeeper.
    pub fn serve(&self, settings: GatewayConfig, dir: impl AsRef<Path>) -> GatewayProcess {
        start_gateway(&self.in_place_of_cell(settings).write(dir))
    }

    /// Has a new client wait for a lock.
    pub fn want(&mut self, client: &str, lock: &str) {
        self.clients.tell(&format!("want {client} /{lock}"));
    }

    /// Waits until a client has its lock.
    pub fn granted(&mut self, client: &str) -> Holder {
        let answer = self.clients.hear();
        let ticket = answer.strip_prefix(&format!("{client} "));
        let ticket = ticket.filter(|ticket| ticket.starts_with("zookeeper:"));
        Holder {
            name: client.to_owned(),
            ticket: ticket
                .unwrap_or_else(|| panic!("{client}: {answer}"))
                .to_owned(),
        }
    }

    /// Takes a lock that is free.
    pub fn lock(&mut self, client: &str, lock: &str) -> Holder {
        self.want(client, lock);
        self.granted(client)
    }

    /// Returns the tickets of a lock's holder and waiters, in queue order.
    pub fn queue(&mut self, lock: &str) -> Vec<String> {
        self.clients.tell(&format!("queue /{lock}"));
        let answer = self.clients.hear();
        answer.split_whitespace().map(str::to_owned).collect()
    }

    /// Deletes the znode of a lock that no client wants, so that its sequence numbers restart.
    pub fn forget(&mut self, lock: &str) {
        self.clients.tell(&format!("delete /{lock}"));
        assert_eq!(self.clients.hear(), "deleted");
    }

    /// Ends a holder's session, as if it had timed out.
    pub fn expire(&mut self, holder: &Holder) {
        self.clients.tell(&format!("end {}", holder.name));
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        // Ignore a failure to kill the child process, which may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Holder {
    /// Returns the holder's token.
    pub fn czxid(&self) -> u64 {
        self.ticket.rsplit_once(':').unwrap().1.parse().unwrap()
    }
}

impl Clients {
    fn start(server: &str, reader: Option<&str>) -> Clients {
        let program = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/drivers/java/Locks.java");
        let mut child = Command::new("java")
            .args(JAVA)
            .arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=error")
            .args(["-cp", CLASS_PATH, program])
            .env("ZOOKEEPER", server)
            .envs(reader.map(|reader| ("READER", reader)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("Java is needed: run `cargo xtask peers`");
        Clients {
            orders: child.stdin.take().unwrap(),
            answers: BufReader::new(child.stdout.take().unwrap()),
            child,
        }
    }

    fn tell(&mut self, order: &str) {
        writeln!(self.orders, "{order}").unwrap();
    }

    fn hear(&mut self) -> String {
        let mut answer = String::new();
        let length = self.answers.read_line(&mut answer).unwrap();
        assert!(length > 0, "Curator's program has ended: see above");
        answer.trim_end().to_owned()
    }
}
