//! Finds the roles whose backups the fence affects: `pg_dump` either fails on the fence's tables,
//! or can read the passes in them.

use super::{Checked, Outcome};
use crate::backend::postgres::fence::admin::get;
use crate::backend::postgres::install::administrator;
use crate::config::PostgresConfig;
use crate::net::upstream::InstallError;
use crate::telemetry::findings::Finding;

/// Lists the ordinary logins that can read the passes, and those that can read all tables except
/// the fence's. Like `pg_dump`, the query ignores temporary tables and those of extensions. With
/// `$2`, it also answers for a fence that is yet to be installed.
const READERS: &str = "
    with dumped as materialized (
      select c.oid, c.relnamespace from pg_class c join pg_namespace n on n.oid = c.relnamespace
       where c.relkind in ('r', 'p') and n.nspname not in ('fence', 'information_schema')
         and not starts_with(n.nspname, 'pg_') and not exists (
           select from pg_depend d
            where d.classid = 'pg_class'::regclass and d.objid = c.oid and d.deptype = 'e')
    ), login as (
      select r.oid, quote_ident(r.rolname) as name,
             coalesce(has_table_privilege(r.oid, c.oid, 'select'),
               pg_has_role(r.oid, to_regrole('pg_read_all_data'), 'usage'), false) as reads_passes
        from pg_roles r left join pg_class c
          on c.relnamespace = to_regnamespace('fence') and c.relname = 'epoch'
       where (c.oid is not null or $2) and r.rolcanlogin and not r.rolsuper
         and r.rolname <> $1 and has_database_privilege(r.oid, current_database(), 'connect'))
    select l.reads_passes, string_agg(l.name, ', ' order by l.name) from login l
     where l.reads_passes or not exists (
       select from dumped t where not has_table_privilege(l.oid, t.oid, 'select')
           or not has_schema_privilege(l.oid, t.relnamespace, 'usage'))
     group by 1 order by 1";

/// Returns the notes on backups and schema tools that precede an installation. Only a failed login
/// is an error.
pub(crate) async fn before_install(
    config: &PostgresConfig,
    admin_url: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let mut checked = Checked::new(administrator(config, admin_url).await?, config);
    // Without a URL, the gateway's role is the administrator's, and may well make the backups.
    let exempt = admin_url.map_or("", |_| &config.user);
    if let Err(error) = checked.readers(exempt, true).await {
        checked.note(
            format!("cannot list the roles whose pg_dump will fail: {error}"),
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
            let (what, remedy) = match get(row, 0)? {
                true => (
                    "these roles can read the fence's passes (secret values that stand for \
                     tickets), and so could write without a lock, as if they were a current \
                     holder",
                    "let no application log in as one of them, and add --exclude-schema=fence \
                     --exclude-schema=fence_api to their pg_dump",
                ),
                false => (
                    "pg_dump of the whole database fails for these roles, which can read every \
                     table except the fence's",
                    "if one of them makes backups, add --exclude-schema=fence \
                     --exclude-schema=fence_api to its pg_dump",
                ),
            };
            let roles: &str = get(row, 1)?;
            self.note(format!("{what}: {roles}"), Some(remedy.to_owned()));
        }
        Ok(())
    }
}
