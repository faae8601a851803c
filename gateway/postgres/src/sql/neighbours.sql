-- Stops a first installation that could harm other programs, and names all such effects at once.
--
-- A dump ends at the fence's first table, and a pipe can hide its exit code. The server cannot show
-- which roles make dumps, or of which tables, so every ordinary login counts.
do $lockd$
declare
  own regnamespace := to_regnamespace('fence');
  is_new boolean := not exists (
    select from pg_depend d where d.refclassid = 'pg_namespace'::regclass and d.refobjid = own);
  is_trial boolean := exists (select from pg_proc p
    where p.pronamespace = own and p.proname = 'is_guarded' and strpos(p.prosrc, {of_trial}) > 0);
  -- A gateway's role makes no backups, unless it is also the administrator's.
  logins text := (select string_agg(quote_ident(r.rolname), ', ' order by r.rolname) from pg_roles r
    where r.rolcanlogin and not r.rolsuper
      and has_database_privilege(r.oid, current_database(), 'connect')
      and (r.rolname = current_user or r.rolname <> current_setting('fence.gateway')
        and shobj_description(r.oid, 'pg_authid') is distinct from 'made by gateway install'));
  publications text := (select string_agg(quote_ident(p.pubname), ', ' order by p.pubname)
    from pg_publication p where p.puballtables);
  effects text[];
begin
  if (is_new or is_trial) and logins is not null and not {ignores_backups} then
    effects := effects || format(E'- with the fence, pg_dump can fail for these roles: %s\n'
      '  Add --exclude-schema=fence --exclude-schema=fence_api to each pg_dump that they run. Then '
      'repeat this command with --backups-prepared, or set gateway.backupsPrepared=true in the '
      'Helm chart', logins);
  end if;
  if is_new and publications is not null and not {ignores_publications} then
    effects := effects || format(E'- the publication %s is for all tables, so it would include the '
      'fence''s, and each subscription to it would stop\n'
      '  Create these tables at the subscribers, and then repeat this command with '
      '--ignore-publications:\n%s', publications, {tables_for_subscribers});
  end if;
  if effects is not null then
    raise exception E'%\n%', {unprepared}, array_to_string(effects, E'\n')
      using errcode = 'object_in_use';
  end if;
end $lockd$;
