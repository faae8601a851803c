//! Reads one PostgreSQL statement for the drill, and builds the query that finds hidden writes.

use gateway_postgres::wire::messages::{bind, close_portal, close_statement, execute, parse};
use gateway_postgres::wire::statement::control::{self, Kind};
use gateway_postgres::wire::statement::local::{self, Argument};
use gateway_postgres::wire::statement::scanner::Scanner;
use gateway_postgres::wire::statement::{Verdict, judge};

use crate::cli::drill::ledger::{Lock, Locks, Period};
use crate::cli::drill::statement::{Guess, Summary, TOKENS_MAX, is_one_of, savepoint};

/// Returns null if the transaction has not written, and otherwise a text that changes with each
/// further write.
///
/// A transaction that writes has an ID. So has one that only locks rows or advances a sequence, but
/// its table locks reveal that. The query takes the snapshot, so it must only run next to a
/// statement that does so too.
pub(super) const PROBE: &str = "\
    select case when pg_catalog.pg_current_xact_id_if_assigned() is not null then (\
      select case when count(*) filter (where writes) > 0 or count(*) = 0 \
        then concat(count(*) filter (where writes), ' ', sum(changed) filter (where writes)) end \
      from (select l.mode <> 'RowShareLock' and c.relkind is distinct from 'S' as writes, \
              pg_catalog.pg_stat_get_xact_tuples_inserted(l.relation) \
              + pg_catalog.pg_stat_get_xact_tuples_updated(l.relation) \
              + pg_catalog.pg_stat_get_xact_tuples_deleted(l.relation) as changed \
            from pg_catalog.pg_locks l left join pg_catalog.pg_class c on c.oid = l.relation \
            where l.pid = pg_catalog.pg_backend_pid() and l.locktype = 'relation' \
              and l.mode not in ('AccessShareLock', 'SIReadLock')) locks) end";

const NOTIFY: [&str; 2] = ["pg_notify", "pg_catalog.pg_notify"];

/// The name of the probe's statement and portal.
const PROBE_NAME: &[u8] = b"lockd drill";

/// The first words of the command tags that do not prove a write.
const READ_TAGS: &str = "SELECT SHOW SET RESET BEGIN START COMMIT ROLLBACK SAVEPOINT RELEASE \
    DECLARE FETCH MOVE CLOSE PREPARE DEALLOCATE DISCARD LISTEN UNLISTEN EXPLAIN COPY LOCK VACUUM \
    ANALYZE CHECKPOINT LOAD";

/// The OIDs of `lo_open`, `lo_close`, `loread`, `lo_lseek`, `lo_tell` and their 64-bit forms.
/// Drivers call the functions for large objects by OID.
const READ_FUNCTIONS: [u32; 7] = [952, 953, 954, 956, 958, 3170, 3171];

#[derive(Clone, Debug)]
pub(super) struct Statement {
    pub(super) summary: Summary,
    pub(super) kind: Kind,
    pub(super) tickets: Option<Tickets>,
    pub(super) savepoint: Vec<u8>,
    /// Whether the statement may write although its command tag is that of a read.
    pub(super) needs_probe: bool,
    /// Whether an Execute runs the statement, rather than a Query.
    pub(super) is_extended: bool,
    pub(super) period: Period,
}

/// A statement's effect on its connection's tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tickets {
    ForTransaction(Locks),
    Withdrawn,
}

impl Statement {
    /// Reads a statement with the values of its parameters.
    pub(super) fn read(text: &[u8], values: &[&[u8]], lock: &Lock, period: Period) -> Statement {
        let (tokens, (kind, _)) = (tokens(text), control::read_first(text, true));
        let mut summary = Summary::of(&tokens, b'"');
        summary.has_prefix = (values.iter().chain([&text])).any(|it| lock.prefixes.occur_in(it));
        let mut needs_probe = tokens.first().is_some_and(|it| is_one_of(it, &["move"]));
        let verdict = judge(text);
        match kind {
            _ if summary.guess != Guess::None || verdict != Verdict::Pass => {}
            Kind::CopyIn | Kind::Routine => summary.guess = Guess::Other,
            // A notification gives its transaction an ID only at the commit.
            _ if tokens.iter().any(|it| is_one_of(it, &NOTIFY)) => summary.guess = Guess::Other,
            Kind::Query => needs_probe = true,
            _ => {}
        }
        let tickets = match verdict {
            Verdict::Local => local_tickets(text, values, lock),
            _ => (kind == Kind::Unset).then_some(Tickets::Withdrawn),
        };
        Statement {
            summary,
            kind,
            tickets,
            savepoint: savepoint(&tokens),
            needs_probe,
            is_extended: false,
            period,
        }
    }

    /// Describes a FunctionCall message, unless its function is known not to write.
    pub(super) fn of_function_call(body: &[u8], lock: &Lock, period: Period) -> Option<Statement> {
        let oid = u32::from_be_bytes(*body.first_chunk()?);
        let name = format!("a call of the function with OID {oid}");
        let mut call = Statement::opaque(name, period);
        call.summary.has_prefix = lock.prefixes.occur_in(body);
        (!READ_FUNCTIONS.contains(&oid)).then_some(call)
    }

    /// Describes work that the drill cannot inspect, and so counts as a write.
    pub(super) fn opaque(name: String, period: Period) -> Statement {
        Statement {
            summary: Summary::new(name, Guess::Other),
            kind: Kind::Unknown,
            tickets: None,
            savepoint: Vec::new(),
            needs_probe: false,
            is_extended: false,
            period,
        }
    }
}

pub(super) fn is_write_tag(tag: &[u8]) -> bool {
    let verb = tag.split(|byte| matches!(byte, b' ' | 0)).next();
    !READ_TAGS.split(' ').any(|it| Some(it.as_bytes()) == verb)
}

/// Builds the probe for the extended protocol. Its answers are four acknowledgements, the result,
/// and two more acknowledgements. An error may have skipped the end of an earlier probe.
pub(super) fn probe_messages() -> Vec<u8> {
    let close = [close_portal(PROBE_NAME), close_statement(PROBE_NAME)].concat();
    let run = [
        parse(PROBE_NAME, PROBE.as_bytes()),
        bind(PROBE_NAME, PROBE_NAME, &[]),
        execute(PROBE_NAME),
    ];
    [close.as_slice(), &run.concat(), &close].concat()
}

pub(in crate::cli::drill) fn tokens(text: &[u8]) -> Vec<&[u8]> {
    let mut rest = Scanner(text);
    let tokens = std::iter::from_fn(|| rest.token());
    tokens.take(TOKENS_MAX).collect()
}

fn local_tickets(text: &[u8], values: &[&[u8]], lock: &Lock) -> Option<Tickets> {
    let value = |argument: &Argument| match argument {
        Argument::Literal(value, _) => value.clone(),
        Argument::Parameter(at, _) => values.get(*at).copied().unwrap_or_default().to_vec(),
    };
    let assignments = local::find(text).into_iter().flat_map(|it| it.assignments);
    let effects = assignments.filter_map(|it| {
        let tickets = value(&it.value);
        match local::is_setting(&value(&it.name)) && local::is_true(&value(&it.is_local)) {
            true if tickets.is_empty() => Some(Tickets::Withdrawn),
            true => Some(Tickets::ForTransaction(lock.in_tickets(&tickets))),
            false => None,
        }
    });
    // Prefer the first effect on the lock under test.
    effects.min_by_key(|it| matches!(it, Tickets::ForTransaction(Locks::None | Locks::Others)))
}
