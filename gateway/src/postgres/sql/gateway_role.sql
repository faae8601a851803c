-- No role may call the fence's functions,
do $lockd$ declare f regprocedure; begin
  for f in select p.oid from pg_proc p where p.pronamespace = 'fence'::regnamespace loop
    execute format('alter function %s owner to fence_owner', f);
    execute format('revoke all on function %s from public', f);
  end loop;
end $lockd$;

-- but the roles that gateways log in as: the one of this configuration, which is made if it is not
-- there, and those of others. One that was made here is marked: its password follows the
-- configuration, and it goes when the fence is removed. Version 4 left no marks.
do $lockd$
declare
  gateway name := current_setting('fence.gateway');
  password text := current_setting('fence.password');
  made text := 'made by gateway install';
  from_before boolean := current_setting('fence.replaced') = 'lockd fence, version 4';
  known pg_roles;
  others name[] := array(
    select r.rolname from pg_proc p, aclexplode(p.proacl) a join pg_roles r on r.oid = a.grantee
     where p.oid = 'fence.identify'::regproc and a.grantee <> p.proowner);
  login name;
begin
  select * into known from pg_roles r where r.rolname = gateway;
  if not found then
    execute format('create role %I login', gateway);
  end if;
  if known is null or from_before and gateway = any (others)
     and not (known.rolsuper or known.rolcreaterole or known.rolcreatedb) then
    execute format('comment on role %I is %L', gateway, made);
  end if;
  if password <> '' and made = (select shobj_description(r.oid, 'pg_authid')
                                  from pg_roles r where r.rolname = gateway) then
    begin
      execute format('alter role %I password %L', gateway, password);
    exception when others then
      -- The server would log the statement along with its own error.
      raise exception 'the password of the role % cannot be set: %', gateway, sqlerrm
        using errcode = sqlstate;
    end;
  end if;
  foreach login in array others || gateway loop
    if not has_database_privilege(login, current_database(), 'connect') then
      execute format('grant connect on database %I to %I', current_database(), login);
    end if;
    execute format('grant usage on schema fence to %I', login);
    execute format('grant execute on function fence.identify, fence.admit, fence.evict,
      fence.give_back, fence.forget, fence.begin_era, fence.set_horizon, fence.seed, fence.retire,
      fence.marks, fence.highest, fence.is_behind, fence.is_current, fence.is_overtaken,
      fence.is_guarded, fence.observes, fence.refusals, fence.unusable_column to %I', login);
    -- For the way back: a gateway of release 0.1 does not start unless it may call all functions
    -- that it does not know. These run with the caller's rights.
    execute format('grant execute on function fence.in_the_way, fence.row_triggers, fence.told
      to %I', login);
  end loop;
end $lockd$;
