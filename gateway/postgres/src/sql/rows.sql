-- The triggers for tables in which each row has its own lock. Each lock pattern gets one trigger
-- function. The helpers that run for each partition are in PL/pgSQL, which keeps their plans:
-- writers wait while the triggers are installed.

-- Builds the expression for the lock of the row r: 'orders/{id}' becomes
-- concat('orders/', r.id). concat writes each value as the server itself does; a cast could be
-- defined by the owner of the column's type, and would run with the rights of the fence's owner.
create or replace function fence.lock_expression(lock text) returns text
language plpgsql immutable set search_path = pg_catalog, fence, pg_temp as $$
begin
  return (select format('case when num_nulls(%s) = 0 then concat(%s) end collate "C"',
           string_agg('r.' || quote_ident(part[2]), ', '),
           string_agg(concat_ws(', ', quote_literal(nullif(part[1], '')),
             'r.' || quote_ident(part[2])), ', '))
    from regexp_matches(lock, '([^{]*)(?:\{([^{}]+)\})?', 'g') part
   where part[1] <> '' or part[2] is not null);
end $$;

-- Returns why these columns cannot name the lock of a row, or null if they can. Each value
-- has to have one text form, whatever the session's settings are, or the lock name would be
-- ambiguous.
create or replace function fence.unusable_column(guarded oid, lock text) returns text
language sql stable set search_path = pg_catalog, fence, pg_temp as $$
  select case when a.attname is null then format('it has no column %I', part[1])
         when a.attgenerated = 'v' then format('its column %I is generated when it is read, and no '
           'trigger sees it: make it STORED, or name the columns that it is made of', part[1])
         else format('its column %I is of type %s, and the lock of a row can be named by smallint, '
           'integer, bigint, numeric(p, s), uuid, text and varchar only', part[1],
           format_type(a.atttypid, a.atttypmod)) end
    from regexp_matches(lock, '\{([^{}]+)\}', 'g') part
    left join pg_attribute a on a.attrelid = guarded and a.attname = part[1] and a.attnum > 0
     and not a.attisdropped
    left join pg_type t on t.oid = a.atttypid
    left join lateral (select case t.typtype when 'd' then t.typbasetype else t.oid end as type,
      case t.typtype when 'd' then t.typtypmod else a.atttypmod end as modifier) base on true
   where (base.type in ('int2'::regtype, 'int4'::regtype, 'int8'::regtype, 'uuid'::regtype,
            'text'::regtype, 'varchar'::regtype)
          or base.type = 'numeric'::regtype and base.modifier >= 0) is not true
      or a.attgenerated = 'v'
   limit 1
$$;

