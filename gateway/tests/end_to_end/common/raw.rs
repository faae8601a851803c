//! A client of PostgreSQL's protocol that sends exactly the bytes it is told to.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Bed;

pub fn msg(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = vec![kind];
    bytes.extend_from_slice(&(body.len() as u32 + 4).to_be_bytes());
    bytes.extend_from_slice(body);
    bytes
}

pub fn query(sql: &str) -> Vec<u8> {
    msg(b'Q', format!("{sql}\0").as_bytes())
}

pub fn parse(name: &str, sql: &str) -> Vec<u8> {
    msg(b'P', format!("{name}\0{sql}\0\0\0").as_bytes())
}

pub fn bind(name: &str) -> Vec<u8> {
    msg(b'B', format!("\0{name}\0\0\0\0\0\0\0").as_bytes())
}

pub fn bind_values(name: &str, values: &[&str]) -> Vec<u8> {
    let mut body = format!("\0{name}\0\0\0").into_bytes();
    body.extend(u16::try_from(values.len()).unwrap().to_be_bytes());
    for value in values {
        body.extend(u32::try_from(value.len()).unwrap().to_be_bytes());
        body.extend(value.as_bytes());
    }
    msg(b'B', &[&body, &b"\0\0"[..]].concat())
}

pub fn execute() -> Vec<u8> {
    msg(b'E', b"\0\0\0\0\0")
}

pub fn sync() -> Vec<u8> {
    msg(b'S', b"")
}

/// Parse, Bind and Execute of a statement, without a Sync.
pub fn pbe(sql: &str) -> Vec<u8> {
    [parse("", sql), bind(""), execute()].concat()
}

/// Builds Parse, Bind, Execute and Sync of a statement with parameters.
pub fn bound(sql: &str, values: &[&str]) -> Vec<u8> {
    [parse("", sql), bind_values("", values), execute(), sync()].concat()
}

/// Builds a unit of the extended protocol, which runs the statements before one Sync.
pub fn unit(statements: &[&str]) -> Vec<u8> {
    statements
        .iter()
        .flat_map(|sql| pbe(sql))
        .chain(sync())
        .collect()
}

/// Builds a unit for each statement.
pub fn units(statements: &[&str]) -> Vec<u8> {
    statements.iter().flat_map(|sql| unit(&[sql])).collect()
}

/// Builds a Query for each statement.
pub fn queries(statements: &[&str]) -> Vec<u8> {
    statements.iter().flat_map(|sql| query(sql)).collect()
}

impl Bed {
    /// Logs in to the test's database with further start-up parameters, or returns the refusal.
    pub async fn raw_login(
        &self,
        address: SocketAddr,
        user: &str,
        further: &[(&str, &str)],
    ) -> Result<Raw, String> {
        let login = [("user", user), ("database", &self.database)];
        Raw::try_connect(address, &[&login[..], further].concat()).await
    }
}

pub struct Raw {
    stream: TcpStream,
    buffer: Vec<u8>,
    pub pid: i32,
    pub key: Vec<u8>,
}

