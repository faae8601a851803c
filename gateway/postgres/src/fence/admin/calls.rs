//! The statements that the gateway runs on its own connections.

use super::FIND_PIN;
use crate::fence::incarnation;

/// The SQL functions of the fence that the gateway calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    Identify,
    Admit,
    Evict,
    Unregister,
    Forget,
    BeginEra,
    SetHorizon,
    Seed,
    Retire,
    Marks,
    Highest,
    IsBehind,
    IsCurrent,
    FindPin,
    Refusals,
    AdmitMany,
    MarksAfter,
    RaiseHorizon,
    RemoveMarks,
    HasGuards,
    NamedMarks,
    NewestMarks,
    Backends,
    AreCurrent,
    Holders,
    EndLost,
}

/// The SQL of each [`Call`], in the order of the variants.
const CALLS: [&str; 26] = [
    "select started, superuser, port, here from fence.identify($1)",
    "select status, at_lock, at_shown, at_needed, era, told, {stamp}
       from fence.admit($1, $2, $3, $4, $5, $6, $7)",
    // The subquery names `remaining`, so that it runs after `fence.evict`.
    "select remaining, current_setting('fence.ended', true),
            current_setting('fence.ended_holders', true),
            (select count(pg_terminate_backend(pid, $4::int)) + remaining
               from unnest(nullif(current_setting('fence.superusers', true), '')::int[]) pid)
       from fence.evict($1, $2, $3, $4) remaining",
    "select fence.give_back($1, $2, $3)",
    "select coalesce(current_setting('fence.skipped', true), '') in ('', '0')
       from fence.forget($1, $2, $3)",
    "select fence.begin_era()",
    "select fence.set_horizon($1, $2)",
    "select fence.seed($1, $2, $3)",
    "select fence.retire($1, $2)",
    "select lock, token, drained, sessions, stale_sessions from fence.marks($1)",
    "select fence.highest()",
    "select fence.is_behind($1, $2)",
    "select fence.is_current($1, $2)",
    FIND_PIN,
    "select code, resource, lock, role, application, client, writes,
            extract(epoch from last)::bigint from fence.refusals($1)",
    "select admitted, passes, advanced, {stamp} from fence.admit_many($1, $2, $3, $4, $5, $6)",
    "select lock, token from fence.marks_after($1, $2)",
    "select fence.raise_horizon($1)",
    "select fence.remove_marks($1, $2)",
    // A rule may match no table yet, and a table may have outlived its rule.
    "select fence.rules() <> '[]' or exists (select from pg_trigger where tgname = 'fence_guard')",
    "select lock, token, drained, sessions, stale_sessions from fence.marks_of($1, 0)",
    "select lock, token, drained, sessions, stale_sessions from fence.marks_of('{}', $1)",
    "select array(select pid from pg_stat_get_activity(null) order by pid), {stamp}",
    "with asked (answers) as materialized (select array(select fence.is_current(pid, started)
       from unnest($1::int[], $2::timestamptz[]) with ordinality b (pid, started, n) order by n))
     select answers, {stamp} from asked",
    "select lock, token, open_ms from fence.rows_holders($1, $2)",
    "select holder, pg_terminate_backend(for_caller) from fence.rows_end_lost($1, $2, $3)",
];

impl Call {
    pub(super) const COUNT: usize = CALLS.len();

    /// Returns the statement. `{stamp}` stands for the last two columns, which the server computes
    /// after the `from` clause, and which `Admin::note_stamp` reads.
    pub(super) fn sql(self) -> String {
        let server = incarnation::EXPRESSION;
        let stamp = format!("{server}, pg_relation_filenode(to_regclass('fence.session'))");
        CALLS[self as usize].replace("{stamp}", &stamp)
    }
}