-- The trigger for tables in which each row is covered by its own lock. After each statement it
-- checks the old and new versions of all affected rows, so it sees the effects of defaults, other
-- triggers, upserts, MERGE and foreign keys. Checking afterwards is safe: no other session sees a
-- write before its transaction ends, and the session's tickets stay locked until then. The
-- trigger's argument, if it has one, is the migration lock, which covers all rows.
--
-- Any role can attach the function to a table of its own, and must not get code run as fence_owner
-- that way. So the function first checks that no temporary view can stand in for a transition
-- table, and that the columns exist: the server reads r.name as name(r) otherwise, which may call a
-- cast. has_column_privilege fails for a missing column, and needs no query.
--
-- The usual case comes next, with one query: the writer has one ticket, and no row needs another.
create or replace function fence.rows_body(lock text) returns text
language plpgsql immutable set search_path = pg_catalog, fence, pg_temp as $$
begin
  return replace(replace(replace(replace(replace($body$
declare
  carried text[];
  needed text;
begin
  if tg_op <> 'TRUNCATE'
     and (num_nulls({columns}) > 0
          or num_nulls(to_regclass('fence_old'), to_regclass('fence_new')) < 2)
  then
    raise exception 'a temporary table or view must not be named fence_old or fence_new'
      using errcode = 'reserved_name';
  end if;
  if tg_level <> 'ROW' and fence.keeps_snapshot() then
    perform fence.check_rewritten();
    found := false;
  end if;
  if tg_level = 'ROW' then null;{usual}
  end if;
  if found then return null; end if;
  carried := fence.carried();
  if tg_argv[0] = any (carried) then
    return null;
  elsif tg_op = 'TRUNCATE' then
    perform fence.refuse(tg_table_schema, tg_table_name, {pattern},
      'DELETE in place of TRUNCATE: each row has a lock of its own, and ' || coalesce(
        'the ticket of lock "' || tg_argv[0] || '" was not presented', 'none covers them all'));
    return null;
  elsif tg_level = 'ROW' and fence.observes() then
    -- In observe mode, the statement-level trigger records the write, once for all rows.
    return null;
  elsif tg_level = 'ROW' then
    -- Use dynamic SQL, because a cached plan would keep the columns that the table had when the
    -- session first wrote to it.
    if tg_op <> 'INSERT' then
      execute {row_query} into needed using old;
    end if;
    if tg_op = 'INSERT' or tg_op = 'UPDATE' and needed = any (carried) then
      execute {row_query} into needed using new;
    end if;
    perform where (needed = any (carried)) is not true;
  elsif tg_op = 'INSERT' then
    select w.lock into needed from (select {lock} as lock from fence_new r) w
     where (w.lock = any (carried)) is not true limit 1;
  elsif tg_op = 'DELETE' then
    select w.lock into needed from (select {lock} as lock from fence_old r) w
     where (w.lock = any (carried)) is not true limit 1;
  else
    select w.lock into needed from (select {lock} as lock from fence_old r
      union all select {lock} from fence_new r) w
     where (w.lock = any (carried)) is not true limit 1;
  end if;
  if found then
    perform fence.refuse(tg_table_schema, tg_table_name, coalesce(needed, {pattern}), coalesce(
      'the ticket of lock "' || needed || '" for one of its rows, and has none',
      'a value in each column that names the lock of a row, and one of its rows has a null'));
  end if;
  return null;
end $body$, '{usual}', (select string_agg(format($usual$
  elsif tg_op = %L and starts_with(current_setting('fence.ticket', true), '{') then
    perform pg_try_advisory_xact_lock_shared(m.key) from fence.by_setting m
      where not exists (select from (%s) w where %s) for key share of m;
  elsif tg_op = %1$L then
    perform from fence.by_session m where not exists (select from (%2$s) w where %3$s)
      order by m.number desc limit 1 for key share of m;$usual$,
      t.op, t.source, 'w.lock is distinct from m.lock'), '' order by t.op)
    from (values ('DELETE', 'select {lock} as lock from fence_old r'),
      ('INSERT', 'select {lock} as lock from fence_new r'),
      ('UPDATE', 'select {lock} as lock from fence_old r union all select {lock} from fence_new r')
    ) t (op, source))),
    '{columns}', (select string_agg(
        format('has_column_privilege(tg_relid, %L, ''select'')', part[1]::name), ', ')
      from regexp_matches(lock, '\{([^{}]+)\}', 'g') part)),
    '{lock}', fence.lock_expression(lock)),
    '{row_query}', quote_literal('select ' || fence.lock_expression(lock) || ' from (select ($1).*) r')),
    '{pattern}', quote_literal(lock));
end $$;

-- Lists the row-level triggers that a partitioned table needs, each with its condition. For a MERGE
-- on partitions, PostgreSQL hides some rows from statement triggers. Rows that its UPDATE moves to
-- another partition are in the transition tables of DELETE and INSERT, whose triggers fire only if
-- the MERGE names them too; and after an INSERT, an updated row's new form is that of the inserted
-- one. So the trigger function also checks each row that was moved, and each whose lock has
-- changed.
--
-- A row was moved if it is deleted and inserted while it is updated. So a setting says whether an
-- update is in progress: the trigger "begin" sets it, by a condition that is never true, and
-- "insert" and "update" reset it. In between, the writer can run nothing that would change it.
-- Other triggers can, but at another depth, which has a setting of its own. For all other rows only
-- the conditions are evaluated, and no function is called.
create or replace function fence.row_triggers(
  lock text, out name text, out event text, out condition text) returns setof record
