//! The notes on backups: tools must leave out the fence's schemas, and some roles can read the
//! passes in them.

use gateway_core::net::upstream::InstallError;
use gateway_core::telemetry::findings::Finding;

use super::{Checked, Outcome};
use crate::config::PostgresConfig;
use crate::fence::admin::get;
use crate::install::administrator;

/// Lists the ordinary logins that can read the passes, except for the role `$1`. With `$2`, it also
/// answers for a fence that is yet to be installed.
const READERS: &str = "
    select string_agg(quote_ident(r.rolname), ', ' order by r.rolname)
      from pg_roles r left join pg_class c
        on c.relnamespace = to_regnamespace('fence') and c.relname = 'epoch'
     where (c.oid is not null or $2) and r.rolcanlogin and not r.rolsuper and r.rolname <> $1
       and has_database_privilege(r.oid, current_database(), 'connect')
       and coalesce(has_table_privilege(r.oid, c.oid, 'select'),
             pg_has_role(r.oid, to_regrole('pg_read_all_data'), 'usage'))
    having count(*) > 0";

/// Returns the notes on backups and schema tools that precede an installation. Only a failed login
/// is an error.
pub async fn before_install(
    config: &PostgresConfig,
    admin_url: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let mut checked = Checked::new(administrator(config, admin_url).await?, config);
    // Without a URL, the gateway's role is the administrator's, and may well make the backups.
    let exempt = admin_url.map_or("", |_| &config.user);
    if let Err(error) = checked.readers(exempt, true).await {
        checked.note(
            format!("cannot list the roles that could read the fence's passes: {error}"),
            None,
        );
    }
    let remedy = "pg_dump needs --exclude-schema=fence --exclude-schema=fence_api, also in the \
                  schema dumps of Rails and dbmate\n\
                  Doctrine fails without schema_filter: ~^(?!fence\\.)~\n\
                  for other tools, see docs/gateway/migrations.md";
    checked.note(
        "tools that read the whole database must leave out the fence's schemas",
        Some(remedy.to_owned()),
    );
    Ok(checked.findings)
}

impl Checked {
    pub(super) async fn dumps(&mut self, gateway_role: &str) -> Outcome<()> {
        self.readers(gateway_role, false).await
    }

    async fn readers(&mut self, gateway_role: &str, is_planned: bool) -> Outcome<()> {
        for row in &self.rows(READERS, &[&gateway_role, &is_planned]).await? {
            let what = "these roles can read the fence's passes (secret values that stand for \
                        tickets), and so could write without a lock, as if they were a current \
                        holder";
            let remedy = "let no application log in as one of them, and add \
                          --exclude-schema=fence --exclude-schema=fence_api to their pg_dump";
            let roles: &str = get(row, 0)?;
            self.note(format!("{what}: {roles}"), Some(remedy.to_owned()));
        }
        Ok(())
    }
}
