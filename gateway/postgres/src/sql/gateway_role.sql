-- The fence belongs to fence_owner, and no other role may call its functions without a grant.
do $lockd$ declare o record; begin
  for o in
    select c.oid::regclass as name from pg_class c
     where c.relnamespace = 'fence'::regnamespace and c.relkind in ('r', 'v')
       and c.relowner <> 'fence_owner'::regrole
  loop
    execute format('alter table %s owner to fence_owner', o.name);
  end loop;
  for o in
    select p.oid::regprocedure as name, p.proname ~ '^rows_[0-9a-f]{32}$' as guards_rows
      from pg_proc p
     where p.pronamespace = 'fence'::regnamespace and not starts_with(p.proname, 'rows_installer_')
  loop
    execute format('alter function %s owner to fence_owner', o.name);
    continue when o.guards_rows; -- See fence.function_for_rows.
    execute format('revoke all on function %s from public', o.name);
  end loop;
  -- ALTER DEFAULT PRIVILEGES may have granted the functions to applications: see schema_usage.sql.
  for o in
    select p.oid::regprocedure as name, r.rolname
      from pg_proc p, aclexplode(p.proacl) a join pg_roles r on r.oid = a.grantee
     where p.pronamespace = 'fence'::regnamespace and p.proname <> 'guard_new_tables'
       and case when a.grantee <> p.proowner then not fence.has_own_usage(r.rolname) end
       and pg_has_role(p.proowner, 'usage')
  loop
    execute format('revoke all on function %s from %I cascade', o.name, o.rolname);
  end loop;
end $lockd$;

-- An administrator that is not a superuser needs these grants to guard new tables and to remove
-- rules later. That applies to the first administrator, and to each one that installs rules.
do $lockd$ declare o record; begin
  for o in
    select r.rolname, (select string_agg(p.oid::regprocedure::text, ', ') from pg_proc p
             where p.pronamespace = i.pronamespace and p.proowner = 'fence_owner'::regrole
               and (not p.prosecdef or p.prorettype = 'trigger'::regtype
                    or p.proname in ('guard_new_tables', 'rows_list_cell'))) as functions
      from pg_proc i join pg_roles r on not r.rolsuper and (r.oid = i.proowner
        or r.rolname = current_user and current_setting('fence.rules') <> '[]')
     where i.oid = to_regprocedure('fence.rows_installer_guard(oid[])')
  loop
    execute format('grant usage on schema fence to %I with grant option', o.rolname);
    execute format('grant execute on function %s to %I', o.functions, o.rolname);
    execute format('grant execute on function fence.guard_new_tables to %I with grant option',
      o.rolname);
  end loop;
end $lockd$;

-- An administrator that already has a grant option becomes the grantor, also of a grant to itself.
-- No dump with such a grant can be restored, and pg_upgrade fails. Only its grantor can revoke it.
do $lockd$
declare
  own text := current_setting('role');
  o record;
begin
  for o in
    select s.name, r.rolname from (
        select 'schema fence', n.nspacl, n.nspowner from pg_namespace n where n.nspname = 'fence'
        union all
        select 'function fence.guard_new_tables', p.proacl, p.proowner from pg_proc p
         where p.oid = 'fence.guard_new_tables'::regproc
      ) s (name, rights, owner), aclexplode(s.rights) a join pg_roles r on r.oid = a.grantee
     where a.grantor = a.grantee and a.grantee <> s.owner and pg_has_role(r.oid, 'usage')
  loop
    if o.rolname <> current_user then perform set_config('role', o.rolname, true); end if;
    execute format('revoke %s on %s from current_user',
      case o.name when 'schema fence' then 'usage' else 'execute' end, o.name);
    perform set_config('role', own, true);
  end loop;
end $lockd$;

-- Grants access to the roles of all gateways, and creates this configuration's role if it is
-- missing. A role created here is labelled as the fence's: its password follows the configuration
-- unless another gateway uses it too, and it is dropped when the fence is removed. Version 4
-- labelled no roles.
do $lockd$
declare
  gateway name := current_setting('fence.gateway');
  password text := current_setting('fence.password');
  made text := 'made by gateway install';
  from_before boolean := current_setting('fence.replaced') = 'lockd fence, version 4';
  known pg_roles;
  others name[] := array(
    select r.rolname from pg_proc p, aclexplode(p.proacl) a join pg_roles r on r.oid = a.grantee
     where p.oid = 'fence.identify'::regproc and a.grantee <> p.proowner
    -- See machine_roles.sql.
    union select r.rolname from pg_auth_members m join pg_roles r on r.oid = m.member
     where m.roleid = to_regrole(quote_ident('fence_gateways_' || current_database()))
       and r.rolname ~ '{machine_role}' and shobj_description(r.oid, 'pg_authid') = made);
  login name;
  shared text;
  leftover text;
