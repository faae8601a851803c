-- Remembers the installed guard rules, and guards tables that are created later.

-- Stores the guard rules as a constant in a function. A table would be part of publications FOR ALL
-- TABLES, and would stop their subscribers.
create or replace function fence.remember(rules jsonb) returns void
language plpgsql as $$
begin
  execute format('create or replace function fence.rules() returns jsonb language sql stable as %L',
    format('select %L::pg_catalog.jsonb', coalesce(rules, '[]')));
end $$;

do $lockd$ begin
  if to_regprocedure('fence.rules()') is null then perform fence.remember('[]'); end if;
end $lockd$;

-- Lists the tables, views and foreign tables that rules name, each with its rule: the one that names
-- its schema, or else the first pattern that matches. Must agree with `rule_for` in rules.rs.
create or replace function fence.named_by(
  rules jsonb, out root oid, out rule jsonb, out by_pattern boolean, out number bigint)
returns setof record language sql stable as $$
  select distinct on (c.oid) c.oid, r.rule, strpos(r.rule ->> 'schema', '*') > 0, r.number
    from jsonb_array_elements(rules) with ordinality r (rule, number)
    join pg_class c on c.relname = (r.rule ->> 'table')::name and c.relkind in ('r', 'p', 'v', 'f')
    join pg_namespace n on n.oid = c.relnamespace
     and n.nspname like replace(fence.like('exact', r.rule ->> 'schema'), '*', '%')
   where n.nspname not in ('fence', 'information_schema') and not starts_with(n.nspname, 'pg_')
   order by 1, 3, 4
$$;

-- Lists all tables that guard rules cover, including partitions and child tables, in the order in
-- which they must be locked.
create or replace function fence.covered_by(
  rules jsonb, out member regclass, out kind text, out pattern text, out migration text)
returns setof record language sql stable as $$
  select t.member, n.rule ->> 'kind', n.rule ->> 'pattern', n.rule ->> 'migration'
    from fence.named_by(rules) n, fence.tree(array[n.root]) t
   order by t.depth, n.number, t.member
$$;

-- Removes the fence's triggers from the tables that `schema.table` names, as in a guard rule, and
-- deletes that stored rule. Only a member of fence_owner can do the latter.
create or replace function fence.unguard(name text) returns void
language plpgsql set search_path = pg_catalog, fence, pg_temp as $$
declare
  named jsonb := jsonb_build_object('schema', split_part(name, '.', 1),
    'table', substr(name, strpos(name, '.') + 1));
  kept jsonb := (select coalesce(jsonb_agg(r), '[]') from jsonb_array_elements(fence.rules()) r
    where not r @> named);
  t record;
begin
  if kept = fence.rules() and not exists (select from fence.named_by(jsonb_build_array(named))) then
    raise exception 'there is no table or rule %', name
      using errcode = 'undefined_table', hint = 'Write schema.table, without quotes.';
  end if;
{join_owner}
  perform fence.remember(kept);
{leave_owner}
  for t in
    select c.member, g.tgname from fence.covered_by(jsonb_build_array(named)) c
      join pg_trigger g on g.tgrelid = c.member and g.tgparentid = 0
      join pg_proc p on p.oid = g.tgfoid and p.pronamespace = 'fence'::regnamespace
     where strpos(name, '*') = 0 or c.member not in (select k.member from fence.covered_by(kept) k)
  loop
    execute format('drop trigger %I on %s', t.tgname, t.member);
  end loop;
end $$;

-- Adds missing triggers to these tables and to their new partitions and child tables, and returns
-- the number of tables changed. A table keeps the guard rule that it has, or gets its parent's, or
-- else one of these rules. Disabled triggers stay disabled. A failure is only a warning, so that
-- the statement that created the table continues; `gateway check` then reports the table.
create or replace function fence.guard_new(tables oid[], rules jsonb) returns int
language plpgsql as $$
declare
  deadline timestamptz := fence.lock_deadline();
  added regclass;
  guard record;
  changed int := 0;
