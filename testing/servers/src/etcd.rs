//! A private etcd cluster, using Debian's package `etcd-server` or another `etcd` on the `PATH`.

use crate::server::{Home, Server, ServerError, Sign, at_free_ports, find, start_all};

/// Starts a cluster with default durability. `scheme` is that of the client URLs; `https` needs
/// further `flags`.
///
/// # Errors
/// [`ServerError`], if etcd is not installed or does not start.
pub fn start(members: usize, scheme: &str, flags: &[&str]) -> Result<Vec<Server>, ServerError> {
    let program = find("etcd", "etcd", "etcd-server")?;
    at_free_ports(3 * members, |ports| {
        let (clients, others) = ports.split_at(members);
        let (peers, health) = others.split_at(members);
        let peer = |(member, port)| format!("member-{member}=http://127.0.0.1:{port}");
        let cluster: Vec<String> = peers.iter().enumerate().map(peer).collect();
        let mut nodes = Vec::new();
        for member in 0..members {
            let client = format!("{scheme}://127.0.0.1:{}", clients[member]);
            let peer = format!("http://127.0.0.1:{}", peers[member]);
            let home = Home::new("etcd")?;
            let mut command = home.command(&program);
            command
                .args(["--data-dir=data", "--logger=zap", "--log-level=warn"])
                .arg(format!("--name=member-{member}"))
                .arg(format!("--listen-client-urls={client}"))
                .arg(format!("--advertise-client-urls={client}"))
                .arg(format!("--listen-peer-urls={peer}"))
                .arg(format!("--initial-advertise-peer-urls={peer}"))
                .arg(format!("--initial-cluster={}", cluster.join(",")))
                // The metrics listener needs neither TLS nor a client certificate.
                .arg(format!(
                    "--listen-metrics-urls=http://127.0.0.1:{}",
                    health[member]
                ))
                .args(flags);
            // A member is healthy once it has a leader that answers.
            let sign = Sign::Answer {
                port: health[member],
                question: "GET /health HTTP/1.0\r\n\r\n",
                words: "\"true\"",
            };
            nodes.push(Server::new("etcd", home, clients[member], command, sign));
        }
        start_all(nodes)
    })
}
