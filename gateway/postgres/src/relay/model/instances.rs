//! The bounds of the model. One instance has most actions and little depth. Each of the others has
//! a few actions that interact, and goes deeper. The fence always refuses the ticket `stale`.

use super::client::Action::{self, EndUnit, Pause, SetConfig, SetLocal, SetSession, Sql};
use super::client::Framing::{self, OneQuery, OpenUnit, Queries, Units};
use crate::relay::conversations::statements as sql;
use crate::relay::{Options, Route};

#[derive(Clone, Copy)]
pub(super) struct Instance {
    pub(super) name: &'static str,
    pub(super) options: Options,
    /// The actions with which each run begins.
    pub(super) opening: &'static [Action],
    pub(super) actions: &'static [Action],
    /// The framings of a flight with one action.
    pub(super) alone: &'static [Framing],
    /// The framings of a flight with two actions.
    pub(super) in_pairs: &'static [Framing],
    /// The most flights of a run.
    pub(super) depth: usize,
    /// The ticket whose successor may be admitted.
    pub(super) superseded: Option<&'static str>,
    /// Whether one statement of each flight may be cancelled.
    pub(super) has_cancels: bool,
    /// Whether the shell may hold the input once in each flight.
    pub(super) has_stalls: bool,
    /// Whether transactions are `REPEATABLE READ`.
    pub(super) keeps_snapshot: bool,
}

/// The ticket that stands for the login's lock.
pub(super) const LOGIN: &str = "login";

const BEGIN: Action = Sql("begin");
const WRITE: Action = Sql(sql::WRITE);
const COMMIT: Action = Sql("commit");
const ROLLBACK: Action = Sql("rollback");
const ERROR: Action = Sql(sql::FAILS_TO_RUN);
const PROCEDURE: Action = Sql(sql::COMMITS);
const RESET: Action = Sql("reset all");
const SAVEPOINT: Action = Sql("savepoint s");
const UNDO: Action = Sql("rollback to s");
const RELEASE: Action = Sql("release s");
const A: Action = SetLocal("a");
const B: Action = SetLocal("b");
const WITHDRAW: Action = SetLocal("");
const REFUSED: Action = SetLocal("stale");

const DIRECT: Options = Options {
    has_rules: false,
    observes: false,
    read_only: false,
    shares_backend: false,
    route: Route::Direct,
    allows_two_phase: false,
    has_login: false,
};

const PROXIED: Options = Options {
    route: Route::Proxy,
    ..DIRECT
};

const POOLED: Options = Options {
    shares_backend: true,
    route: Route::Pooler,
    ..DIRECT
};

const POOLED_LOGIN: Options = Options {
    has_login: true,
    ..POOLED
};

const BROAD: Instance = Instance {
    name: "most actions",
    options: DIRECT,
    opening: &[],
    actions: &[
        BEGIN,
        A,
        B,
        SetConfig("a"),
        SetConfig("b"),
        WITHDRAW,
        REFUSED,
        WRITE,
        COMMIT,
        Sql("commit and chain"),
        ROLLBACK,
        ERROR,
        PROCEDURE,
        RESET,
        Sql(sql::UNSET),
        SAVEPOINT,
        UNDO,
    ],
    alone: &[Queries, Units],
    in_pairs: &[],
    depth: 4,
    superseded: Some("a"),
    has_cancels: false,
    has_stalls: false,
    keeps_snapshot: false,
};

pub(super) const TRANSACTIONS: &[Instance] = &[
    BROAD,
    Instance {
        name: "implicit transactions",
        actions: &[
            BEGIN,
            A,
            SetConfig("b"),
            WRITE,
            COMMIT,
            PROCEDURE,
            Sql(sql::CALL),
            EndUnit,
        ],
        alone: &[Queries, OpenUnit],
        depth: 4,
        has_cancels: true,
        ..BROAD
    },
];

const IN_BLOCK: Instance = Instance {
    opening: &[BEGIN],
    alone: &[Queries],
    ..BROAD
};

pub(super) const SAVEPOINTS: &[Instance] = &[
    Instance {
        name: "savepoints",
        actions: &[
            A, B, WITHDRAW, RESET, SAVEPOINT, UNDO, RELEASE, WRITE, COMMIT,
        ],
        depth: 6,
        superseded: None,
        ..IN_BLOCK
    },
    Instance {
        name: "table locks",
        actions: &[
            A,
            Sql(sql::LOCK),
            Pause,
            SAVEPOINT,
            UNDO,
            ERROR,
            WRITE,
            COMMIT,
        ],
        depth: 5,
        ..IN_BLOCK
    },
    Instance {
        name: "read-only savepoints",
        opening: &[BEGIN, SAVEPOINT, SetConfig("a"), UNDO],
        actions: &[
            SetConfig("a"),
            Sql(sql::READ_ONLY),
            RESET,
            UNDO,
            RELEASE,
            Sql("insert into t default values; commit"),
        ],
        depth: 8,
        keeps_snapshot: true,
        ..IN_BLOCK
    },
    Instance {
        name: "repeated pins in read-only savepoints",
        opening: &[BEGIN, A, SAVEPOINT],
        actions: &[
            Sql(sql::COUNT),
            Sql(sql::READ_ONLY),
            UNDO,
            RELEASE,
            WRITE,
            COMMIT,
        ],
        depth: 8,
        keeps_snapshot: true,
        ..IN_BLOCK
    },
];

