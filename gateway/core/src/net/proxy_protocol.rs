//! Reads the header of HAProxy's PROXY protocol, versions 1 and 2, in which a load balancer names
//! the client that it connects for. Reads no byte beyond the header.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::io::{AsyncRead, AsyncReadExt};

const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";

/// Longest header of version 1 according to the specification, bytes.
const V1_BYTES_MAX: usize = 107;

/// Returns the client's address, or `None` if the balancer names none, as in its health checks.
pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    // Read only five bytes at first. That is less than the first message of any protocol, so a
    // missing PROXY header is noticed at once.
    let mut header = vec![0; 5];
    stream.read_exact(&mut header).await?;
    if header == b"PROXY" {
        while !header.ends_with(b"\r\n") && header.len() < V1_BYTES_MAX {
            header.push(stream.read_u8().await?);
        }
        return version_1(&header).ok_or_else(malformed);
    }
    if !V2_SIGNATURE.starts_with(&header) {
        let text = "the connection does not begin with a PROXY header";
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let mut rest = [0; 11];
    stream.read_exact(&mut rest).await?;
    let [signature @ .., command, family, high, low] = rest;
    if !V2_SIGNATURE.ends_with(&signature) {
        return Err(malformed());
    }
    let mut body = vec![0; usize::from(u16::from_be_bytes([high, low]))];
    stream.read_exact(&mut body).await?;
    version_2(command, family, &body).ok_or_else(malformed)
}

fn version_1(line: &[u8]) -> Option<Option<SocketAddr>> {
    let line = std::str::from_utf8(line).ok()?.strip_suffix("\r\n")?;
    match line.split(' ').collect::<Vec<_>>().as_slice() {
        ["PROXY", "UNKNOWN", ..] => Some(None),
        ["PROXY", "TCP4" | "TCP6", source, _, port, _] => Some(Some(SocketAddr::new(
            source.parse().ok()?,
            port.parse().ok()?,
        ))),
        _ => None,
    }
}

fn version_2(command: u8, family: u8, body: &[u8]) -> Option<Option<SocketAddr>> {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    const TCP_V4: u8 = 0x11;
    const TCP_V6: u8 = 0x21;
    match (command, family) {
        (PROXY, TCP_V4) => source::<4>(body).map(Some),
        (PROXY, TCP_V6) => source::<16>(body).map(Some),
        (LOCAL | PROXY, _) => Some(None),
        _ => None,
    }
}

/// Extracts the client's address from the body of a version 2 header, which has both addresses,
/// then both ports, then extensions.
fn source<const N: usize>(body: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let (address, rest) = body.split_first_chunk::<N>()?;
    let [high, low, _, _] = *rest.get(N..)?.first_chunk::<4>()?;
    let port = u16::from_be_bytes([high, low]);
    Some(SocketAddr::new(IpAddr::from(*address), port))
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the PROXY header is malformed")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
        let length = u16::try_from(body.len()).unwrap().to_be_bytes();
        [&V2_SIGNATURE[..], &[command, family], &length, body].concat()
    }

    #[tokio::test]
    async fn a_header_names_the_client_and_leaves_the_rest() {
        let v4 = [192, 0, 2, 7, 192, 0, 2, 1, 0, 9, 0, 80, 4, 0, 0];
        let v6 = [&[0; 15][..], &[1], &[0; 16], &[0, 9, 0, 80]].concat();
        for (header, client) in [
            (
                b"PROXY TCP4 192.0.2.7 192.0.2.1 9 80\r\n".to_vec(),
                Some("192.0.2.7:9"),
            ),
            (b"PROXY TCP6 ::1 ::2 9 80\r\n".to_vec(), Some("[::1]:9")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (v2(0x21, 0x11, &v4), Some("192.0.2.7:9")),
            (v2(0x21, 0x21, &v6), Some("[::1]:9")),
            (v2(0x20, 0, &[]), None),
        ] {
            let bytes = [&header[..], b"rest"].concat();
            let mut stream = &bytes[..];
            let found = read(&mut stream).await.unwrap();
            assert_eq!(found, client.map(|client| client.parse().unwrap()));
            assert_eq!(stream, b"rest");
            for end in 0..header.len() {
                assert!(read(&mut &header[..end]).await.is_err());
            }
        }
    }

    #[tokio::test]
    async fn a_missing_or_malformed_header_is_refused() {
        for header in [
            b"\0\0\0\x08\x04\xd2\x16\x2f".to_vec(),
            b"PROXY TCP4 nobody 192.0.2.1 9 80\r\n".to_vec(),
            [&b"PROXY UNKNOWN "[..], &[b'x'; 200], b"\r\n"].concat(),
            v2(0x21, 0x11, &[1, 2, 3]),
            v2(0x31, 0x11, &[0; 12]),
        ] {
            let error = read(&mut &header[..]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
