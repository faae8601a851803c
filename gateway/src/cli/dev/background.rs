//! `gateway dev --background` and `--stop`. A background gateway listens behind a forwarder, which
//! lets `gateway drill` delay a job's traffic without any hook in the relay.

use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};

use gateway_core::config::Config;
use gateway_core::net::tasks;
use gateway_core::process::{self, Ends};
use rustix::process::{Pid, Signal, getpid, kill_process, setsid};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream, lookup_host};

use super::database::Database;
use super::directory::{self, DRILL_SOCKET, LOG, Server, State};
use super::{control, failed, handshake};
use crate::cli::{CONFIG, Failure, UNREACHABLE, output, runtime};

/// Runs this command again in a process of its own, and returns when that process serves clients.
pub(super) fn start(listen: SocketAddr) -> Result<(), Failure> {
    // Behind the forwarder, the gateway would take remote clients for local ones.
    if !listen.ip().is_loopback() {
        return Err(cannot_start("--listen must be a loopback address"));
    }
    let mut child = Command::new(std::env::current_exe().map_err(cannot_start)?)
        .args(std::env::args_os().skip(1))
        .arg("--detached")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(directory::create().map_err(cannot_start)?)
        .spawn()
        .map_err(cannot_start)?;
    let stdout = child.stdout.take().map(BufReader::new);
    let mut lines = stdout
        .into_iter()
        .flat_map(|it| it.lines())
        .map_while(Result::ok);
    let ready = lines.find(|line| line.starts_with("listening on "));
    // Log records begin with their time. The other lines are messages for the user.
    let log = std::fs::read_to_string(LOG).unwrap_or_default();
    let messages = log.lines().filter(|it| !it.starts_with(char::is_numeric));
    messages.for_each(output::warn);
    let Some(ready) = ready else {
        let code = child.wait().map_err(failed)?.code();
        directory::remove().map_err(failed)?;
        return Err(Failure {
            code: code
                .and_then(|it| it.try_into().ok())
                .unwrap_or(UNREACHABLE),
            message: "the gateway was not started".into(),
        });
    };
    output::say(format_args!(
        "{ready}\nprograms in this directory find the lock service through ./client.toml\n\
         the log is {LOG}; to stop, run `gateway dev --stop` here"
    ));
    for name in ["LOCKD_CONFIG", "LOCKD_IDENTITY"] {
        if std::env::var_os(name).is_some_and(|it| !it.is_empty()) {
            output::warn(format_args!(
                "note: {name} is set, and takes precedence over ./client.toml"
            ));
        }
    }
    Ok(())
}

/// Ends the background gateway of this directory, and removes its files.
pub(super) fn stop() -> Result<(), Failure> {
    let running = State::read().and_then(|state| Some((Pid::from_raw(state.pid)?, state.server)));
    let message = match running {
        Some((pid, server)) => {
            kill_process(pid, Signal::TERM).map_err(failed)?;
            let flag = match server {
                Server::Postgres => "--postgres",
                Server::Mysql => "--mysql",
            };
            format!(
                "stopped; `gateway dev {flag} URL --uninstall` cleans up the database\n\
                 without --data, the next start creates a new cell, so restart your programs too"
            )
        }
        None if directory::is_in_use() => {
            return Err(failed(format!(
                "the gateway is still starting; read {LOG}, and try again"
            )));
        }
        None => "no gateway runs in this directory".to_owned(),
    };
    directory::remove().map_err(failed)?;
    output::say(message);
    Ok(())
}

/// Takes the address for clients. This comes first, so that a conflict leaves the database alone.
pub(super) fn listen(address: SocketAddr) -> Result<std::net::TcpListener, Failure> {
    std::net::TcpListener::bind(address).map_err(|error| {
        cannot_start(format!(
            "{address}: {error}; choose another address with --listen"
        ))
    })
}

/// Serves the clients of `listener` until SIGTERM or SIGINT.
pub(super) fn serve(
    listener: std::net::TcpListener,
    config: &Config,
    database: &Database,
    client_config: &Path,
    operator_config: &Path,
) -> Result<(), Failure> {
    lockd_runtime::open_files::raise_limit();
    listener.set_nonblocking(true).map_err(failed)?;
    runtime()?.block_on(async {
        let mut ends = Ends::new().map_err(failed)?;
        let listener = TcpListener::from_std(listener).map_err(failed)?;
        let requests = UnixListener::bind(control::SOCKET).map_err(failed)?;
        let listen = listener.local_addr().map_err(failed)?;
        let (inner, mut serving) = Box::pin(process::bind_behind(config, Some(listen))).await?;
        let (server, host, database_port) = match database {
            Database::Postgres(server) => (Server::Postgres, &server.host, server.port),
            Database::Mysql(server) => (Server::Mysql, &server.host, server.port),
        };
        let state = State {
            pid: getpid().as_raw_pid(),
            listen,
            inner: inner.to_string().parse().map_err(failed)?,
            database_port,
            server,
            database_addresses: addresses(host).await,
            operator_config: operator_config.to_owned(),
        };
        state.publish(client_config).map_err(failed)?;
        // Leave the terminal only now, so that Ctrl-C can still abort the start.
        setsid().map_err(failed)?;
        output::say(format_args!("listening on {}", state.listen));
        loop {
            tokio::select! {
                Ok((client, _)) = listener.accept() => {
                    tasks::spawn(forward(client, state.inner, server));
                }
                Ok((drill, _)) = requests.accept() => {
                    tasks::spawn(control::serve(drill, state.inner, database.clone()));
                }
                () = &mut serving => return Ok(()),
                () = ends.next() => return Ok(()),
            }
        }
    })
}

/// Connects a client to the drill if it belongs to the drill's job, and otherwise to the gateway.
async fn forward(
    mut client: TcpStream,
    gateway: SocketAddr,
    server: Server,
) -> io::Result<(u64, u64)> {
    client.set_nodelay(true)?;
    let drill = UnixStream::connect(DRILL_SOCKET).await;
    let is_drilling = drill.is_ok();
    if let Ok(mut drill) = drill
        && drill.write_u16(client.peer_addr()?.port()).await.is_ok()
        && drill.read_u8().await.is_ok()
    {
        return copy_bidirectional(&mut client, &mut drill).await;
    }
    let mut gateway = TcpStream::connect(gateway).await?;
    gateway.set_nodelay(true)?;
    if is_drilling
        && matches!(server, Server::Postgres)
        && !handshake::relay_authentication(&mut client, &mut gateway).await?
    {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    copy_bidirectional(&mut client, &mut gateway).await
}

/// Resolves the database's host, which may be the directory of a Unix socket.
async fn addresses(host: &str) -> Vec<IpAddr> {
    let host = if host.starts_with('/') {
        "localhost"
    } else {
        host
    };
    let found = lookup_host((host, 0)).await.into_iter().flatten();
    found.map(|it| it.ip().to_canonical()).collect()
}

fn cannot_start(reason: impl std::fmt::Display) -> Failure {
    Failure {
        code: CONFIG,
        message: format!("cannot start in the background: {reason}"),
    }
}
