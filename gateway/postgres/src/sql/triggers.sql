-- Compares the triggers of a table with its guard rule, and changes only those that differ.
--
-- A guard has a kind and a pattern. A write needs a lock whose name is the pattern ('exact'), or
-- begins with it ('prefix'); or a write to a row needs the lock that the row's columns name, as in
-- 'orders/{id}' ('rows'), or else the migration lock.
--
-- Helpers without a search path of their own are called only by functions that set one.

-- Lists the triggers that one table needs or has, each with the end of its CREATE TRIGGER and its
-- state: right, missing, changed, migration (names another migration lock), disabled, origin (does
-- not fire under session_replication_role = replica) or extra. A partition inherits its row-level
-- triggers from its parent.
create or replace function fence.triggers(
  guarded oid, kind text, pattern text, migration text,
  out name text, out event text, out clauses text, out arguments text[], out inherited boolean,
  out state text) returns setof record
language plpgsql stable set search_path = pg_catalog, fence, pg_temp
-- Cache the query plans, because planning would take most of the time, and `gateway check` calls
-- this function for every table.
set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
  by_rows boolean := kind = 'rows';
  body text := case when by_rows then fence.rows_body(pattern) end;
  passed text[] := case when by_rows then array_remove(array[migration], null)
    else array[kind, pattern, fence.like(kind, pattern)] end;
  encoded bytea := (select coalesce(string_agg(convert_to(a, getdatabaseencoding()) || decode('00',
    'hex'), '' order by n), '') from unnest(passed) with ordinality u (a, n));
  is_partition boolean;
  in_partitioned boolean;
begin
  select c.relispartition, c.relispartition or c.relkind = 'p' into is_partition, in_partitioned
    from pg_class c where c.oid = guarded;
  return query
  with wanted (name, event, type, old, new, condition) as (
    select 'fence_guard', 'before insert or update or delete or truncate', 62, null, null, null
     where not by_rows
    union all
    select *, null from (values
      ('fence_guard', 'before truncate', 34, null, null),
      ('fence_guard_insert', 'after insert', 4, null, 'fence_new'),
      ('fence_guard_update', 'after update', 16, 'fence_old', 'fence_new'),
      ('fence_guard_delete', 'after delete', 8, 'fence_old', null)) s where by_rows
    union all
    select r.name, r.event, case r.event when 'before update' then 19 when 'after insert' then 5
           when 'after delete' then 9 else 17 end, null, null, r.condition
      from fence.row_triggers(pattern) r where by_rows and in_partitioned
    union all
    -- The trigger for MERGE has another name in partitioned tables, because ATTACH PARTITION fails
    -- if the table already has a trigger of an inherited name.
    select case when in_partitioned then 'fence_guard_row_merge' else 'fence_guard_merge' end,
           'after insert or update or delete', 29, null, null, null
     where by_rows and fence.hides_merged_rows()
  ), present as (
    select g.*, p.proname, p.prosrc, p.pronamespace = 'fence'::regnamespace as is_ours
      from pg_trigger g join pg_proc p on p.oid = g.tgfoid where g.tgrelid = guarded)
  select coalesce(w.name, g.tgname::text collate "default"), w.event,
         concat_ws(' ',
           nullif(concat('referencing', ' old table as ' || w.old, ' new table as ' || w.new),
             'referencing'),
           case w.type & 1 when 1 then 'for each row' else 'for each statement' end,
           'when (' || w.condition || ')'),
         passed, coalesce(g.tgparentid <> 0, is_partition and w.type & 1 = 1),
         case when w.name is null then 'extra'
           when g.oid is null then 'missing'
           when not g.is_ours or g.tgtype <> w.type or g.tgattr <> ''
             or (g.tgqual is null) <> (w.condition is null)
             or g.tgoldtable is distinct from w.old or g.tgnewtable is distinct from w.new
             or case when by_rows then g.prosrc <> body
                  else g.proname <> 'guard' or g.tgargs <> encoded end then 'changed'
           when g.tgenabled not in ('A', 'O') then 'disabled'
           when g.tgargs <> encoded then 'migration'
           when g.tgenabled = 'O' then 'origin'
           else 'right' end
    from wanted w full join present g on g.tgname::text = w.name
   where w.name is not null or g.is_ours;
end $$;

