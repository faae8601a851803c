//! Decides whether a request is forwarded, admitted first, or refused.

use std::sync::Arc;
use std::time::Duration;

use gateway_core::config::{Config, Policy};
use gateway_core::limits::TICKETS_WITHOUT_SQL_MAX;
use gateway_core::lock_service::Cell;
use gateway_core::lock_service::tickets::Tickets;
use gateway_core::net::listen::Peer;
use gateway_core::rules::LockPattern;
use gateway_core::telemetry::{Refused, Telemetry, Who, Work};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::{Request, StatusCode, Uri, header};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::TicketSet;

use super::exchange::{Answer, Exchange, Upload};
use super::failure::NotDone;
use super::head::{self, Forwarding};
use super::lanes::{Lanes, Lease};
use super::s3;
use super::upstream::Target;
use crate::config::HttpConfig;
use crate::path::Reading;
use crate::rules::{PathMatch, PathRules};

/// State shared by all requests.
pub(super) struct Proxy {
    target: Target,
    tickets: Tickets,
    cell: Arc<dyn Cell>,
    lanes: Arc<Lanes>,
    rules: PathRules,
    policy: Policy,
    reads: Vec<String>,
    hosts: Vec<String>,
    forward_tickets: bool,
    needs_precondition: bool,
    answer_timeout: Duration,
    final_statuses: Vec<u16>,
}

/// The resources that an admitted request holds until it completes.
#[derive(Default)]
struct Admitted {
    lease: Option<Lease>,
    span: Option<Work>,
}

impl Proxy {
    pub(super) fn new(
        config: &Config,
        http: &HttpConfig,
        target: Target,
        tickets: Tickets,
        cell: Arc<dyn Cell>,
        lanes: Arc<Lanes>,
    ) -> Proxy {
        Proxy {
            target,
            tickets,
            cell,
            lanes,
            rules: http.rules.clone(),
            policy: config.policy,
            reads: http.reads.clone(),
            hosts: http.hosts.clone(),
            forward_tickets: http.forward_tickets,
            needs_precondition: http.needs_precondition,
            answer_timeout: http.answer_timeout,
            final_statuses: http.final_statuses.clone(),
        }
    }

    pub(super) fn lanes(&self) -> &Arc<Lanes> {
        &self.lanes
    }

    pub(super) fn locks(&self) -> Vec<LockPattern> {
        self.rules.locks()
    }

    pub(super) fn telemetry(&self) -> &Arc<Telemetry> {
        self.lanes.telemetry()
    }

    /// Checks that the server accepts connections.
    pub(super) async fn look(&self) -> Result<(), String> {
        let dialled = self.target.dial().await;
        dialled.map(drop).map_err(|error| error.to_string())
    }

    pub(super) async fn answer(self: Arc<Proxy>, request: Request<Incoming>, peer: Peer) -> Answer {
        let is_s3 = s3::is_signed(&request);
        let done = self.pass(request, peer).await;
        done.unwrap_or_else(|not_done| match is_s3 {
            true => s3::error(&not_done.problem()).map(Either::Left),
            false => not_done.problem().response().map(Either::Left),
        })
    }

    async fn pass(&self, request: Request<Incoming>, peer: Peer) -> Result<Answer, NotDone> {
        let (mut parts, body) = request.into_parts();
        let writes = !self.reads.iter().any(|read| parts.method == read.as_str());
        head::check(&parts, writes)?;
        let who = || {
            let agent = parts.headers.get(header::USER_AGENT);
            Who::new(peer, b"", agent.map_or(b"", HeaderValue::as_bytes))
        };
        let admitted = self.admitted(&parts, writes, who).await;
        if let Err(NotDone::Refused { refusal, .. }) = &admitted {
            let path = parts.uri.path();
            self.telemetry().refused_by_fence(&who(), refusal, path);
        }
        let Admitted { lease, span } = admitted?;
        let forwarding = Forwarding {
            server: self.target.name(),
            hosts: &self.hosts,
            tickets: self.forward_tickets,
        };
        forwarding.apply(&mut parts)?;
        parts.uri = origin_form(&parts.uri)?;
        let exchange = Exchange {
            target: self.target.clone(),
            request: Request::from_parts(parts, Upload::new(body)),
            lease,
            _span: span,
            answer_timeout: self.answer_timeout,
            final_statuses: self.final_statuses.clone(),
        };
        exchange.begin().await
    }