impl Raw {
    pub async fn connect(address: SocketAddr, parameters: &[(&str, &str)]) -> Raw {
        Raw::try_connect(address, parameters)
            .await
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Connects, or returns the server's error message.
    pub async fn try_connect(
        address: SocketAddr,
        parameters: &[(&str, &str)],
    ) -> Result<Raw, String> {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut body = 196_608_u32.to_be_bytes().to_vec();
        for (name, value) in parameters {
            body.extend_from_slice(format!("{name}\0{value}\0").as_bytes());
        }
        body.push(0);
        let mut packet = (body.len() as u32 + 4).to_be_bytes().to_vec();
        packet.extend_from_slice(&body);
        stream.write_all(&packet).await.unwrap();
        let mut raw = Raw {
            stream,
            buffer: Vec::new(),
            pid: 0,
            key: Vec::new(),
        };
        loop {
            match raw.receive().await {
                Some((b'K', body)) => {
                    raw.pid = i32::from_be_bytes(body[..4].try_into().unwrap());
                    raw.key = body;
                }
                Some((b'E', body)) => return Err(error_text(&body)),
                Some((b'Z', _)) => return Ok(raw),
                Some(_) => {}
                None => return Err("closed".into()),
            }
        }
    }

    pub async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Sends bytes, and returns whether the other side accepted them.
    pub async fn try_send(&mut self, bytes: &[u8]) -> bool {
        self.stream.write_all(bytes).await.is_ok()
    }

    /// Reads the next PostgreSQL message, or returns `None` if the other side has closed the
    /// connection.
    pub async fn receive(&mut self) -> Option<(u8, Vec<u8>)> {
        let work = async {
            loop {
                if self.buffer.len() >= 5 {
                    let length = u32::from_be_bytes(self.buffer[1..5].try_into().unwrap());
                    let total = length as usize + 1;
                    if self.buffer.len() >= total {
                        let message = self.buffer[5..total].to_vec();
                        let kind = self.buffer[0];
                        self.buffer.drain(..total);
                        return Some((kind, message));
                    }
                }
                match self.stream.read_buf(&mut self.buffer).await {
                    Ok(0) | Err(_) => return None,
                    Ok(_) => {}
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(30), work)
            .await
            .expect("no message in 30 s")
    }

    /// Reads up to the `ready`-th ReadyForQuery, and returns the messages as text.
    pub async fn until(&mut self, ready: usize) -> Vec<String> {
        let mut said = Vec::new();
        let mut count = 0;
        while count < ready {
            let Some((kind, body)) = self.receive().await else {
                said.push("closed".into());
                break;
            };
            count += usize::from(kind == b'Z');
            said.push(in_words(kind, &body));
        }
        said
    }

    pub async fn ask(&mut self, sql: &str) -> Vec<String> {
        self.send(&query(sql)).await;
        self.until(1).await
    }

    /// Sends bytes, and returns only the errors and command tags of the response.
    pub async fn outcome(&mut self, bytes: &[u8], ready: usize) -> Vec<String> {
        self.send(bytes).await;
        let mut said = self.until(ready).await;
        said.retain(|word| {
            word.starts_with("FN")
                || word.starts_with("error")
                || word.starts_with("done")
                || word == "closed"
        });
        said
    }

    /// Sends the statements at once, each as a Query, and returns their errors and command tags.
    pub async fn say(&mut self, statements: &[&str]) -> Vec<String> {
        self.outcome(&queries(statements), statements.len()).await
    }

    /// Runs one statement after the other, and returns the SQLSTATE of each, or `ok`.
    pub async fn run(&mut self, statements: &[&str]) -> String {
        let mut outcomes = Vec::new();
        for statement in statements {
            let said = self.outcome(&query(statement), 1).await;
            let last = said.last().unwrap().trim_start_matches("error ");
            outcomes.push(match last.starts_with("done") {
                true => "ok".to_owned(),
                false => last.chars().take(5).collect(),
            });
        }
        outcomes.join(" ")
    }

    /// Runs a script, and describes its end as [`super::attempt`] does.
    pub async fn attempt(&mut self, sql: &str) -> String {
        self.try_send(&query(sql)).await;
        let said = self.outcome(b"", 1).await;
        let failure = said.iter().find(|word| !word.starts_with("done"));
        match failure.map(|word| &word.trim_start_matches("error ")[..5]) {
            None => "ok".into(),
            Some("57P01" | "close") => "ended".into(),
            Some(code) => code.into(),
        }
    }

    /// Builds the request that cancels this client's statement.
    pub fn cancel_request(&self) -> Vec<u8> {
        let mut request = (8 + self.key.len() as u32).to_be_bytes().to_vec();
        request.extend_from_slice(&80_877_102_u32.to_be_bytes());
        request.extend_from_slice(&self.key);
        request
    }

    /// Returns the client's underlying TCP stream.
    pub fn into_stream(self) -> TcpStream {
        self.stream
    }
}

fn error_text(body: &[u8]) -> String {
    let field = |wanted: u8| {
        body.split(|&b| b == 0)
            .find(|field| field.first() == Some(&wanted))
            .map(|field| String::from_utf8_lossy(&field[1..]).into_owned())
            .unwrap_or_default()
    };
    let code = field(b'C');
    if code.starts_with("FN") {
        format!("{code} {}", field(b'M'))
    } else {
        format!("error {code} {}", field(b'M'))
    }
}

fn in_words(kind: u8, body: &[u8]) -> String {
    let text = || String::from_utf8_lossy(body.strip_suffix(b"\0").unwrap_or(body)).into_owned();
    match kind {
        b'Z' => format!("ready {}", text()),
        b'C' => format!("done {}", text()),
        b'E' => error_text(body),
        b'D' => format!("row {}", text()),
        other => char::from(other).to_string(),
    }
}