-- Summarises the triggers of one table by their worst state: new (it has no trigger of its own),
-- changed, merge (it lacks only the trigger for fence.hides_merged_rows), origin (off in the
-- replica role), migration (another migration lock), or right.
create or replace function fence.guard_state(guarded oid, kind text, pattern text, migration text)
returns text language sql stable set search_path = pg_catalog, fence, pg_temp as $$
  select case when bool_and(t.inherited or t.state = 'missing') then 'new'
      when bool_or(t.is_open and t.name not like '%merge') then 'changed'
      when bool_or(t.is_open) then 'merge'
      when bool_or(t.state = 'origin') then 'origin'
      when bool_or(t.state = 'migration') then 'migration'
      else 'right' end
    from (select *, state in ('missing', 'changed', 'disabled') as is_open
            from fence.triggers(guarded, kind, pattern, migration)) t
$$;

-- Whether a table has the triggers for this guard rule; gateways of earlier releases call this
-- function. Their `install` replaces it, so its source is also where a gateway reads the revision
-- of the fence, and whether `gateway dev` has made it.
create or replace function fence.is_guarded(guarded oid, kind text, pattern text) returns boolean
language sql stable security definer set search_path = pg_catalog, fence, pg_temp as $$
  -- revision {revision}
  select fence.guard_state(guarded, kind, pattern, null) not in ('new', 'changed')
$$;

-- Reads a table's guard rule from its first trigger. Returns no row for an unguarded table.
create or replace function fence.guard_of(
  guarded oid, out kind text, out pattern text, out migration text) returns setof record
language sql stable as $$
  select case p.proname when 'guard' then a.list[1] else 'rows' end,
         case p.proname when 'guard' then a.list[2] else fence.pattern_in(p.prosrc) end,
         case when p.proname <> 'guard' then a.list[1] end
    from pg_trigger g join pg_proc p on p.oid = g.tgfoid,
         lateral (select array(
           select convert_from(decode(m[1], 'hex'), getdatabaseencoding())
             from regexp_matches(encode(g.tgargs, 'hex'), '((?:0[^0]|[^0].)*)00', 'g') m)) a (list)
   where g.tgrelid = guarded and g.tgname = 'fence_guard' and p.pronamespace = 'fence'::regnamespace
$$;

-- Lists tables with all their partitions and child tables, each with its depth. Writers lock tables
-- in the order of depth.
create or replace function fence.tree(roots oid[], out member oid, out depth int)
returns setof record language sql stable as $$
  with recursive tree (member, depth) as (
    select unnest(roots), 0
    union select i.inhrelid, t.depth + 1 from pg_inherits i join tree t on i.inhparent = t.member)
  select member, max(depth) from tree group by member
$$;

-- Returns the deadline for taking a series of table locks that block writers. After
-- deadlock_timeout a waiting writer checks for a deadlock, and would be the one to be aborted.
create or replace function fence.lock_deadline() returns timestamptz
language sql as $$
  select clock_timestamp()
    + least(current_setting('deadlock_timeout')::interval / 2, interval '500 ms')
$$;

-- Locks one table, waiting until the deadline at most. The error names the sessions in the way.
create or replace function fence.lock_table(locked regclass, mode text, deadline timestamptz)
returns void language plpgsql set lock_timeout = 0 as $$
declare
  left_ms int := extract(epoch from deadline - clock_timestamp()) * 1000;
begin
  -- LOCK TABLE does not take foreign tables.
  if exists (select from pg_class c where c.oid = locked and c.relkind = 'f') then return; end if;
  perform set_config('lock_timeout', greatest(left_ms, 1)::text, true);
  execute format('lock table only %s in %s mode %s', locked, mode,
    case when left_ms < 1 then 'nowait' end);
exception when lock_not_available then
  raise exception 'the table % is in use by %', locked, coalesce((
    select string_agg(s.who, ', ') from (
      select coalesce('process ' || l.pid || ' (' || concat_ws(', ', a.usename,
               coalesce(nullif(a.application_name, ''), a.backend_type)) || ')',
               'a prepared transaction') as who
        from pg_locks l left join pg_stat_activity a on a.pid = l.pid
       where l.relation = locked and l.granted and l.pid is distinct from pg_backend_pid()
         and l.database = (select d.oid from pg_database d where d.datname = current_database())
         and (lock_table.mode = 'access exclusive'
              or l.mode not in ('AccessShareLock', 'RowShareLock'))
       group by 1 order by min(a.xact_start) limit 5) s), 'another session')
    using errcode = 'lock_not_available';