pub(super) const PIPELINES: &[Instance] = &[
    Instance {
        name: "pipelined transactions",
        actions: &[BEGIN, A, SetConfig("b"), WRITE, COMMIT, PROCEDURE],
        alone: &[Queries],
        in_pairs: &[Queries, OneQuery, Units],
        depth: 2,
        has_cancels: true,
        ..BROAD
    },
    Instance {
        name: "pipelined transactions behind a pooler",
        options: POOLED,
        actions: &[
            BEGIN,
            A,
            WRITE,
            COMMIT,
            Sql("insert into t default values; commit"),
        ],
        in_pairs: &[Queries],
        depth: 3,
        has_cancels: true,
        ..IN_BLOCK
    },
    Instance {
        name: "pipelined savepoints",
        options: POOLED,
        actions: &[
            A,
            SAVEPOINT,
            WRITE,
            COMMIT,
            Sql("rollback to s; insert into t default values"),
        ],
        in_pairs: &[Queries, Units],
        depth: 2,
        superseded: None,
        has_cancels: true,
        ..IN_BLOCK
    },
];

/// The session has presented a ticket before, so the relay holds its `BEGIN`.
const OPENED: Instance = Instance {
    name: "held openings",
    opening: &[BEGIN, B, COMMIT, BEGIN],
    actions: &[
        BEGIN,
        SetConfig("a"),
        SetConfig("b"),
        SetConfig("stale"),
        WITHDRAW,
        WRITE,
        COMMIT,
        SAVEPOINT,
        UNDO,
        Sql(sql::LOCK),
        Sql("deallocate all"),
        Pause,
    ],
    depth: 5,
    ..BROAD
};

pub(super) const OPENINGS: &[Instance] = &[
    OPENED,
    Instance {
        name: "held openings and snapshots",
        actions: &[SetConfig("a"), SetConfig("b"), WRITE, COMMIT, Pause],
        keeps_snapshot: true,
        ..OPENED
    },
    Instance {
        name: "held openings in pipelines",
        actions: &[SetConfig("a"), WRITE, COMMIT, PROCEDURE, EndUnit],
        alone: &[Queries, Units, OpenUnit],
        in_pairs: &[Queries, OneQuery, Units],
        depth: 2,
        has_cancels: true,
        ..OPENED
    },
    Instance {
        name: "openings behind a pooler",
        options: POOLED,
        actions: &[BEGIN, SetConfig("a"), WRITE, COMMIT, Pause],
        in_pairs: &[Units],
        depth: 3,
        has_cancels: true,
        ..OPENED
    },
    Instance {
        name: "held openings behind a proxy",
        options: PROXIED,
        actions: &[BEGIN, SetConfig("a"), A, WRITE, COMMIT, Pause],
        in_pairs: &[Queries],
        depth: 3,
        has_cancels: true,
        ..OPENED
    },
];

const CLEARING: Instance = Instance {
    name: "login and clearing statements",
    options: Options {
        has_login: true,
        ..DIRECT
    },
    actions: &[
        Sql(sql::CLEAR),
        Sql(sql::RESET),
        RESET,
        BEGIN,
        A,
        REFUSED,
        WRITE,
        COMMIT,
        ERROR,
    ],
    alone: &[Queries],
    depth: 6,
    superseded: Some(LOGIN),
    ..BROAD
};

pub(super) const LOGINS: &[Instance] = &[
    CLEARING,
    Instance {
        name: "pooled login and clearing statements",
        options: POOLED_LOGIN,
        ..CLEARING
    },
    Instance {
        name: "transaction and clearing statements",
        options: DIRECT,
        superseded: Some("a"),
        ..CLEARING
    },
    Instance {
        name: "refused session ticket",
        options: DIRECT,
        actions: &[SetSession, BEGIN, A, WRITE, COMMIT, ERROR],
        in_pairs: &[Queries, OneQuery, Units, OpenUnit],
        depth: 2,
        superseded: None,
        ..BROAD
    },
    Instance {
        name: "pooled login",
        options: POOLED_LOGIN,
        depth: 3,
        superseded: Some(LOGIN),
        ..BROAD
    },
];

const STALLED: Instance = Instance {
    name: "stalls",
    actions: &[BEGIN, A, WRITE, COMMIT],
    in_pairs: &[Units],
    depth: 3,
    has_stalls: true,
    ..BROAD
};

pub(super) const STALLS: &[Instance] = &[
    STALLED,
    Instance {
        name: "stalls behind a Query",
        actions: &[BEGIN, WRITE, COMMIT],
        alone: &[Queries],
        in_pairs: &[Queries],
        depth: 2,
        superseded: None,
        ..STALLED
    },
    Instance {
        name: "stalls of a held opening",
        opening: OPENED.opening,
        actions: &[SetConfig("a"), WRITE, COMMIT, Pause],
        ..STALLED
    },
    Instance {
        name: "stalls in a unit",
        actions: &[BEGIN, REFUSED, WRITE, COMMIT, PROCEDURE, EndUnit],
        alone: &[OpenUnit],
        in_pairs: &[],
        depth: 4,
        ..STALLED
    },
    Instance {
        name: "stalls of a pooled login",
        options: POOLED_LOGIN,
        superseded: Some(LOGIN),
        depth: 2,
        ..STALLED
    },
];
