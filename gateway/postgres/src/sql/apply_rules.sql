-- Installs the fence's triggers on the tables that the configuration's guard rules name. The rules
-- are in the setting fence.rules.

-- Reports something to the administrator: psql prints the warning, and `gateway install` reads the
-- setting.
create or replace function fence.tell(message text) returns void
language plpgsql as $$
begin
  raise warning '%', message;
  perform set_config('fence.report', concat(current_setting('fence.report', true), message, E'\n'),
    true);
end $$;

-- Lists the guarded tables that these rules do not cover, without their partitions and child
-- tables.
create or replace function fence.guarded_by_others(rules jsonb) returns setof regclass
language sql stable as $$
  with other as (
    select g.tgrelid from pg_trigger g join pg_proc p on p.oid = g.tgfoid
     where g.tgname = 'fence_guard' and p.pronamespace = 'fence'::regnamespace
    except select c.member from fence.covered_by(rules) c)
  select o.tgrelid from other o
   where not exists (select from pg_inherits i join other p on p.tgrelid = i.inhparent
                      where i.inhrelid = o.tgrelid)
   order by 1
$$;

-- Checks the guard rules and the choice between enforcing and observing, and stores the rules.
-- Locks no table.
do $lockd$
declare
  rules jsonb := current_setting('fence.rules');
  observed boolean := current_setting('fence.observed');
  others text := (select string_agg(t::text, ', ') from fence.guarded_by_others(rules) t);
  rule jsonb;
  name text;
  t record;
begin
  for t in
    select n.root::regclass as name from fence.named_by(rules) n
      join pg_class c on c.oid = n.root and c.relkind not in ('r', 'p')
  loop
    raise exception '% is a view or a foreign table, and cannot be put under guard', t.name
      using errcode = 'undefined_table', hint = 'Write the rule for the table that has its rows.';
  end loop;
  for rule in select jsonb_array_elements(rules) loop
    continue when exists (select from fence.named_by(jsonb_build_array(rule)));
    name := concat(rule ->> 'schema', '.', rule ->> 'table');
    if strpos(rule ->> 'schema', '*') = 0 and not fence.rules() @> jsonb_build_array(
      jsonb_build_object('schema', rule -> 'schema', 'table', rule -> 'table'))
    then
      raise exception 'there is no table % in the database %', name, current_database()
        using errcode = 'undefined_table',
          hint = 'Correct the guard rule, or create the table first.';
    end if;
    perform fence.tell(format('there is no table %s at present', name));
  end loop;
  -- Reject a table whose parent lacks the same guard rule, because a gateway would refuse to serve
  -- with it.
  for t in
    with covered as materialized (select * from fence.covered_by(rules))
    select c.member, i.inhparent::regclass as parent
      from covered c join pg_inherits i on i.inhrelid = c.member
     where not exists (select from covered p
       where (p.member, p.kind, p.pattern) = (i.inhparent, c.kind, c.pattern))
  loop
    raise exception 'writes to % reach % without firing its trigger', t.parent, t.member
      using errcode = 'undefined_table',
        hint = format('Write the guard rule for %s instead.', t.parent);
  end loop;
  for t in select * from fence.covered_by(rules) c where c.kind = 'rows' loop
    perform fence.require_columns(t.member, t.kind, t.pattern);
  end loop;
  perform fence.function_for_rows(r ->> 'pattern') from jsonb_array_elements(rules) r
    where r ->> 'kind' = 'rows';

  if fence.observes() and not observed and others is not null then
    raise exception 'policy = "observe" applies to the whole database, and would switch off the '
        'guard rules of %, which this configuration does not name', others
      using errcode = 'object_in_use', hint = 'Leave the policy out. If no gateway has a rule for '
        'such a table any more, run fence.unguard(''schema.table'') first.';
  elsif fence.observes() and not observed then
    perform fence.tell('the fence of this database only OBSERVES from now on: its guard rules '
      'refuse no write, and gateways without policy = "observe" stop serving');
  elsif observed and not fence.observes() then
    perform fence.tell('the fence of this database refuses writes without a ticket from now on'
      || coalesce(', also to ' || others || ', which this configuration does not name', ''));
  end if;

  -- Keep the stored guard rules of other configurations, unless a rule of this configuration
  -- replaces them.
  perform fence.remember(rules || coalesce(jsonb_agg(k.rule order by k.number), '[]'))
     from jsonb_array_elements(fence.rules()) with ordinality k (rule, number)
    where not exists (select from jsonb_array_elements(rules) r
      where r -> 'table' = k.rule -> 'table'
        and k.rule ->> 'schema' like replace(fence.like('exact', r ->> 'schema'), '*', '%'));
end $lockd$;

{gateway_role}
{machine_roles}
{admin_option}

-- Takes all table locks that the changes need, in the order in which writers take them, and then
-- makes the changes. This comes last, so that writers wait as briefly as possible.
do $lockd$
declare
  rules jsonb := current_setting('fence.rules');
  -- When the fence switches from observing to enforcing, writes that it only observed must finish
  -- first.
  enforces boolean := current_setting('fence.observed')::boolean and not fence.observes();
  tables regclass[];
  modes text[];
  deadline timestamptz;
  t record;
begin
  select array_agg(c.member order by c.number), array_agg(s.mode order by c.number)
    into tables, modes
    from fence.covered_by(rules) with ordinality c (member, kind, pattern, migration, number),
         lateral (select case when bool_or(g.state = 'extra') then 'access exclusive'
                    when bool_or(g.state <> 'right') or enforces then 'share row exclusive' end
                    from fence.triggers(c.member, c.kind, c.pattern, c.migration) g) s (mode)
   where s.mode is not null;
  perform fence.require_owner(u.member) from unnest(tables) u (member);
  -- This lock mode blocks no writer. Autovacuum yields to it, but only after deadlock_timeout.
  perform fence.lock_table(u.member, 'share update exclusive',
      clock_timestamp() + 2 * current_setting('deadlock_timeout')::interval)
     from unnest(tables) u (member);
  deadline := fence.lock_deadline();
  perform fence.lock_table(u.member, u.mode, deadline) from unnest(tables, modes) u (member, mode);
  if enforces then
    perform fence.lock_table('fence.noted', 'share', deadline);
  end if;
  -- Add the column fence.boot.database, which version 4 of the fence lacks.
  if not exists (
    select from pg_attribute a where a.attrelid = 'fence.boot'::regclass and a.attname = 'database')
  then
    perform fence.lock_table('fence.boot', 'access exclusive', deadline);
    alter table fence.boot add column database oid;
  end if;
  update fence.boot set database = d.oid from pg_database d
   where database is null and d.datname = current_database();
  for t in select * from fence.covered_by(rules) c where c.member = any (tables) loop
    perform fence.put_triggers(t.member, t.kind, t.pattern, t.migration, false);
  end loop;
  -- Upgrade the indexes that earlier releases created on fence.session. They are correct, but slow
  -- while an old snapshot is open.
  if to_regclass('fence.session_alone') is not null then
    begin
      perform fence.lock_table('fence.session', 'access exclusive', deadline);
      drop index fence.session_alone;
      alter table fence.session drop constraint session_pkey,
        add primary key (pid, number, lock, stale);
    exception when lock_not_available then
      perform fence.tell(sqlerrm || ', and keeps its slower indexes: install again later');
    end;
  end if;
end $lockd$;

-- Drop the two helper functions that only this script needs.
drop function fence.tell, fence.guarded_by_others;