end $$;

-- Fails unless the caller may change the triggers of a table. The error names the statement that
-- would fix that.
create or replace function fence.require_owner(guarded regclass) returns void
language plpgsql as $$
declare
  owner pg_roles := (select r from pg_class c join pg_roles r on r.oid = c.relowner
    where c.oid = guarded);
begin
  if not pg_has_role(owner.oid, 'usage') then
    raise exception '% does not own the table %, and cannot put it under guard',
        quote_ident(current_user), guarded
      using errcode = 'insufficient_privilege', hint = format('As a superuser: %s;', case
        when owner.rolsuper then format('alter table %s owner to %I', guarded, current_user)
        else format('grant %I to %I', owner.rolname, current_user) end);
  end if;
end $$;

-- Fails unless the columns of a table can name the locks of its rows.
create or replace function fence.require_columns(guarded regclass, kind text, pattern text)
returns void language plpgsql as $$
declare
  unusable text := fence.unusable_column(guarded, pattern);
begin
  if kind = 'rows' and unusable is not null then
    raise exception 'the rows of % cannot have the locks "%": %', guarded, pattern, unusable
      using errcode = 'invalid_table_definition';
  end if;
end $$;

-- Creates, replaces, enables and drops triggers of one table until they match its guard rule. Every
-- partition and child table needs its own triggers, because a statement fires those of the table
-- that it names.
drop function if exists fence.put_trigger(regclass, text, text, text, text);
create or replace function fence.put_triggers(
  guarded regclass, kind text, pattern text, migration text, only_missing boolean) returns void
language plpgsql as $$
declare
  t record;
  called regproc := case when kind <> 'rows' then 'fence.guard'::regproc end;
  enabling text[];
begin
  -- Keeps the event trigger from reacting to the ALTER TABLE below.
  perform set_config('fence.guarding', 'on', true);
  for t in
    select * from fence.triggers(guarded, kind, pattern, migration) g
     where g.state = 'missing' or g.state <> 'right' and not only_missing
  loop
    if enabling is null then perform fence.require_owner(guarded); end if;
    if t.state = 'extra' then
      continue when t.inherited;
      execute format('drop trigger %I on %s', t.name, guarded);
      continue;
    elsif t.state not in ('disabled', 'origin') then
      continue when t.inherited;
    end if;
    if not t.inherited then
      called := coalesce(called, fence.function_for_rows(pattern));
      execute format('create or replace trigger %I %s on %s %s execute function %s(%s)',
        t.name, t.event, guarded, t.clauses, called,
        (select string_agg(quote_literal(a), ', ' order by n)
           from unnest(t.arguments) with ordinality u (a, n)));
    end if;
    enabling := enabling || format('enable always trigger %I', t.name);
  end loop;
  if enabling is not null then
    execute format('alter table %s %s', guarded, array_to_string(enabling, ', '));
  end if;
  perform set_config('fence.guarding', '', true);
end $$;

-- Installs the fence's triggers on one table, its partitions and its child tables. For
-- administrators.
drop function if exists fence.guard_table(regclass, text, text);
create or replace function fence.guard_table(name text, kind text, pattern text, migration text)
returns void language plpgsql set search_path = pg_catalog, fence, pg_temp as $$
declare
  guarded regclass := to_regclass(name);
  member oid;
begin
  if not exists (select from pg_class c where c.oid = guarded and c.relkind in ('r', 'p')) then
    raise exception 'there is no table % in the database %',
        array_to_string(parse_ident(name), '.'), current_database()
      using errcode = 'undefined_table', hint = 'Correct the guard rule, or create the table first.';
  elsif kind not in ('exact', 'prefix', 'rows') then
    raise exception 'the kind of a guard is exact, prefix or rows, not %', kind;
  end if;
  perform fence.require_columns(guarded, kind, pattern);
  for member in select t.member from fence.tree(array[guarded]) t order by t.depth loop
    perform fence.put_triggers(member, kind, pattern, migration, false);
  end loop;
end $$;

create or replace function fence.guard_table(name text, kind text, pattern text) returns void
language sql set search_path = pg_catalog, fence, pg_temp as $$
  select fence.guard_table(name, kind, pattern, null)
$$;
