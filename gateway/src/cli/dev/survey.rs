//! Asks the server about its logins and open connections. The drill compares a survey from before
//! its runs with one from after them, to find work that has bypassed it.
//!
//! The server's count of writes would not do: the fence's own writes vary by more than one.

use std::collections::BTreeMap;
use std::mem::replace;
use std::time::Duration;

use gateway_core::net::authentications;
use gateway_mysql::connection;
use gateway_postgres::install::administrator;
use mysql_async::prelude::{FromRow, Queryable as _};
use mysql_async::{Conn, Row};
use serde::{Deserialize, Serialize};
use tokio_postgres::error::SqlState;

use super::database::Database;
use super::postgres::describe;

/// The pause between two counts of the logins. PostgreSQL 14 may report a login 0.5 s late.
const COUNT_PAUSE: Duration = Duration::from_millis(600);
/// The most counts that are taken while they keep changing.
const COUNTS_MAX: usize = 5;
/// MariaDB's and MySQL's errors for a missing privilege: on a database, on a table, or global.
const DENIED: [u16; 3] = [1044, 1142, 1227];

const POSTGRES_AUTHENTICATIONS: &str = "
    select sum(sessions) filter (where datname = current_database())::int8,
           coalesce(sum(sessions) filter (where datname <> current_database()), 0)::int8
      from pg_stat_database";
const POSTGRES_SEES_ALL: &str = "
    select pg_has_role('pg_read_all_stats', 'usage') and current_setting('track_counts')::bool
           and not exists (select from pg_stat_activity where state = 'disabled')";
const POSTGRES_CONNECTIONS: &str = "
    select pid::int8,
           concat(usename, ' in ', datname, ' (' || nullif(application_name, '') || ')'),
           concat(backend_start, state_change), coalesce(state !~ '^(idle|disabled)', false)
      from pg_stat_activity
     where backend_type = 'client backend' and application_name <> 'lockd gateway'
       and pid <> pg_backend_pid()";

/// Fails without the privilege `PROCESS`, whereas the process list silently omits other users.
const MARIADB_SEES_ALL: &str = "select count(*) >= 0 from information_schema.innodb_trx";
const MARIADB_THREADS: &str =
    "select id, user, host, db, command, query_id as progress from information_schema.processlist";
const MYSQL_SEES_ALL: &str = "
    select count(*) > 0 and min(instrumented = 'YES')
           and exists (select 1
                 from performance_schema.events_statements_summary_by_thread_by_event_name)
           and (select min(enabled = 'YES') from performance_schema.setup_consumers
                 where name in ('global_instrumentation', 'thread_instrumentation'))
           and (select min(enabled = 'YES') from performance_schema.setup_instruments
                 where name regexp '^statement/(abstract|com|sql)/')
      from performance_schema.threads where processlist_user is not null";
const MYSQL_THREADS: &str = "
    select processlist_id as id, processlist_user as user, processlist_host as host,
           processlist_db as db, processlist_command as command,
           (select sum(s.count_star)
              from performance_schema.events_statements_summary_by_thread_by_event_name s
             where s.thread_id = t.thread_id and s.event_name <> 'statement/com/Ping') as progress
      from performance_schema.threads t";
/// Selects the clients among the threads. Inside a routine, MariaDB shows the gateway's own
/// connections as `fence_owner`.
const CLIENT_THREADS: &str = "
    select id, concat_ws(' in ', concat_ws('@', user, host), db), concat_ws('', progress),
           command not in ('Sleep', 'Ping')
      from listed
     where user not in ('fence_dev', 'fence_owner', 'system user', 'event_scheduler')
       and command not in ('Connect', 'Daemon', 'Binlog Dump', 'Binlog Dump GTID')
       and id <> connection_id()";

/// The state of the server at one moment.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::cli) struct Survey {
    pub(in crate::cli) logins: Authentications,
    /// The open connections by their IDs, except the gateway's own.
    pub(in crate::cli) connections: BTreeMap<i64, Connection>,
    /// Whether the server shows the activity of all connections to the administrator.
    pub(in crate::cli) is_complete: bool,
}

/// The numbers of logins that did not come from the gateway. Only differences have a meaning.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct Authentications {
    /// The logins to PostgreSQL's fenced database, or to the whole MariaDB or MySQL server.
    pub(in crate::cli) direct: i64,
    pub(in crate::cli) in_other_databases: i64,
}

#[derive(Serialize, Deserialize)]
pub(in crate::cli) struct Connection {
    /// The connection's user and database.
    pub(in crate::cli) client: String,
    /// A text that changes with each statement.
    pub(in crate::cli) progress: String,
    pub(in crate::cli) is_busy: bool,
}