begin
  select * into known from pg_roles r where r.rolname = gateway;
  if not found then
    begin
      execute format('create role %I login', gateway);
    exception when insufficient_privilege then
      raise exception '% %', sqlerrm, gateway using errcode = sqlstate,
        hint = format('As a superuser: alter role %I createrole;', current_user);
    end;
  end if;
  if known is null or from_before and gateway = any (others)
     and not (known.rolsuper or known.rolcreaterole or known.rolcreatedb) then
    execute format('comment on role %I is %L', gateway, made);
  end if;
  select string_agg(s.place, ', ') into shared from (
    select distinct 'the database ' || quote_ident(d.datname)
      from pg_shdepend u join pg_database d on d.oid = u.dbid and d.datname <> current_database()
     where u.refclassid = 'pg_authid'::regclass and u.refobjid = known.oid
    union all
    -- Earlier releases did not record which gateway's rule guards a table.
    select 'the table ' || t from fence.guarded_by_others(current_setting('fence.rules')::jsonb) t
      left join fence.named_by(fence.rules()) n on n.root = t
     where gateway = any (others) and coalesce(n.rule ->> 'gateway' = gateway,
       cardinality(others) = 1)
  ) s (place);
  leftover := case when shared like '%the table %' then
    'If no gateway has a rule for such a table, as for a detached partition, run '
    'select fence.unguard(''schema.table''); and install again.' end;
  if shared is not null or made is distinct from (
    select shobj_description(r.oid, 'pg_authid') from pg_roles r where r.rolname = gateway)
  then
    -- The server rejects the configured password, so no gateway could log in, and the triggers
    -- would block all of the applications' writes.
    if current_setting('fence.password_fails', true) = 'true' then
      raise exception 'the role % has another password than the configuration, and %', gateway,
          coalesce('is also that of the gateway for ' || shared, 'was not created by `install`')
        using errcode = 'object_in_use', hint = concat(leftover || ' Otherwise: ', format(
          'Configure that password, or a role of this gateway''s own. To change it for all who '
          'use it: alter role %I password ''..'';', gateway));
    elsif shared is not null and password <> '' then
      perform fence.tell(format('the password of the role %s is left as it is: the gateway for %s '
        'uses it too%s', gateway, shared, '. ' || leftover));
    end if;
  elsif password <> '' then
    begin
      execute format('alter role %I password %L', gateway, password);
    exception when others then
      -- Raise a new error, because the server would log the original one together with the
      -- statement that contains the password.
      if sqlstate <> '42501' or current_setting('fence.password_fails', true) = 'true' then
        raise exception 'the password of the role % cannot be set: %', gateway, sqlerrm
          using errcode = sqlstate, hint = format('As the administrator who created that role, '
            'or as a superuser: grant %I to %I with admin option;', gateway, current_user);
      end if;
      perform fence.tell(format('the password of the role %s is left as it is: %s may not change '
        'it', gateway, current_user));
    end;
  end if;
  foreach login in array others || gateway loop
    if not has_database_privilege(login, current_database(), 'connect') then
      if not has_database_privilege(current_database(), 'connect with grant option')
         and login = gateway
      then
        raise exception '% may not let the gateway''s role connect', quote_ident(current_user)
          using errcode = 'insufficient_privilege', hint = format('As the owner of the database: '
            'grant connect on database %I to %I with grant option;', current_database(),
            current_user);
      end if;
      execute format('grant connect on database %I to %I', current_database(), login);
    end if;
    execute format('grant usage on schema fence to %I', login);
    execute format('grant execute on function fence.identify, fence.admit, fence.evict,
      fence.give_back, fence.forget, fence.begin_era, fence.set_horizon, fence.seed, fence.retire,
      fence.marks, fence.highest, fence.is_behind, fence.is_current,
      fence.is_guarded, fence.refusals, fence.guard_new_tables, fence.access_lines,
      fence.admit_many, fence.marks_after, fence.raise_horizon, fence.remove_marks, fence.compact,
      fence.marks_of, fence.rows_list_cell, fence.rows_record_replica, fence.rows_holders,
      fence.rows_end_lost to %I', login);
    -- Also grant the functions that run with the caller's rights, because an earlier gateway does
    -- not start unless it may call all functions that it does not know.
    execute format('grant execute on function %s to %I', (
      select string_agg(p.oid::regprocedure::text, ', ') from pg_proc p
       where p.pronamespace = 'fence'::regnamespace and not p.prosecdef), login);
  end loop;
end $lockd$;
