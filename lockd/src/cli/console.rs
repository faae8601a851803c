//! The cell in a browser, served by `lockd console` or at a node's address for monitoring.
//!
//! The console is an ordinary client: its identity limits the data that it shows, and breaking
//! locks needs an operator's identity, which a `gateway dev` offers for its own cell. Each request
//! needs the key in the page's URL, which other users of the machine and pages of other sites do
//! not have.

mod dev;
mod fencing;
mod gateways;
mod jobs;
mod listings;
mod locks;
mod sessions;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use hyper::{Method, Request, Response, StatusCode};
use lockd_client::Client;
use lockd_protocol::Token;
use lockd_runtime::files;
use lockd_runtime::listen::{Address, Listener};
use lockd_runtime::monitoring::{self, Answering, Page, Site};
use lockd_server::node::config::NodeConfig;
use ring::digest::{Digest, SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::agent::local;
use super::break_lock::Break;
use super::config::ConfigArgs;
use super::exit::{self, Failure};
use super::{output, run_async, status};
use crate::limits::{
    CONSOLE_ANSWER_TIME_MAX, CONSOLE_KEY_CHARS_MIN, CONSOLE_QUESTIONS_MAX,
    CONSOLE_REQUEST_BYTES_MAX,
};

const PAGE: &str = include_str!("console/page.html");

/// Content security policy: the page loads nothing external, and no other page may frame it.
const POLICY: &str = "default-src 'none'; connect-src 'self'; frame-ancestors 'none'; \
                      script-src 'unsafe-inline'; style-src 'unsafe-inline'";

/// Shows in a browser the jobs' runs, each lock's holder, and who was fenced out
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Where the console listens: a local address of this machine
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0", value_parser = local)]
    listen: Address,
    /// The `metrics` address of a gateway, from its gateway.toml. The console then shows which
    /// tokens its database has admitted, and which holders were fenced out; may be repeated. By
    /// default, the console asks the `gateway dev` that has written the client's configuration
    #[arg(long = "gateway", value_name = "ADDRESS", value_parser = anywhere)]
    gateways: Vec<Address>,
    #[command(flatten)]
    config: ConfigArgs,
}

