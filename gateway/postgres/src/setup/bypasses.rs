//! The part of `gateway check` that finds ways past the fence: changes that no trigger sees, and
//! roles that could disable a trigger. Where a privilege is the cause, the finding includes the
//! statement that fixes it.

use super::check::{Checked, Outcome};
use super::sql::TABLES_FOR_SUBSCRIBERS;
use crate::config::{PostgresConfig, Unguarded};
use crate::fence::admin::get;

/// Finds roles that could remove or replace the fence's triggers. Each row has the problem, with
/// the tables affected, and its remedy.
const RIGHTS_OVER_GUARDS: &str = "
    with administrator as (
      select distinct r.oid, r.rolname from pg_roles r join pg_auth_members m on m.member = r.oid
       where m.roleid in (to_regrole('fence_owner'), to_regrole('fence_admin_option'))
         and m.admin_option and not r.rolsuper and r.rolname <> 'fence_admin_option'
         and not pg_has_role(r.oid, to_regrole('fence_owner'), 'usage')
    ), guarded as (
      select c.oid::regclass::text as name, c.relowner as owner, c.relacl as rights
        from pg_trigger t join pg_class c on c.oid = t.tgrelid join pg_proc p on p.oid = t.tgfoid
       where t.tgname = 'fence_guard' and p.pronamespace = 'fence'::regnamespace
    ), owner as (
      select g.owner as oid, r.rolname, r.rolcanlogin,
             string_agg(g.name, ', ' order by g.name) as names
        from guarded g join pg_roles r on r.oid = g.owner where not r.rolsuper
       group by g.owner, r.rolname, r.rolcanlogin)
    select format('%s may replace the triggers that guard %s', r.who, string_agg(r.name, ', ')),
           format('revoke trigger on %s from %s;', string_agg(r.name, ', '), r.who)
      from (select distinct g.name,
                   case a.grantee when 0 then 'public' else a.grantee::regrole::text end as who
              from guarded g, aclexplode(g.rights) a
             where a.privilege_type = 'TRIGGER' and a.grantee <> g.owner and not exists (
                     select from pg_roles s where s.oid = a.grantee and s.rolsuper)
             order by 1) r
     group by r.who
    union all
    select format('%I owns %s, can log in, and could drop the triggers', o.rolname, o.names),
           'let a role without login own the tables, and grant what is needed'
      from owner o where o.rolcanlogin
    union all
    select format('%I is a member of %I, which owns %s, and could drop the triggers',
             m.rolname, o.rolname, o.names),
           format('revoke %I from %I;', o.rolname, m.rolname)
      from owner o join pg_roles m on m.rolcanlogin and not m.rolsuper and m.oid <> o.oid
       and pg_has_role(m.oid, o.oid, 'member')
    union all
    select format('%I may create roles: before PostgreSQL 16 it can join fence_owner, and take the '
             'fence away', r.rolname),
           format('-- unless it installs the fence: alter role %I nocreaterole;', r.rolname)
      from pg_roles r
     where r.rolcreaterole and not r.rolsuper
       and current_setting('server_version_num')::int < 160000
    union all
    select format('%I can write the tables of the fence itself, by way of %I',
             r.rolname, g.rolname),
           format('revoke %I from %I;', g.rolname, r.rolname)
      from pg_roles r join pg_roles g on g.rolname in ('pg_write_all_data', 'fence_owner')
     where r.rolcanlogin and not r.rolsuper and pg_has_role(r.oid, g.oid, 'member')
       and not (g.rolname = 'fence_owner' and r.oid in (select a.oid from administrator a))
    union all
    select format('%I has made fence_owner, and can take the fence away: let no application log in '
             'as it', a.rolname), null
      from administrator a";

/// Finds publications that include the fence's own tables: `for all tables` cannot exclude any.
const PUBLICATIONS: &str = "
    select string_agg(quote_ident(p.pubname), ', ' order by p.pubname)
      from pg_publication p where p.puballtables";

