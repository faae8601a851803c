//! The SQL that finds the logins whose `pg_dump` the fence breaks, and stops a first installation
//! for them. Such a dump ends at the fence's first table, and a pipe can hide its exit code.

use super::sql::{OF_TRIAL, literal};

/// Lists the ordinary logins that can read the passes, and those that can read all tables except
/// the fence's, also by `pg_dump --role`. Like `pg_dump`, the query ignores temporary tables and
/// those of extensions. It leaves out the role `$1`. With `$2`, it also answers for a fence that is
/// yet to be installed.
pub(super) const READERS: &str = "
    with dumped as materialized (
      select c.oid, c.relnamespace from pg_class c join pg_namespace n on n.oid = c.relnamespace
       where c.relkind in ('r', 'p') and n.nspname not in ('fence', 'information_schema')
         and not starts_with(n.nspname, 'pg_') and not exists (
           select from pg_depend d
            where d.classid = 'pg_class'::regclass and d.objid = c.oid and d.deptype = 'e')
    ), ordinary as materialized (
      select r.oid, r.rolname, r.rolcanlogin,
             coalesce(has_table_privilege(r.oid, c.oid, 'select'),
               pg_has_role(r.oid, to_regrole('pg_read_all_data'), 'usage'), false) as reads_passes
        from pg_roles r left join pg_class c
          on c.relnamespace = to_regnamespace('fence') and c.relname = 'epoch'
       where (c.oid is not null or $2) and not r.rolsuper
    ), broken as materialized (
      select r.oid from ordinary r where not r.reads_passes and not exists (
        select from dumped t where not has_table_privilege(r.oid, t.oid, 'select')
            or not has_schema_privilege(r.oid, t.relnamespace, 'usage')))
    select l.reads_passes, string_agg(quote_ident(l.rolname), ', ' order by l.rolname) as roles
      from ordinary l
     where l.rolcanlogin and l.rolname <> $1
       and has_database_privilege(l.oid, current_database(), 'connect')
       and (l.reads_passes or l.oid in (select b.oid from broken b)
            or exists (select from broken b where pg_has_role(l.oid, b.oid, 'member')))
     group by 1 order by 1";

/// The gateway's role makes no backups, unless it is also the administrator's.
const EXEMPT: &str = "coalesce(nullif(current_setting('fence.gateway'), current_user::text), '')";

/// Returns a statement that fails if this is a first installation, and would break a dump. The
/// fence of `gateway dev` does not count as an installation, because that command does not stop.
pub(super) fn refusal() -> String {
    let readers = READERS.replace("$1", EXEMPT).replace("$2", "true");
    let of_trial = literal(OF_TRIAL);
    format!(
        "do $lockd$
declare
  own regnamespace := to_regnamespace('fence');
  names text;
begin
  -- The next step refuses a schema of this name that is not lockd's.
  if exists (
    select from pg_depend d where d.refclassid = 'pg_namespace'::regclass and d.refobjid = own)
    and not exists (select from pg_proc p where p.pronamespace = own
                       and p.proname = 'is_guarded' and strpos(p.prosrc, {of_trial}) > 0)
  then
    return;
  end if;
  select r.roles into names from ({readers}) r where not r.reads_passes;
  if names is not null then
    raise exception 'with the fence, pg_dump of the whole database fails for these roles: %. '
        'Nothing was changed', names
      using errcode = 'object_in_use', hint = 'Add --exclude-schema=fence '
        || '--exclude-schema=fence_api to each pg_dump that they run. Then repeat this command '
        || 'with --backups-prepared, or set gateway.backupsPrepared=true in the Helm chart';
  end if;
end $lockd$;"
    )
}
