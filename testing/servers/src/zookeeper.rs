//! Private servers of one ZooKeeper ensemble, by the jars of Debian's package `zookeeper` (or
//! `libzookeeper-java` and any Java). The JVM is started directly, because the package's scripts
//! require the package's user.

use std::fs;
use std::path::Path;

use crate::server::{Home, Server, ServerError, Sign, at_free_ports, find, start_all};

/// The server's jar. Its manifest names the other jars that it needs.
const JAR: &str = "/usr/share/java/zookeeper.jar";

/// The server's jar, a logging backend, and a jar for TLS that the manifest omits.
const CLASS_PATH: &str = "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar:\
                          /usr/share/java/netty-codec.jar";

const MAIN: &str = "org.apache.zookeeper.server.quorum.QuorumPeerMain";

/// The settings of ZooKeeper's sample configuration: a follower abandons its leader after 5 ticks
/// of 2 s, and a session lasts 2 to 20 ticks.
const SETTINGS: &str = "tickTime=2000\ninitLimit=10\nsyncLimit=5\n\
                        clientPortAddress=127.0.0.1\nmaxClientCnxns=0\nadmin.enableServer=false\n";

/// Starts an ensemble with default durability.
///
/// `java` are JVM options. `settings` are lines of `zoo.cfg`, which override the built-in settings.
///
/// # Errors
/// [`ServerError`], if ZooKeeper is not installed or does not start.
pub fn start(servers: usize, java: &[&str], settings: &str) -> Result<Vec<Server>, ServerError> {
    let program = find("java", "ZooKeeper", "zookeeper")?;
    if !Path::new(JAR).is_file() {
        return Err(ServerError::NotInstalled {
            server: "ZooKeeper",
            package: "zookeeper",
        });
    }
    at_free_ports(3 * servers, |ports| {
        let (clients, others) = ports.split_at(servers);
        let (followers, elections) = others.split_at(servers);
        let mut ensemble = String::new();
        for (server, (follow, elect)) in followers.iter().zip(elections).enumerate() {
            ensemble += &format!("server.{}=127.0.0.1:{follow}:{elect}\n", server + 1);
        }
        let mut nodes = Vec::new();
        for (server, &port) in clients.iter().enumerate() {
            let home = Home::new("zookeeper")?;
            let data = home.path().join("data");
            fs::create_dir(&data)?;
            fs::write(data.join("myid"), format!("{}\n", server + 1))?;
            let text = format!(
                "{SETTINGS}dataDir={}\nclientPort={port}\n{ensemble}{settings}",
                data.display()
            );
            let config = home.path().join("zoo.cfg");
            fs::write(&config, text)?;
            let mut command = home.command(&program);
            command.arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=warn");
            command
                .args(java)
                .args(["-cp", CLASS_PATH, MAIN])
                .arg(config);
            let sign = Sign::Answer {
                port,
                question: "srvr",
                words: "Mode: ",
            };
            nodes.push(Server::new("zookeeper", home, port, command, sign));
        }
        start_all(nodes)
    })
}
