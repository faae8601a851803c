//! The connection settings with which a background gateway serves the requests of a drill.

use gateway_mysql::config::MysqlConfig;
use gateway_postgres::config::PostgresConfig;

/// The database behind a background gateway, with the login of its administrator.
#[derive(Clone)]
pub(super) enum Database {
    Postgres(Box<PostgresConfig>),
    Mysql(Box<MysqlConfig>),
}