begin
  for added in
    select t.member from fence.tree(tables) t
      join pg_class c on c.oid = t.member and c.relkind in ('r', 'p', 'f')
     where t.member = any (tables) or not exists (
       select from pg_trigger g where g.tgrelid = t.member and g.tgname = 'fence_guard')
     order by t.depth
  loop
    select * into guard from (
      select 1, g.* from fence.guard_of(added) g
      union all
      select 2, g.* from pg_inherits i, fence.guard_of(i.inhparent) g where i.inhrelid = added
      union all
      select 3, n.rule ->> 'kind', n.rule ->> 'pattern', n.rule ->> 'migration'
        from pg_class c, fence.named_by(jsonb_path_query_array(rules, '$[*] ? (@.table == $name)',
               jsonb_build_object('name', c.relname))) n
       where c.oid = added and n.root = added
    ) s (rank) order by s.rank limit 1;
    continue when not found;
    continue when not exists (
      select from fence.triggers(added, guard.kind, guard.pattern, guard.migration) t
       where t.state = 'missing' and not t.inherited);
    begin
      perform fence.lock_table(added, 'share row exclusive', deadline);
      perform fence.put_triggers(added, guard.kind, guard.pattern, guard.migration, true);
      changed := changed + 1;
    exception when others then
      raise warning 'the table % is not under guard: %', added, sqlerrm
        using hint = 'Run `gateway install`.';
    end;
  end loop;
  return changed;
end $$;

-- Adds triggers to new partitions and child tables, and to new tables that match a schema pattern.
-- For servers without the event trigger: the job that creates tables calls this function, and so do
-- gateways.
create or replace function fence.guard_new_tables() returns int
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
begin
  return fence.rows_installer_guard(array(
    select g.tgrelid from pg_trigger g join pg_class c on c.oid = g.tgrelid
     where g.tgname = 'fence_guard' and (c.relhassubclass or c.relkind = 'p')
    union
    select n.root from fence.named_by(fence.rules()) n
     where n.by_pattern and not exists (select from fence.guard_of(n.root))));
end $$;

-- Lists the lines of pg_hba.conf that apply to this database and to the caller's address. The
-- server applies the same lines to all clients of that gateway. Empty unless a superuser installed.
create or replace function fence.access_lines(
  out line int, out type text, out users text[], out method text) returns setof record
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
begin
  return query select * from fence.rows_installer_access();
exception when insufficient_privilege or undefined_function then
  return;
end $$;

-- Four functions run with the rights of the administrator, because fence_owner has no right to the
-- tables. Their names begin with rows_ because earlier gateways require that all other functions
-- belong to fence_owner.
do $lockd$
declare
  own pg_roles := (select r from pg_roles r where r.rolname = current_user);
  owner oid := (select p.proowner from pg_proc p
    where p.oid = to_regprocedure('fence.rows_installer_guard(oid[])'));
  t record;
