-- Removes the objects that `gateway install` has created in this database, and the roles that no
-- other database uses. The triggers of guarded tables are dropped with the functions that they
-- call. Ends the fenced connections, which no later fence would know.
do $lockd$
declare
  made text := 'made by gateway install';
  machines oid := to_regrole(quote_ident('fence_gateways_' || current_database()));
  users oid[];
  role name;
  guarded regclass;
  pids int[];
  starts timestamptz[];
  running int[];
  superuser int;
  deadline timestamptz;
begin
  if to_regnamespace('fence') is not null and to_regclass('fence.hw') is null
     and coalesce(obj_description(to_regnamespace('fence'), 'pg_namespace'), '')
       not like 'lockd fence%'
  then
    raise exception 'the schema fence in the database % is not lockd''s', current_database()
      using errcode = 'invalid_schema_name', hint = 'It is left as it is.';
  end if;
  select array_agg(distinct a.grantee) into users
    from pg_proc p, aclexplode(p.proacl) a where p.pronamespace = to_regnamespace('fence');
  -- Add the roles of `gateway setup` and their group: see machine_roles.sql.
  users := users || machines || array(
    select r.oid from pg_auth_members m join pg_roles r on r.oid = m.member
     where m.roleid = machines and r.rolname ~ '{machine_role}');
  -- Lock the guarded tables before the fence's tables, in the same order as writers, to avoid a
  -- deadlock.
  for guarded in
    select c.oid from pg_trigger g join pg_class c on c.oid = g.tgrelid
     where g.tgname = 'fence_guard' and c.relkind <> 'f' and not c.relispartition
       and has_table_privilege(c.oid, 'update') order by 1
  loop
    begin
      execute format('lock table %s in access exclusive mode', guarded);
    exception when lock_not_available then
      raise exception 'the table % is in use', guarded using errcode = 'lock_not_available';
    end;
  end loop;
  begin
    -- Wait for the pins, which lock no table: see pin.sql.
    perform pg_advisory_xact_lock(x'6c6f636b'::int, x'70696e73'::int);
    -- Stop admissions, in their order of locks, and list the fenced connections. This calls no
    -- function of the fence, which may be old or damaged: see fence.covers_connection.
    if to_regclass('fence.hw') is not null then lock table fence.hw; end if;
    begin
      lock table fence.session;
      select array_agg(s.pid), array_agg(s.started) into pids, starts
        from fence.session s where s.number >= 1::bigint << 62;
    exception when invalid_schema_name or undefined_table or undefined_column then null;
    end;
    drop schema if exists fence cascade;
  exception when lock_not_available then
    raise exception 'the fence is in use; end the open transactions that have presented a ticket'
      using errcode = 'lock_not_available';
  end;
  if exists (select from pg_namespace n
    where n.nspname = 'fence_api' and n.nspowner = to_regrole('fence_owner'))
  then
    drop schema fence_api cascade;
  end if;
  -- A rollback cannot undo this step, so it follows all waits for tables. It precedes the removal
  -- of fence_owner, through which an administrator may see and end backends.
  while pids is not null loop
    perform pg_stat_clear_snapshot();
    select array_agg(a.pid), min(a.pid) filter (where r.rolsuper) into running, superuser
      from pg_stat_activity a left join pg_roles r on r.oid = a.usesysid
     where a.datname = current_database() and a.pid <> pg_backend_pid()
       and (a.pid, a.backend_start) in (select * from unnest(pids, starts));
    exit when running is null;
    if superuser is not null and current_setting('is_superuser') = 'off' then
      raise exception 'a superuser has a fenced connection, which % may not end', current_user
        using errcode = 'insufficient_privilege',
          hint = format('Stop its job. Or, as a superuser: select pg_terminate_backend(%s);',
            superuser);
    elsif deadline is null then
      deadline := clock_timestamp() + interval '5 s';
      perform pg_terminate_backend(v.pid) from unnest(running) v (pid);
      perform set_config('fence.report',
        'fenced connections that were ended: ' || cardinality(running), true);
    elsif clock_timestamp() > deadline then
      raise exception 'the fenced connection of backend % was terminated, and has not ended',
        running[1] using errcode = 'lock_not_available';
    end if;
    perform pg_sleep(0.01);
  end loop;
  for role in
    select r.rolname from pg_roles r
     where r.rolname = 'fence_owner'
        or (r.rolname = current_setting('fence.gateway') or r.oid = any (users))
       and shobj_description(r.oid, 'pg_authid') = made
  loop
    execute format('revoke connect on database %I from %I', current_database(), role);
    begin
      execute format('drop role %I', role);
    exception when dependent_objects_still_exist or insufficient_privilege then
      raise warning 'the role % stays: %', role, sqlerrm;
    end;
  end loop;
  if to_regrole('fence_owner') is null
     and shobj_description(to_regrole('fence_admin_option'), 'pg_authid') = made
  then
    begin
      drop role fence_admin_option;
    exception when dependent_objects_still_exist or insufficient_privilege then
      raise warning 'the role fence_admin_option stays: %', sqlerrm;
    end;
  end if;
-- Dropping a trigger takes more locks than creating it, so an installation can guard more tables
-- than this transaction can free. Several transactions could leave half of them unguarded after a
-- failure, so that choice is the administrator's.
exception when out_of_memory then
  raise exception 'the server cannot remove the guards of so many tables in one transaction (%). '
      'Nothing was changed', sqlerrm
    using errcode = 'object_in_use', hint = 'Stop all gateways and their jobs. Then remove the '
      || 'guards one by one, with this line in psql as the administrator, and repeat this '
      || E'command:\n'
      || $$select format('select fence.unguard(%L)', n.nspname || '.' || c.relname) $$
      || 'from pg_trigger g join pg_class c on c.oid = g.tgrelid '
      || 'join pg_namespace n on n.oid = c.relnamespace '
      || $$where g.tgname = 'fence_guard' and g.tgparentid = 0 \gexec$$;
end $lockd$;