/// Finds revocable privileges that allow writes which no trigger sees. Each row has the problem and
/// the statement that fixes it.
const RIGHTS: &str = "
    select 'large objects can be written by everybody, and no trigger guards them',
           'revoke execute on function ' || string_agg(p.oid::regprocedure::text, ', ')
             || ' from public;'
      from pg_proc p
     where p.pronamespace = 'pg_catalog'::regnamespace
       and p.proname in ('lo_creat', 'lo_create', 'lo_from_bytea', 'lo_put', 'lo_truncate',
         'lo_truncate64', 'lo_unlink', 'lowrite')
       and has_function_privilege('public', p.oid, 'execute')
    having count(*) > 0
    union all
    select format('sequences can be set back by %s, and no trigger guards them', r.who),
           format('revoke update on sequence %s from %s;', string_agg(r.sequence, ', '), r.who)
      from (select c.oid::regclass::text as sequence,
                   case a.grantee when 0 then 'public' else a.grantee::regrole::text end as who
              from pg_class c, aclexplode(c.relacl) a
             where c.relkind = 'S' and a.privilege_type = 'UPDATE' and a.grantee <> c.relowner
             order by 1) r
     group by r.who
    union all
    select 'dblink lets everybody write by way of another session, which shows no ticket',
           'revoke execute on function ' || string_agg(p.oid::regprocedure::text, ', ')
             || ' from public;'
      from pg_extension e
      join pg_depend d on d.refclassid = 'pg_extension'::regclass and d.refobjid = e.oid
       and d.classid = 'pg_proc'::regclass and d.deptype = 'e'
      join pg_proc p on p.oid = d.objid and has_function_privilege('public', p.oid, 'execute')
     where e.extname = 'dblink'
    having count(*) > 0
    union all
    select format('the subscription %s writes to %s, and needs no ticket',
             s.subname, r.srrelid::regclass),
           format('alter subscription %I disable;', s.subname)
      from pg_subscription s join pg_subscription_rel r on r.srsubid = s.oid
      join pg_trigger t on t.tgrelid = r.srrelid and t.tgname = 'fence_guard'";

impl Checked {
    /// Reports roles that could remove the fence's triggers, and publications of the fence's
    /// tables. `install` reports these too.
    pub(crate) async fn rights_over_guards(&mut self) -> Outcome<()> {
        for row in &self.rows(RIGHTS_OVER_GUARDS, &[]).await? {
            self.note(get::<&str>(row, 0)?, get(row, 1)?);
        }
        for row in &self.rows(PUBLICATIONS, &[]).await? {
            if let Some(publications) = get::<Option<&str>>(row, 0)? {
                let what = "these publications are for all tables, including the fence's, so a \
                            subscription stops if its database lacks the fence's tables";
                self.note(
                    format!("{what}: {publications}"),
                    Some(TABLES_FOR_SUBSCRIBERS.to_owned()),
                );
            }
        }
        Ok(())
    }

    pub(crate) async fn ways_around(&mut self, config: &PostgresConfig) -> Outcome<()> {
        let sql = "select current_setting('max_prepared_transactions')::int,
            (select string_agg(rolname, ', ' order by rolname) from pg_roles
              where rolsuper and rolcanlogin)";
        let rows = self.rows(sql, &[]).await?;
        let Some(row) = rows.first() else {
            return Ok(());
        };
        if get::<i32>(row, 0)? > 0 && !config.guards.is_empty() {
            self.note(
                "prepared transactions are possible (max_prepared_transactions is above 0); one \
                 that is pending blocks newer holders of its lock until it is committed or rolled \
                 back",
                Some("alter system set max_prepared_transactions = 0; -- and restart".to_owned()),
            );
        }
        if let Some(superusers) = get::<Option<&str>>(row, 1)? {
            self.note(
                format!("superusers can switch the fence off: {superusers}"),
                None,
            );
        }
        if !config.guards.is_empty() {
            for row in &self.rows(RIGHTS, &[]).await? {
                self.note(get::<&str>(row, 0)?, Some(get(row, 1)?));
            }
        }
        if config.unguarded == Unguarded::ReadOnly {
            let address = "select inet_client_addr()::text, quote_ident(current_database())";
            let row = self.rows(address, &[]).await?;
            if let Some(row) = row.first() {
                let (own, database): (Option<&str>, &str) = (get(row, 0)?, get(row, 1)?);
                self.note(
                    "a client that bypasses the gateway is not read-only without a ticket, so it \
                     can write without a lock; let only the gateway connect",
                    Some(format!(
                        "host {database} all {} scram-sha-256 # in pg_hba.conf, as the only line \
                         for this database",
                        own.unwrap_or("127.0.0.1/32")
                    )),
                );
            }
        }
        Ok(())
    }
}