language plpgsql stable set search_path = pg_catalog, fence, pg_temp as $$
begin
  return query select 'fence_guard_row_' || t.name, t.event,
         replace(replace(t.condition, '{moves}', 'concat(''fence.moves'', pg_trigger_depth())'),
           '{changed}', (
             select string_agg(format('old.%1$I is distinct from new.%1$I', part[1]), ' or ')
               from regexp_matches(lock, '\{([^{}]+)\}', 'g') part))
    from (values
      ('begin', 'before update', $c$set_config({moves}, 'on', true) is null$c$),
      ('delete', 'after delete', $c$current_setting({moves}, true) = 'on'$c$),
      ('insert', 'after insert', $c$case current_setting({moves}, true)
        when 'on' then set_config({moves}, '', true) = '' end$c$),
      ('update', 'after update', $c$case set_config({moves}, '', true)
        when '' then {changed} end$c$)
    ) t (name, event, condition)
   where current_setting('server_version_num')::int >= 150000;
end $$;

-- Returns the name of the trigger function for a lock pattern. It avoids md5, which servers in FIPS
-- mode refuse.
create or replace function fence.rows_name(lock text) returns text
language sql immutable set search_path = pg_catalog, fence, pg_temp as $$
  select 'rows_' || left(encode(sha256(convert_to(lock, 'UTF8')), 'hex'), 32)
$$;

-- Whether this PostgreSQL release leaves the rows of a MERGE out of the transition tables when the
-- same WITH query has another write to the table. The minor releases of February 2026 fixed that.
-- On earlier ones, a row-level trigger checks every row.
create or replace function fence.hides_merged_rows() returns boolean
language sql stable as $$
  select v between 150000 and 150015 or v between 160000 and 160011
      or v between 170000 and 170007 or v between 180000 and 180001
    from cast(current_setting('server_version_num') as int) v
$$;

-- Reads the lock pattern from the source of a trigger function, of this release or an earlier one.
create or replace function fence.pattern_in(source text) returns text
language sql immutable as $$
  select regexp_replace(substring(source from $p$tg_table_name, E?'((?:[^']|'')*)',$p$),
    $p$(['\\])\1$p$, $p$\1$p$, 'g')
$$;

-- Returns the trigger function of a pattern, and creates it if there is none. The owner of a
-- partitioned table needs the right to execute it, or CREATE TABLE cannot copy the row-level triggers
-- to a partition. It cannot be called, and fence.rows_body makes it harmless on other tables.
create or replace function fence.function_for_rows(pattern text) returns regproc
language plpgsql as $$
declare
  body text := fence.rows_body(pattern);
  name text := format('fence.%s', fence.rows_name(pattern));
  known regproc := (select p.oid from pg_proc p where p.oid = to_regproc(name) and p.prosrc = body);
begin
  -- Earlier releases chose other names. `install` skips that search, which reads all functions.
  if known is null and coalesce(current_setting('fence.rules', true), '') = '' then
    select min(p.oid) into known from pg_proc p
     where p.pronamespace = 'fence'::regnamespace and p.proname like 'rows%' and p.prosrc = body;
  end if;
  if known is not null then return known; end if;
  execute format('create or replace function %s() returns trigger language plpgsql '
    'security definer set search_path = pg_catalog, fence, pg_temp set enable_seqscan = off '
    'set enable_sort = off set jit = off as %L', name, body);
  execute format('alter function %s() owner to fence_owner', name);
  execute format('grant execute on function %s() to public', name);
  return name::regproc;
end $$;

-- Upgrades the trigger functions in place, those of other gateways' rules too. This locks no table.
do $lockd$ declare f record; begin
  for f in
    select p.oid::regprocedure as name, fence.rows_body(fence.pattern_in(p.prosrc)) as body
      from pg_proc p
     where p.pronamespace = 'fence'::regnamespace and p.proname ~ '^rows_[0-9a-f]{32}$'
       and fence.pattern_in(p.prosrc) is not null
  loop
    execute format('create or replace function %s returns trigger language plpgsql '
      'security definer set search_path = pg_catalog, fence, pg_temp set enable_seqscan = off '
      'set enable_sort = off set jit = off as %L', f.name, f.body);
    execute format('grant execute on function %s to public', f.name);
  end loop;
end $lockd$;