    /// Admits the request if it presents tickets or writes to a guarded path.
    async fn admitted(
        &self,
        parts: &Parts,
        writes: bool,
        who: impl Fn() -> Who,
    ) -> Result<Admitted, NotDone> {
        let set = match head::tickets(&parts.headers)? {
            // A non-ASCII ticket header is replaced by `?`, which verification refuses as a
            // malformed ticket.
            Some(value) => {
                let text = value.to_str().unwrap_or("?");
                self.tickets
                    .read_at_most(text, TICKETS_WITHOUT_SQL_MAX)
                    .await?
            }
            None => TicketSet::default(),
        };
        if writes {
            match self.check_cover(parts, &set) {
                Ok(true) => self.check_precondition(parts)?,
                Ok(false) => {}
                Err(NotDone::Refused { refusal, .. }) if self.policy == Policy::Observe => {
                    let refused = Refused {
                        code: refusal.code(),
                        resource: parts.uri.path(),
                        lock: "",
                        text: &refusal.to_string(),
                    };
                    self.telemetry().observed(&who(), refused);
                }
                Err(not_done) => return Err(not_done),
            }
        }
        if set.is_empty() {
            return Ok(Admitted::default());
        }
        let span = Work::begin("request", &set);
        let lease = self.lanes.admit(self.cell.as_ref(), &set, writes).await;
        let lease = lease.map_err(|refusal| {
            let is_open = matches!(refusal, Refusal::Unavailable(_));
            NotDone::Refused {
                refusal,
                retry_after_seconds: is_open
                    .then(|| self.lanes.retry_after_seconds(&set))
                    .flatten(),
            }
        })?;
        Ok(Admitted { lease, span })
    }

    /// Checks that the tickets cover every path that the request writes. Returns whether any of the
    /// paths requires a lock.
    fn check_cover(&self, parts: &Parts, set: &TicketSet) -> Result<bool, NotDone> {
        let mut is_guarded = false;
        for path in head::written(parts)? {
            let names = match path {
                Reading::Clear(names) => names,
                Reading::Unclear(unclear) => match self.rules.possibly_meant(&unclear) {
                    None => continue,
                    Some(guard) => {
                        return Err(NotDone::bad_request(format!(
                            "the path has an encoded '/' or '%', which only some servers decode, \
                             so it may name a guarded resource ({guard}); use names without these \
                             characters"
                        )));
                    }
                },
            };
            let resource = || format!("/{}", names.join("/"));
            match self.rules.classify(parts.method.as_str(), &names) {
                PathMatch::Free => {}
                PathMatch::Guarded(guard, id) => {
                    is_guarded = true;
                    let presented = set.tickets().iter();
                    let mut locks = presented.map(|ticket| &ticket.lock);
                    if !locks.any(|lock| guard.is_covered_by(lock, &id)) {
                        let wanted = guard.wanted(&id) + &if_it_reads(parts.method.as_str());
                        return Err(NotDone::from(Refusal::NoTicket {
                            resource: resource(),
                            wanted,
                            presented: set.tickets().to_vec(),
                        }));
                    }
                }
                PathMatch::Above(guard) => {
                    return Err(NotDone::from(Refusal::NoTicket {
                        resource: resource(),
                        wanted: format!(
                            "one lock for all guarded paths below it ({guard}; there is no such \
                             lock, so list {:?} under `free` if it does not change them){}",
                            format!("{} {}", parts.method, resource()),
                            if_it_reads(parts.method.as_str())
                        ),
                        presented: set.tickets().to_vec(),
                    }));
                }
            }
        }
        Ok(is_guarded)
    }

    fn check_precondition(&self, parts: &Parts) -> Result<(), NotDone> {
        let has = |name| parts.headers.contains_key(name);
        if self.needs_precondition && !has(header::IF_MATCH) && !has(header::IF_NONE_MATCH) {
            let detail = "writes to this path need If-Match or If-None-Match: send the ETag that \
                          you read in If-Match, or If-None-Match: * to create the resource";
            let status = StatusCode::PRECONDITION_REQUIRED;
            return Err(NotDone::Other(status, detail.to_owned()));
        }
        Ok(())
    }
}

/// Methods that the HTTP method registry lists as safe, but that count as writes unless configured
/// as reads.
const REGISTERED_AS_SAFE: [&str; 5] = ["PROPFIND", "QUERY", "REPORT", "SEARCH", "TRACE"];

/// Returns a hint that a safe HTTP method can be configured under `reads`, or an empty string for
/// other methods.
fn if_it_reads(method: &str) -> String {
    match REGISTERED_AS_SAFE.contains(&method) {
        true => format!(" (or, as {method} only reads, have it listed under `reads` in [http])"),
        false => String::new(),
    }
}

/// Reduces a request target to its path and query.
fn origin_form(uri: &Uri) -> Result<Uri, NotDone> {
    let target = uri.path_and_query().map_or("/", |target| target.as_str());
    target
        .parse()
        .map_err(|_| NotDone::bad_request("the request's target is not a valid path"))
}
