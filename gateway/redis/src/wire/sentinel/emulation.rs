//! Answers a client that takes the gateway for a Sentinel. The gateway names itself as the primary,
//! and names no replicas and no other Sentinels, so the client never learns a way around it. Pure.

use gateway_core::config::Endpoint;

use crate::wire::resp;

/// The state of the Sentinel emulation for one client's connection.
pub(crate) struct Emulation {
    master: String,
    /// The address that the gateway announces to Sentinel clients. Unknown on a Unix socket, unless
    /// it is configured.
    address: Option<Endpoint>,
    /// The client has switched to RESP3 with a `HELLO 3` that the gateway answered itself.
    is_resp3: bool,
    subscriptions: usize,
}

impl Emulation {
    pub(crate) fn new(master: &str, address: Option<Endpoint>) -> Emulation {
        Emulation {
            master: master.to_owned(),
            address,
            is_resp3: false,
            subscriptions: 0,
        }
    }

    /// Returns the reply to a command. `is_resp3` tells whether the server has accepted `HELLO 3`.
    pub(crate) fn answer(&mut self, words: &[String], is_resp3: bool) -> Vec<u8> {
        self.is_resp3 |= is_resp3;
        let (name, arguments) = match words.split_first() {
            Some((name, arguments)) => (name.to_ascii_lowercase(), arguments),
            None => (String::new(), words),
        };
        let reply = match (name.as_str(), arguments) {
            ("sentinel", [question, rest @ ..]) => {
                self.sentinel(&question.to_ascii_lowercase(), rest.first())
            }
            ("hello", _) => {
                self.is_resp3 = arguments.first().map_or(self.is_resp3, |it| it == "3");
                self.hello()
            }
            ("ping", _) if self.subscriptions > 0 && !self.is_resp3 => list(&["pong", ""]),
            ("ping", _) => "+PONG\r\n".into(),
            ("client", _) => "+OK\r\n".into(),
            // No event is ever published, because the announced address does not change.
            ("subscribe" | "psubscribe", [_, ..]) => {
                let confirm = |channel: &String| self.subscribe(&name, channel);
                arguments.iter().map(confirm).collect()
            }
            _ => return resp::line('-', "ERR wrong number of arguments"),
        };
        reply.into_bytes()
    }

    fn sentinel(&self, question: &str, master: Option<&String>) -> String {
        let Some(address) = &self.address else {
            return "-ERR the gateway has no address to announce: set redis.announce\r\n".into();
        };
        let port = address.port.to_string();
        let state = [
            ("name", self.master.as_str()),
            ("ip", address.host.as_str()),
            ("port", port.as_str()),
            ("flags", "master"),
            ("num-slaves", "0"),
            ("num-other-sentinels", "0"),
            ("quorum", "1"),
        ];
        let state = self.map(state.map(|(name, value)| (name, bulk(value))));
        match (question, master == Some(&self.master)) {
            ("masters", _) => format!("*1\r\n{state}"),
            ("master", true) => state,
            ("get-master-addr-by-name", true) => list(&[&address.host, &port]),
            ("get-master-addr-by-name", false) if self.is_resp3 => "_\r\n".into(),
            ("get-master-addr-by-name", false) => "*-1\r\n".into(),
            ("replicas" | "slaves" | "sentinels", true) => list(&[]),
            ("master" | "replicas" | "slaves" | "sentinels", false) => {
                "-ERR No such master with that name\r\n".into()
            }
            _ => {
                "-ERR the gateway answers only the SENTINEL commands that find a primary\r\n".into()
            }
        }
    }

    fn hello(&self) -> String {
        let protocol = if self.is_resp3 { 3 } else { 2 };
        self.map([
            ("server", bulk("redis")),
            // Report the oldest Redis version that the fence supports.
            ("version", bulk("7.0.0")),
            ("proto", format!(":{protocol}\r\n")),
            ("id", ":0\r\n".into()),
            ("mode", bulk("sentinel")),
            ("modules", list(&[])),
        ])
    }

    fn subscribe(&mut self, kind: &str, channel: &str) -> String {
        self.subscriptions = self.subscriptions.saturating_add(1);
        let header = if self.is_resp3 { '>' } else { '*' };
        let (kind, channel, count) = (bulk(kind), bulk(channel), self.subscriptions);
        format!("{header}3\r\n{kind}{channel}:{count}\r\n")
    }

    /// Encodes a map whose values are encoded already.
    fn map<const N: usize>(&self, entries: [(&str, String); N]) -> String {
        let header = match self.is_resp3 {
            true => format!("%{N}\r\n"),
            false => format!("*{}\r\n", 2 * N),
        };
        header + &entries.map(|(name, value)| bulk(name) + &value).concat()
    }
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn list(texts: &[&str]) -> String {
    let items: String = texts.iter().map(|text| bulk(text)).collect();
    format!("*{}\r\n{items}", texts.len())
}