begin
  -- A superuser does not create these privileged functions if fence_owner has an ordinary member,
  -- who could replace the functions that they call and become a superuser. Before PostgreSQL 16,
  -- fence_admin_option does not count: CREATEROLE gives its members that power anyway.
  if own.rolsuper and exists (
    select from pg_auth_members m join pg_roles r on r.oid = m.member
     where m.roleid = 'fence_owner'::regrole and not r.rolsuper and (
       r.rolname <> 'fence_admin_option' or current_setting('server_version_num')::int >= 160000))
  then
    return;
  elsif owner = 'fence_owner'::regrole or own.rolsuper and owner <> own.oid then
    drop function if exists fence.rows_installer_guard, fence.rows_installer_event,
      fence.rows_installer_restore, fence.rows_installer_access cascade;
  elsif owner <> own.oid then
    return;
  end if;

  create or replace function fence.rows_installer_guard(tables oid[]) returns int
  language sql security definer set search_path = pg_catalog, fence, pg_temp as $$
    select fence.guard_restored(tables, fence.rules())
  $$;

  create or replace function fence.rows_installer_event() returns event_trigger
  language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
  declare
    tables oid[];
  begin
    if current_setting('fence.guarding', true) = 'on' then return; end if;
    tables := array(
      select d.objid from pg_event_trigger_ddl_commands() d
       where d.classid = 'pg_class'::regclass and d.schema_name <> 'pg_temp'
      union
      select c.oid from pg_event_trigger_ddl_commands() d
        join pg_class c on d.classid = 'pg_namespace'::regclass and c.relnamespace = d.objid
       where d.command_tag = 'ALTER SCHEMA');
    if tables = '{}' then
      return;
    elsif fence.has_dump_settings() then
      perform fence.guard_restored(tables, fence.rules());
    else
      perform fence.guard_new(tables, fence.rules());
    end if;
  exception when others then
    raise warning 'new tables are not put under guard: %', sqlerrm
      using hint = 'Run `gateway install`.';
  end $$;

  create or replace function fence.rows_installer_restore() returns event_trigger
  language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
  begin
    if fence.has_dump_settings() and current_setting('fence.guarding', true) is distinct from 'on'
    then
      perform fence.yield_to_dump(tg_event = 'ddl_command_start', fence.rules());
    end if;
  end $$;

  create or replace function fence.rows_installer_access(
    out line int, out type text, out users text[], out method text) returns setof record
  language sql security definer set search_path = pg_catalog, fence, pg_temp as $$
    select h.line_number, h.type, h.user_name, h.auth_method
      from pg_hba_file_rules h, inet_client_addr() own
     where h.error is null and h.type <> 'hostgssenc'
       and h.database && array['all', 'sameuser', 'samerole', current_database()::text]
       and case when own is null or h.type = 'local' then own is null and h.type = 'local'
         when h.address = 'all' then true
         when h.netmask is null then h.address in ('samehost', 'samenet', 'localhost')
           and (own <<= '127.0.0.0/8' or own = '::1' or own = inet_server_addr())
         when family(h.address::inet) <> family(own) then false
         else host(own & h.netmask::inet) = host(h.address::inet & h.netmask::inet) end
  $$;

  revoke all on function fence.rows_installer_guard, fence.rows_installer_event,
    fence.rows_installer_restore, fence.rows_installer_access from public;
  grant execute on function fence.rows_installer_guard, fence.rows_installer_access to fence_owner;
  -- Without rules, nothing of the fence runs in the application's migrations.
  if current_setting('fence.rules') = '[]' then return; end if;
  if not exists (select from pg_event_trigger e where e.evtname = 'fence_guard_new_tables') then
    begin
      create event trigger fence_guard_new_tables on ddl_command_end
        when tag in ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'ALTER TABLE',
          'CREATE FOREIGN TABLE', 'ALTER FOREIGN TABLE', 'CREATE SCHEMA', 'ALTER SCHEMA')
        execute function fence.rows_installer_event();
      alter event trigger fence_guard_new_tables enable always;
    exception when insufficient_privilege then
      null; -- `gateway check` names the function to call instead.
    end;
  end if;
  for t in
    select * from (values
      ('fence_guard_restore_start', 'ddl_command_start when tag in (''CREATE TRIGGER'')'),
      ('fence_guard_restore_end',
       'ddl_command_end when tag in (''CREATE TRIGGER'', ''DROP TRIGGER'')')
    ) w (name, event) where not exists (select from pg_event_trigger e where e.evtname = w.name)
  loop
    begin
      execute format('create event trigger %I on %s execute function %s()',
        t.name, t.event, 'fence.rows_installer_restore');
      execute format('alter event trigger %I enable always', t.name);
    exception when insufficient_privilege then
      null;
    end;
  end loop;
end $lockd$;
