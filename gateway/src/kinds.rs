//! The kinds of upstream that this program supports.

use gateway_core::config::{Kinds, StoreConfig, Upstream};
use gateway_core::store;
use gateway_http as http;
use gateway_http::config::HttpConfig;
use gateway_mysql as mysql;
use gateway_mysql::config::MysqlConfig;
use gateway_postgres as postgres;
use gateway_postgres::config::PostgresConfig;
use gateway_redis as redis;
use gateway_redis::config::RedisConfig;

/// The table with which the program reads a configuration.
pub static KINDS: Kinds = &[
    &postgres::KIND,
    &mysql::KIND,
    &redis::KIND,
    &store::KIND,
    &http::KIND,
];

/// The section of one of the [`KINDS`], for the commands that differ between them.
#[derive(Clone, Copy)]
pub enum AnySection<'a> {
    Postgres(&'a PostgresConfig),
    Mysql(&'a MysqlConfig),
    Redis(&'a RedisConfig),
    Store(&'a StoreConfig),
    Http(&'a HttpConfig),
}

impl AnySection<'_> {
    /// Returns an upstream's section with its type.
    ///
    /// # Panics
    /// If the configuration was read with another table than [`KINDS`].
    #[must_use]
    pub fn of(upstream: &Upstream) -> AnySection<'_> {
        (upstream.get().map(AnySection::Postgres))
            .or(upstream.get().map(AnySection::Mysql))
            .or(upstream.get().map(AnySection::Redis))
            .or(upstream.get().map(AnySection::Store))
            .or(upstream.get().map(AnySection::Http))
            .expect("each of `KINDS` has a variant")
    }
}

#[cfg(test)]
mod tests;