fn anywhere(text: &str) -> Result<Address, String> {
    Address::parse(Path::new("."), text)
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    lockd_runtime::open_files::raise_limit();
    run_async(async {
        let mut terminate = signal(SignalKind::terminate()).map_err(Failure::other)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(Failure::other)?;
        let mut random = [0; 16];
        let drawn = SystemRandom::new().fill(&mut random);
        drawn.map_err(|_| Failure::other("the operating system provides no random numbers"))?;
        args.config.observer().await?.close().await;
        let key = HEXLOWER.encode(&random);
        let file = args.config.file();
        let gateways = match &file {
            Some(file) if args.gateways.is_empty() => Vec::from_iter(dev::gateway(file)),
            _ => args.gateways.clone(),
        };
        let operator = file.as_deref().and_then(dev::operator).map(ConfigArgs::of);
        let console = Console::site(args.config.clone(), operator, &gateways, &key);
        let cannot = |error| Failure::other(format!("cannot listen on {}: {error}", args.listen));
        let listener = Listener::bind(&args.listen, 0o600).await.map_err(cannot)?;
        let bound = listener.address().map_err(cannot)?;
        output::print(&format!("open http://{bound}/#{key}\n"))?;
        let health = |_| async { Page::state(true, "ok\n".to_owned()) };
        let serving = monitoring::serve(&listener, &["/healthz"], health, Some(console));
        tokio::select! {
            never = serving => match never {},
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Builds the console of a node, if its configuration at `path` enables one.
pub(super) fn of_node(path: &Path, node: &NodeConfig) -> Result<Option<Arc<dyn Site>>, Failure> {
    let Some(console) = &node.console else {
        return Ok(None);
    };
    let wrong = |field: &str, message: String| {
        Failure::usage(format!(
            "{}: `{field}` in [console]: {message}",
            path.display()
        ))
    };
    let config = ConfigArgs::of(console.client_config.clone());
    config
        .load_cells()
        .map_err(|failure| wrong("client_config", failure.message))?;
    let key = read_key(&console.key).map_err(|problem| {
        let file = console.key.display();
        wrong(
            "key",
            format!("{file}: {problem}; make it with `openssl rand -hex 16`"),
        )
    })?;
    Ok(Some(Console::site(config, None, &console.gateways, &key)))
}

fn read_key(path: &Path) -> Result<String, String> {
    let text = files::read(path).map_err(|error| error.to_string())?;
    let key = text.trim();
    if key.len() < CONSOLE_KEY_CHARS_MIN || !key.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(format!(
            "a key is {CONSOLE_KEY_CHARS_MIN} or more letters and digits"
        ));
    }
    Ok(key.to_owned())
}

struct Console {
    config: ConfigArgs,
    /// The configuration with which locks are broken.
    operator: ConfigArgs,
    gateways: Vec<Address>,
    /// The digest of the `Authorization` header that requests must carry. Comparing digests keeps
    /// timing from leaking the console's key.
    authorization: Digest,
    questions: Semaphore,
    jobs: listings::Listings,
    sessions: listings::Listings,
}

/// A request from the console's web page.
#[derive(Debug, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case", deny_unknown_fields)]
enum Question {
    Nodes,
    Jobs {
        prefix: String,
    },
    Locks {
        prefix: String,
    },
    Lock {
        name: String,
    },
    Sessions,
    Gateways {
        #[serde(default)]
        prefix: String,
    },
    Break {
        name: String,
        /// The fencing token of the grant to break, as the console's page displayed it; a string,
        /// because it needs 64 bits.
        token: Option<String>,
        reason: String,
        now: bool,
    },
}

type Answer = Response<Full<Bytes>>;

impl Site for Console {
    fn has(&self, path: &str) -> bool {
        ["/", "/ask"].contains(&path)
    }

    fn answer(&self, request: Request<Incoming>) -> Answering<'_> {
        Box::pin(async move {
            match (request.method(), request.uri().path()) {
                (&Method::GET, "/") => respond(StatusCode::OK, "text/html", PAGE.into()),
                (&Method::POST, "/ask") => self.ask(request).await,
                _ => refuse(StatusCode::METHOD_NOT_ALLOWED, "open / in a browser"),
            }
        })
    }
}

impl Console {
    fn site(
        config: ConfigArgs,
        operator: Option<ConfigArgs>,
        gateways: &[Address],
        key: &str,
    ) -> Arc<dyn Site> {
        Arc::new(Console {
            operator: operator.unwrap_or_else(|| config.clone()),
            config,
            gateways: gateways.to_vec(),
            authorization: digest(&SHA256, format!("Bearer {key}").as_bytes()),
            questions: Semaphore::new(CONSOLE_QUESTIONS_MAX),
            jobs: listings::Listings::default(),
            sessions: listings::Listings::default(),
        })
    }

    async fn ask(&self, request: Request<Incoming>) -> Answer {
        let shown = request.headers().get(AUTHORIZATION);
        let shown = shown.map(|shown| digest(&SHA256, shown.as_bytes()));
        // Read the body even before a refusal: closing with unread bytes would lose the response.
        let body = Limited::new(request.into_body(), CONSOLE_REQUEST_BYTES_MAX).collect();
        let body = body.await.map_err(|error| error.to_string());
        if shown.is_none_or(|shown| shown.as_ref() != self.authorization.as_ref()) {
            let error = "the address has to end with # and the key: open the URL as `lockd \
                console` printed it, or take the console's key from the file that [console] in \
                node.toml names";
            return refuse(StatusCode::FORBIDDEN, error);
        }
        let Ok(_place) = self.questions.try_acquire() else {
            let error = "too many of the console's queries are waiting for the cell: close other \
                         windows of the console";
            return refuse(StatusCode::SERVICE_UNAVAILABLE, error);
        };
        let parse = |body: Bytes| serde_json::from_slice(&body).map_err(|error| error.to_string());
        let question = match body.and_then(|body| parse(body.to_bytes())) {
            Ok(question) => question,
            Err(error) => return refuse(StatusCode::BAD_REQUEST, &error),
        };
        let late = match question {
            Question::Break { .. } => {
                "the cell does not answer in time: the lock may have been broken or not; check \
                 who holds it now"
            }
            _ => "the cell does not answer in time",
        };
        match timeout(CONSOLE_ANSWER_TIME_MAX, Box::pin(self.find_out(question))).await {
            Ok(Ok(value)) => respond(StatusCode::OK, "application/json", value.to_string().into()),
            Ok(Err(failure)) => refuse(StatusCode::BAD_GATEWAY, &failure.message),
            Err(_) => refuse(StatusCode::GATEWAY_TIMEOUT, late),
        }
    }

    /// Connects to the cell for one console request. So an unused console costs nothing, and a
    /// renewed certificate is used at once.
    async fn observer(&self) -> Result<Client, Failure> {
        self.config.observer().await
    }

    async fn find_out(&self, question: Question) -> Result<Value, Failure> {
        match question {
            Question::Nodes => Ok(Value::Array(status::all(&self.config.load()?).await)),
            Question::Jobs { prefix } => {
                let read = jobs::list(self.config.clone(), prefix.clone());
                self.jobs.get(&prefix, Box::pin(read)).await
            }
            Question::Locks { prefix } => {
                locks::list(self.observer().await?, &self.gateways, &prefix).await
            }
            Question::Lock { name } => {
                locks::describe(self.observer().await?, &self.gateways, &name).await
            }
            Question::Sessions => {
                let read = sessions::largest(self.config.clone());
                self.sessions.get("", Box::pin(read)).await
            }
            Question::Gateways { prefix } => Ok(Value::Array(
                gateways::records(&self.gateways, &prefix).await?,
            )),
            Question::Break {
                name,
                token,
                reason,
                now,
            } => {
                let token = token.map(|token| token.parse().map(Token)).transpose();
                let token = token.map_err(|_| Failure::usage("the token must be a number"))?;
                if reason.trim().is_empty() {
                    return Err(Failure::usage("give a reason, for the holder and the log"));
                }
                let client = self.operator.client()?.description("lockd console");
                let client = client.without_session().connect().await?;
                let request = Break {
                    name: &name,
                    token,
                    reason: &reason,
                    now,
                };
                let broken = request.send(&client).await;
                client.close().await;
                match broken {
                    Ok(_) => Ok(json!({ "moved": now })),
                    Err(failure) if failure.code == exit::NOT_HELD && token.is_none() => {
                        Err(Failure::new(
                            exit::NOT_HELD,
                            "nobody holds it any more, so the lock was not broken",
                        ))
                    }
                    Err(failure) => Err(failure),
                }
            }
        }
    }
}

/// Runs the futures concurrently, and returns their results in order. Dropping it cancels them.
async fn together<T: Send + 'static>(
    futures: Vec<impl Future<Output = T> + Send + 'static>,
) -> Result<Vec<T>, Failure> {
    let mut tasks = JoinSet::new();
    for (at, future) in futures.into_iter().enumerate() {
        tasks.spawn(async move { (at, future.await) });
    }
    let mut results = BTreeMap::new();
    while let Some(result) = tasks.join_next().await {
        let (at, result) = result.map_err(Failure::other)?;
        results.insert(at, result);
    }
    Ok(results.into_values().collect())
}

fn refuse(status: StatusCode, error: &str) -> Answer {
    let object = json!({ "error": error }).to_string();
    respond(status, "application/json", object.into())
}

fn respond(status: StatusCode, kind: &'static str, body: Bytes) -> Answer {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    for (name, value) in [
        (CONTENT_TYPE, kind),
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, POLICY),
    ] {
        let value = hyper::header::HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}