/// The administrator's connection. A survey uses only one, so that it never lists itself.
enum Session {
    Postgres(Box<tokio_postgres::Client>),
    Mysql(Conn),
}

pub(super) async fn take(database: &Database) -> Result<Survey, String> {
    let mut session = Box::pin(Session::open(database)).await?;
    let survey = Box::pin(session.survey()).await;
    if let Session::Mysql(conn) = session {
        connection::disconnect(conn).await;
    }
    survey
}

impl Session {
    async fn open(database: &Database) -> Result<Session, String> {
        match database {
            Database::Postgres(server) => {
                let client = administrator(server, None).await.map(Box::new);
                client.map(Session::Postgres).map_err(|it| it.to_string())
            }
            Database::Mysql(server) => {
                let conn = connection::connect(connection::driver_config(server)).await;
                conn.map(Session::Mysql).map_err(|it| it.to_string())
            }
        }
    }

    async fn survey(&mut self) -> Result<Survey, String> {
        // The server and the gateway count a login at different moments, so two counts must agree.
        let mut logins = self.logins().await?;
        for _ in 1..COUNTS_MAX {
            tokio::time::sleep(COUNT_PAUSE).await;
            let again = self.logins().await?;
            if replace(&mut logins, again) == again {
                break;
            }
        }
        let survey = match self {
            Session::Postgres(client) => list_postgres(client).await.map_err(|it| describe(&it)),
            Session::Mysql(conn) => list_mysql(conn).await.map_err(|it| it.to_string()),
        };
        Ok(Survey { logins, ..survey? })
    }

    async fn logins(&mut self) -> Result<Authentications, String> {
        let (fenced, others): (i64, i64) = match self {
            Session::Postgres(client) => {
                let row = client.query_one(POSTGRES_AUTHENTICATIONS, &[]).await;
                let counts = row.and_then(|row| Ok((row.try_get(0)?, row.try_get(1)?)));
                counts.map_err(|error| describe(&error))?
            }
            Session::Mysql(conn) => {
                let status = rows(conn, "show global status like 'Connections'").await;
                let status: Vec<(String, i64)> = status.map_err(|error| error.to_string())?;
                (status.first().ok_or("the server does not count them")?.1, 0)
            }
        };
        Ok(Authentications {
            direct: fenced - authentications::count().cast_signed(),
            in_other_databases: others - authentications::count_in_other_databases().cast_signed(),
        })
    }
}

async fn list_postgres(client: &tokio_postgres::Client) -> Result<Survey, tokio_postgres::Error> {
    let mut survey = Survey::default();
    let rows = match client.query(POSTGRES_CONNECTIONS, &[]).await {
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => return Ok(survey),
        rows => rows?,
    };
    for row in rows {
        let connection = Connection {
            client: row.try_get(1)?,
            progress: row.try_get(2)?,
            is_busy: row.try_get(3)?,
        };
        survey.connections.insert(row.try_get(0)?, connection);
    }
    survey.is_complete = client.query_one(POSTGRES_SEES_ALL, &[]).await?.try_get(0)?;
    Ok(survey)
}

async fn list_mysql(conn: &mut Conn) -> mysql_async::Result<Survey> {
    let is_mariadb = rows::<bool>(conn, "select version() like '%MariaDB%'").await? == [true];
    let (threads, sees_all) = match is_mariadb {
        true => (MARIADB_THREADS, MARIADB_SEES_ALL),
        false => (MYSQL_THREADS, MYSQL_SEES_ALL),
    };
    let mut survey = Survey::default();
    let query = format!("with listed as ({threads}) {CLIENT_THREADS}");
    for (id, client, progress, is_busy) in rows(conn, &query).await? {
        let connection = Connection {
            client,
            progress,
            is_busy,
        };
        survey.connections.insert(id, connection);
    }
    survey.is_complete = rows::<Option<bool>>(conn, sees_all).await? == [Some(true)];
    Ok(survey)
}

/// Returns the rows of a query, or none if the administrator lacks a privilege for it.
async fn rows<T: FromRow>(conn: &mut Conn, query: &str) -> mysql_async::Result<Vec<T>> {
    let rows = match conn.query::<Row, _>(query).await {
        Err(mysql_async::Error::Server(error)) if DENIED.contains(&error.code) => Vec::new(),
        rows => rows?,
    };
    let read = |row| T::from_row_opt(row).map_err(|it| mysql_async::Error::Other(Box::new(it)));
    rows.into_iter().map(read).collect()
}
