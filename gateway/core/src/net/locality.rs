//! Tells the gateway's own machine from others. A server sees only the gateway's address, so the
//! gateway must not lend the server's trust in that address to the network.

use std::net::IpAddr;

use super::listen::Peer;
use super::wire::Wire;

/// The reason to refuse a remote client that has given no proof, and the remedies.
pub const UNPROVEN: &str = "the gateway refuses a client from another machine that the \
                                   server accepts without a password";
pub const UNPROVEN_REMEDY: &str = "Make the server demand a password of this user from the \
                                          gateway, or run a gateway on the client's machine.";

/// Whether a client is on another machine. `peer` may come from a PROXY header.
pub fn is_remote(client: &Wire, peer: Peer) -> bool {
    let (Some(stream), Peer::Tcp(named)) = (client.tcp(), peer) else {
        return false;
    };
    match (stream.local_addr(), stream.peer_addr()) {
        (Ok(own), Ok(sender)) => !are_local(own.ip(), [sender.ip(), named.ip()]),
        _ => true,
    }
}

/// Whether the connection's sender and the client that it names are both on the machine of `own`.
/// A loopback address in a remote balancer's header means the balancer's machine.
fn are_local(own: IpAddr, sources: [IpAddr; 2]) -> bool {
    let is_local = |source: IpAddr| source.is_loopback() || source == own.to_canonical();
    sources.iter().map(IpAddr::to_canonical).all(is_local)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_local_only_if_its_proxy_is_too() {
        for (own, sender, named, is_local) in [
            ("127.0.0.1", "127.0.0.2", "127.0.0.2", true),
            ("::ffff:127.0.0.1", "::ffff:127.0.0.2", "::1", true),
            ("::ffff:192.0.2.1", "::ffff:192.0.2.1", "192.0.2.1", true),
            ("192.0.2.1", "192.0.2.7", "192.0.2.7", false),
            ("127.0.0.1", "127.0.0.1", "192.0.2.7", false),
            ("192.0.2.1", "192.0.2.7", "127.0.0.1", false),
        ] {
            let [own, sender, named] = [own, sender, named].map(|it| it.parse().unwrap());
            assert_eq!(
                are_local(own, [sender, named]),
                is_local,
                "{sender} {named}"
            );
        }
    }
}
