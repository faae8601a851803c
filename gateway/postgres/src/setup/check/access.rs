//! Finds rules of `pg_hba.conf` that a gateway weakens, because the server sees only the gateway's
//! address, system user and encryption.

use gateway_core::config::UpstreamTls;
use gateway_core::net::upstream::CallError;

use super::{Checked, Outcome, log_in};
use crate::config::PostgresConfig;
use crate::fence::admin::{self, get};
use crate::wire::upstream;

/// Authentication methods that ask the client for no credentials.
const WITHOUT_PROOF: [&str; 3] = ["trust", "peer", "ident"];

/// A line of `pg_hba.conf` that matches the gateway's address and database.
struct Line {
    number: i32,
    kind: String,
    users: Vec<String>,
    method: String,
}

impl Checked {
    /// Reads the rules of `pg_hba.conf`, which works only if a superuser has installed the fence.
    pub(super) async fn access(&mut self, config: &PostgresConfig) -> Outcome<()> {
        // Behind a pooler, clients log in at the pooler, so the server's `pg_hba.conf` does not
        // apply to them.
        if config.pooler.is_some() {
            return Ok(());
        }
        let sql = "select line, type, users, method from fence.access_lines() with ordinality
            order by ordinality";
        let mut lines = Vec::new();
        for row in &self.rows(sql, &[]).await? {
            lines.push(Line {
                number: get(row, 0)?,
                kind: get(row, 1)?,
                users: get(row, 2)?,
                method: get(row, 3)?,
            });
        }
        self.sees_access = !lines.is_empty();
        // Ignore the lines for the gateway's own role, because no client can log in as that role.
        lines.retain(|line| line.users != [config.user.as_str()]);
        let encrypted = config.tls >= UpstreamTls::Prefer;
        for line in effective(&lines, encrypted) {
            if WITHOUT_PROOF.contains(&line.method.as_str()) {
                let (number, users) = (line.number, line.users.join(", "));
                self.unproven(&format!(
                    "line {number} of pg_hba.conf ({}, for {users})",
                    line.method
                ));
            }
        }
        if encrypted && !config.clients_need_tls && demands_tls(&lines) {
            self.unencrypted();
        }
        Ok(())
    }

    /// If `pg_hba.conf` cannot be read, tests its rules by trying the gateway's own login without a
    /// password, and without TLS.
    pub(super) async fn probe_authentication(&mut self, config: &PostgresConfig) -> Outcome<()> {
        if self.sees_access || config.pooler.is_some() {
            return Ok(());
        }
        let mut bare = config.clone();
        (bare.password, bare.password_file, bare.identity) = (None, None, None);
        let driver_config = admin::driver_config(&bare);
        if log_in(&upstream::server(&bare)?, &driver_config)
            .await
            .is_ok()
        {
            self.unproven("pg_hba.conf asks the gateway's role for no password; such a rule");
        }
        if config.tls != UpstreamTls::Disable && !config.clients_need_tls {
            bare.tls = UpstreamTls::Disable;
            // A server that allows logins without TLS asks for the password, and the driver then
            // fails by itself. An error from the server means that TLS is required.
            let plain = log_in(&upstream::server(&bare)?, &driver_config).await;
            if matches!(plain, Err(CallError::Server(_))) {
                self.unencrypted();
            }
        }
        Ok(())
    }

    /// Finds misspelt names in `fenced_users`, which would leave the real role open.
    pub(super) async fn fenced_users(&mut self, config: &PostgresConfig) -> Outcome<()> {
        let sql = "select u from unnest($1::text[]) u
            where not exists (select from pg_roles r where r.rolname = u::name)";
        for row in &self.rows(sql, &[&config.fenced_users]).await? {
            let user: &str = get(row, 0)?;
            self.note(
                format!("postgres.fenced_users lists {user:?}, and the server has no such role"),
                Some("correct the name, or create the role".to_owned()),
            );
        }
        Ok(())
    }

    fn unproven(&mut self, rule: &str) {
        self.note(
            format!(
                "{rule} admits every client on the gateway's machine without a password, even one \
                 that a local proxy relays; the gateway refuses such clients from other machines"
            ),
            Some("use scram-sha-256 for the gateway's address or socket".to_owned()),
        );
    }

    fn unencrypted(&mut self) {
        self.note(
            "the server demands TLS, and the gateway serves clients without it",
            Some("set required = true in [tls], beside a certificate and its key".to_owned()),
        );
    }
}

/// Returns the lines of `pg_hba.conf` that can decide a login. The server uses the first line that
/// matches.
fn effective(lines: &[Line], encrypted: bool) -> Vec<&Line> {
    let other = if encrypted { "hostnossl" } else { "hostssl" };
    let mut effective: Vec<&Line> = Vec::new();
    for line in lines.iter().filter(|line| line.kind != other) {
        let is_decided = |user: &String| effective.iter().any(|earlier| earlier.is_for(user));
        if !line.users.iter().all(is_decided) {
            effective.push(line);
        }
    }
    effective
}

/// Whether some user can log in with TLS but not without.
fn demands_tls(lines: &[Line]) -> bool {
    let admits = |user: &str, encrypted: bool| {
        let mut lines = effective(lines, encrypted).into_iter();
        let first = lines.find(|line| line.is_for(user));
        first.is_some_and(|line| line.method != "reject")
    };
    let mut users = lines.iter().flat_map(|line| &line.users);
    users.any(|user| admits(user, true) && !admits(user, false))
}

impl Line {
    fn is_for(&self, user: &str) -> bool {
        self.users.iter().any(|own| own == "all" || own == user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Vec<Line> {
        let line = |(text, number): (&str, i32)| {
            let words: Vec<_> = text.split(' ').map(str::to_owned).collect();
            Line {
                number,
                kind: words[0].clone(),
                users: vec![words[1].clone()],
                method: words[2].clone(),
            }
        };
        text.split("; ").zip(1..).map(line).collect()
    }

    #[test]
    fn an_earlier_line_hides_later_ones_for_its_users() {
        let lines = lines("hostssl app trust; host app md5; host all md5; host boss trust");
        let numbers = |encrypted| {
            let lines = effective(&lines, encrypted).into_iter();
            lines.map(|line| line.number).collect::<Vec<_>>()
        };
        assert_eq!(numbers(true), [1, 3]);
        assert_eq!(numbers(false), [2, 3]);
    }

    #[test]
    fn tls_is_demanded_if_a_user_has_no_plain_login() {
        for (text, expected) in [
            ("hostssl all md5", true),
            ("hostnossl all reject; host all md5", true),
            ("hostssl app md5; host app reject; host all md5", true),
            ("hostssl app md5; host all md5", false),
            ("host app reject; host all md5", false),
        ] {
            assert_eq!(demands_tls(&lines(text)), expected, "{text}");
        }
    }
}
