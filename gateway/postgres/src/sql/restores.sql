-- Lets a dump be restored into tables that are guarded from their first moment. A dump creates a
-- table, loads its rows, and then creates its indexes and triggers. So a new table accepts the rows
-- of a restore until it has an index, and the fence's triggers make way for those of the dump.

-- Whether this session has the two settings with which every dump begins. They outlast the dump, so
-- they are never enough to let a write through.
create or replace function fence.has_dump_settings() returns boolean
language sql stable as $$
  select current_setting('check_function_bodies') = 'off'
     and current_setting('row_security') = 'off'
$$;

-- Guards new tables as fence.guard_new does, and labels those whose rows may still come. The label
-- is a comment on the trigger, and so ends when a dump replaces that trigger.
create or replace function fence.guard_restored(tables oid[], rules jsonb) returns int
language plpgsql as $$
declare
  bare regclass[] := array(select t.member from fence.tree(tables) t
    where not exists (select from fence.guard_of(t.member))
      and not exists (select from pg_index i where i.indrelid = t.member));
  changed int := fence.guard_new(tables, rules);
  member regclass;
begin
  for member in select b.member from unnest(bare) b (member), fence.guard_of(b.member) loop
    execute format('comment on trigger fence_guard on %s is %L', member, fence.restore_label());
  end loop;
  return changed;
end $$;

create or replace function fence.restore_label() returns text
language sql immutable as $$ select 'accepts the rows of a dump until the table has an index' $$;

-- Whether a role could use the schema fence even if everybody else could not, as administrators and
-- gateways can.
create or replace function fence.has_own_usage(role name) returns boolean
language sql stable as $$
  select exists (select from pg_namespace n, aclexplode(n.nspacl) a join pg_roles r
                     on r.oid = a.grantee and a.privilege_type = 'USAGE'
                  where n.nspname = 'fence' and pg_has_role(role, r.oid, 'usage'))
      or pg_has_role(role, 'pg_read_all_data', 'usage')
      or pg_has_role(role, 'pg_write_all_data', 'usage')
$$;

-- Whether a write loads a dump's rows into a labelled table. The writer has to own the table, and
-- so could disable its triggers anyway, and must have no ticket, so that no stale holder passes. An
-- application may go on using the connection of a dump, so it may only COPY, and TRUNCATE as a
-- parallel pg_restore does.
create or replace function fence.loads_dump(at_schema text, at_table text) returns boolean
language plpgsql stable as $$
begin
  if not fence.has_dump_settings() then return false; end if;
  return exists (
    select from pg_namespace n join pg_class c on c.relnamespace = n.oid
      join pg_trigger g on g.tgrelid = c.oid and g.tgname = 'fence_guard'
     where n.nspname = at_schema::name and c.relname = at_table::name
       and obj_description(g.oid, 'pg_trigger') = fence.restore_label()
       and not exists (select from pg_index i where i.indrelid = c.oid)
       and pg_has_role(session_user, c.relowner, 'member'))
    and not exists (select from fence.shown())
    and (fence.has_own_usage(session_user)
         or current_query() ~ '^(\s|--[^\n]*\n)*(COPY|TRUNCATE TABLE ONLY) ');
end $$;

-- Lists the fence's triggers that the current query creates or drops in the words of pg_dump, on
-- tables that the session owns. An event trigger is not told the objects before a command runs.
create or replace function fence.triggers_in_query(out member regclass, out name text)
returns setof record language sql stable as $$
  select distinct c.oid::regclass, m[1]
    from regexp_matches(current_query(), '(?:CREATE|DROP) TRIGGER (?:IF EXISTS )?(fence_guard\w*) '
           '[A-Z ]*ON ((?:\w+|(?:"[^"]*")+)\.(?:\w+|(?:"[^"]*")+))', 'g') m
    join pg_class c on c.relname = (parse_ident(m[2]))[2]::name
    join pg_namespace n on n.oid = c.relnamespace and n.nspname = (parse_ident(m[2]))[1]::name
   where pg_has_role(session_user, c.relowner, 'member')
$$;

-- Drops a trigger that a dump is about to create again, or puts back the triggers that are missing
-- after its command. Both happen in the command's transaction, so no session sees a gap.
create or replace function fence.yield_to_dump(is_before boolean, rules jsonb) returns void
language plpgsql as $$
declare
  t record;
begin
  if not is_before then
    perform fence.guard_new(array(select q.member::oid from fence.triggers_in_query() q), rules);
    return;
  end if;
  perform set_config('fence.guarding', 'on', true);
  for t in
    select q.* from fence.triggers_in_query() q
      join pg_trigger g on g.tgrelid = q.member and g.tgname = q.name and g.tgparentid = 0
      join pg_proc p on p.oid = g.tgfoid and p.pronamespace = 'fence'::regnamespace
  loop
    execute format('drop trigger %I on %s', t.name, t.member);
  end loop;
  perform set_config('fence.guarding', '', true);
end $$;
