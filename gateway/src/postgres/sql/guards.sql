-- What keeps writers out: the triggers of guarded tables, and what puts them there. Part of the
-- fence, and may be run again like the rest of it.

-- Writes that the fence would have refused while it only observed: one row for each statement, in
-- the writer's own transaction, which never has to wait for it. There is no index and no reading,
-- so that no isolation level finds a conflict. Folded into fence.observed from time to time.
create unlogged table if not exists fence.noted (
  at timestamptz not null default clock_timestamp(),
  code text not null,
  resource text not null,
  lock text not null,
  role text not null default session_user,
  application text not null default current_setting('application_name'),
  client text not null default coalesce(host(inet_client_addr()), 'socket')
);
create table if not exists fence.observed (
  code text, resource text, lock text, role text, application text, client text,
  writes bigint not null,
  last timestamptz not null,
  primary key (code, resource, lock, role, application, client)
);
alter table fence.noted owner to fence_owner;
alter table fence.observed owner to fence_owner;

-- Whether the fence only observes. One answer for the whole database, so that no table is forgotten.
create or replace function fence.observes() returns boolean
language sql immutable as $$ select {observes} $$;

-- What the writer's transaction was told by its gateway, for the words of a refusal: see
-- fence.carried(). Null if that is nothing.
create or replace function fence.told() returns text
language sql stable as $$
  select coalesce(substring(current_setting('fence.ticket', true) from '^[{].*'),
    nullif(current_setting('fence.told', true), ''), (
    select '{} ' || string_agg(substr(c.name, 16), '' order by c.name)
      from pg_cursors c where starts_with(c.name, 'fence.word')))
$$;

-- What the writer's session has shown, whatever has become of it. Locks nothing.
create or replace function fence.shown(out lock text, out token bigint) returns setof record
language sql stable as $$
  select convert_from(decode(split_part(t.word, ':', 2), 'hex'), 'UTF8'),
         split_part(t.word, ':', 1)::bigint
    from unnest((string_to_array(fence.told(), ' '))[2:]) t (word)
  union all
  select s.lock, s.token from fence.session s
   where fence.told() is null and s.pid = pg_backend_pid()
     and s.port = coalesce(inet_client_port(), -1) and s.home = s.tableoid
$$;

-- Notes a write that would have been refused. Locks nothing: no session should wait, or be ended,
-- for a fence that only observes. While 64 MB of notes wait to be folded, none is added.
create or replace function fence.note(at_schema text, at_table text, of_lock text) returns void
language plpgsql as $$
declare
  stale text;
begin
  if pg_relation_size('fence.noted') < 64 * 1024 * 1024 then
    select min(w.lock) into stale
      from fence.shown() w join fence.hw h on h.lock = w.lock and h.token > w.token;
    insert into fence.noted (code, resource, lock)
      values (case when stale is null then 'FN002' else 'FN001' end, at_schema || '.' || at_table,
        coalesce(stale, of_lock));
  end if;
end $$;

-- What has been observed, the most frequent first.
create or replace function fence.refusals(
  most int, out code text, out resource text, out lock text, out role text, out application text,
  out client text, out writes bigint, out last timestamptz) returns setof record
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
begin
  with folded as (delete from fence.noted n returning n.*)
  insert into fence.observed as o
    select n.code, n.resource, n.lock, n.role, n.application, n.client, count(*), max(n.at)
      from folded n group by n.code, n.resource, n.lock, n.role, n.application, n.client
     order by 1, 2, 3, 4, 5, 6
        on conflict on constraint observed_pkey do update
       set writes = o.writes + excluded.writes, last = greatest(o.last, excluded.last);
  return query select o.* from fence.observed o order by o.writes desc, o.last desc limit most;
end $$;

-- When this backend started. A function that is called, and not a subquery: a subquery costs each
-- write its preparation, used or not. The cost is to keep the server from looking through all of
-- fence.session, which it would prefer to the index as long as that is one page.
create or replace function fence.started() returns timestamptz
language plpgsql stable cost 10000 as $$
begin
  return (select a.backend_start
    from pg_catalog.pg_stat_get_activity(pg_catalog.pg_backend_pid()) a);
end $$;

-- Whether a row of fence.session that has this backend's number is its own, and not that of an earlier
-- backend: told by its client's address, or without one (a local socket) by when it started.
create or replace function fence.is_own(port int, addr inet, started timestamptz) returns boolean
language sql stable
return port = coalesce(inet_client_port(), -1)
  and case when addr is null then started = fence.started() else addr = inet_client_addr() end;

-- Whether a lock is one of those that a guard asks for.
create or replace function fence.covers(kind text, pattern text, lock text) returns boolean
language sql immutable
return case kind when 'prefix' then starts_with(lock, pattern) else lock = pattern end;

-- The same as a pattern of LIKE, which is one comparison for both kinds.
create or replace function fence.like(kind text, pattern text) returns text
language sql immutable
return regexp_replace(pattern, '([\\%_])', '\\\1', 'g')
  || case kind when 'prefix' then '%' else '' end;

-- The lock that the writer's session carries, if it carries one and no more, and that is current.
-- Tickets of the transaction replace those of the session, so the view is empty while there are any.
create or replace view fence.mine as
  select s.lock from fence.session s
   where s.pid = pg_backend_pid() and s.alone and not s.stale and s.home = s.tableoid
     and fence.is_own(s.port, s.addr, s.started) and not fence.observes()
     and starts_with(current_setting('fence.ticket', true), '{') is not true;
alter view fence.mine owner to fence_owner;

-- What the writer's session carries, locked to the end of its transaction; null if that is nothing,
-- or if any of it is stale: a stale holder of one lock could go on under another one that is
-- current. All of it is locked and goes stale at once; if a write locked only the row that covers
-- it, a session with several could block on a drain in the middle of its transaction, and hold up
-- others that the drain waits for.
--
-- A gateway in transaction mode says at the beginning of each transaction what the session carries,
-- in the names of portals that end with it and are never run: one with each pass, and some with the
-- words 'token:lock token:lock ..', the locks in hexadecimal, cut in pieces. Gateways before
-- version 5 of this fence set fence.told to '{pass,..} token:lock ..' instead. Only the passes
-- prove anything, the rest is for messages. An invented pass matches no row; a client that replays
-- a pass has in effect shown the ticket again.
--
-- When a client sets fence.ticket for one transaction, its gateway replaces the value by that same
-- text, in either mode. The server then ends the tickets as it ends any local setting.
--
-- Called by the guards only, as their owner.
create or replace function fence.carried() returns text[] language plpgsql as $$
declare
  told text := case when starts_with(current_setting('fence.ticket', true), '{')
    then current_setting('fence.ticket', true) else current_setting('fence.told', true) end;
  passes uuid[];
  one uuid;
  epoch record;
  locks text[];
begin
  if fence.observes() then
    return (select case when bool_or(h.token > w.token) is not true then array_agg(w.lock) end
      from fence.shown() w left join fence.hw h on h.lock = w.lock);
  end if;
  if told <> '' then
    passes := split_part(told, ' ', 1);
  else
    select array_agg(c.lock) into locks from (
      select s.lock from fence.session s
       where s.pid = pg_backend_pid() and not s.stale and s.home = s.tableoid
         and fence.is_own(s.port, s.addr, s.started) for key share of s) c;
    if locks is not null then return locks; end if;
    passes := array(select substr(c.name, 15) from pg_cursors c
      where starts_with(c.name, 'fence.pass') order by c.name);
  end if;
  -- In order of lock, as they were told. A database that was made from a template has its passes,
  -- too, but none counts there: the marks may have risen since.
  foreach one in array passes loop
    select o.lock, o.key, o.closing into epoch
      from fence.epoch o where o.pass = one and o.home = o.tableoid
       and not exists (select from fence.boot b join pg_database d on d.oid <> b.database
                        where d.datname = current_database()) for key share of o;
    if not found or epoch.closing then return null; end if;
    perform pg_try_advisory_xact_lock_shared(epoch.key);
    locks := locks || epoch.lock;
  end loop;
  return locks;
end $$;

-- Refuses a write: what the session carries is stale, or is not what is needed, which is this lock.
-- What a subscription of logical replication applies was decided where it was written: row by row it
-- fires no trigger of a statement, and its TRUNCATE and its first copy are let through here.
create or replace function fence.refuse(
  at_schema text, at_table text, of_lock text, needed text) returns void
language plpgsql as $$
declare
  told text := fence.told();
  gone record;
begin
  if exists (select from pg_stat_get_subscription(null) s where s.pid = pg_backend_pid()) then
    return;
  elsif fence.observes() then
    perform fence.note(at_schema, at_table, of_lock);
    return;
  end if;
  if told <> '' then
    select w.lock, w.token as shown, greatest(h.token, f.floor) as needed into gone
      from fence.floor f, (select convert_from(decode(split_part(t.word, ':', 2), 'hex'), 'UTF8') as lock,
                   split_part(t.word, ':', 1)::bigint as token
              from unnest((string_to_array(told, ' '))[2:]) t (word)) w
      left join fence.hw h on h.lock = w.lock
     where greatest(h.token, f.floor) > w.token
     order by w.lock limit 1;
  else
    select s.lock, s.token as shown, h.token as needed into gone
      from fence.session s join fence.hw h on h.lock = s.lock and h.token > s.token
     where s.pid = pg_backend_pid() and s.stale and fence.is_own(s.port, s.addr, s.started)
     order by s.lock limit 1;
  end if;
  if found then
    raise exception 'stale ticket: lock "%" was shown with token %, the fence needs % or higher',
        gone.lock, gone.shown, gone.needed
      using errcode = 'FN001', schema = at_schema, table = at_table,
        detail = format('lock=%s token_shown=%s token_needed=%s',
          gone.lock, gone.shown, gone.needed),
        hint = 'Stop, and do not repeat the write as it is: the ticket is out of date. Acquire the '
          || 'lock again and show the new ticket. If that is refused, too, tell the operator: the '
          || 'cell''s tokens are below those of an earlier cell.';
  end if;
  -- A pass that the snapshot does not contain was admitted after the snapshot was taken, so the
  -- transaction may have missed the previous holder's last writes.
  if current_setting('transaction_isolation') in ('repeatable read', 'serializable') and exists (
    select from unnest(split_part(told, ' ', 1)::uuid[]) p (pass)
     where not exists (select from fence.epoch e where e.pass = p.pass))
  then
    raise exception 'the ticket was presented after this transaction took its snapshot'
      using errcode = 'FN005', schema = at_schema, table = at_table,
        hint = 'Under REPEATABLE READ and SERIALIZABLE, present the ticket before the first query.';
  end if;
  raise exception 'a write to %.% needs %', at_schema, at_table, needed
    using errcode = 'FN002', schema = at_schema, table = at_table,
      hint = 'Acquire the lock and present its ticket first, through the gateway and in this '
        || 'transaction: SET LOCAL fence.ticket = ''...''. In transaction mode a session ticket '
        || 'does not cover statements that follow a COMMIT in a procedure or in one message.';
end $$;

-- Lets a write pass or refuses it, whatever the session carries, and however it has shown that.
create or replace function fence.require(
  at_schema text, at_table text, kind text, pattern text) returns void
language plpgsql set search_path = pg_catalog, fence, pg_temp as $$
declare
  needed text := pattern || case kind when 'prefix' then '%' else '' end;
begin
  if (select bool_or(fence.covers(kind, pattern, c.lock)) from unnest(fence.carried()) c (lock))
  then
    return;
  end if;
  perform fence.refuse(at_schema, at_table, needed,
    format('a ticket of a lock that matches "%s", and none was shown', needed));
end $$;

-- The trigger of tables that any lock of a pattern covers as a whole. Part of every guarded write, so
-- kept to what is cheap: one query for the usual case. Setting a search path costs as much as half of
-- that query, so this function runs under the writer's, and with its owner's rights: each name in it is
-- qualified, no operator or type is named, and the view's were found when it was made.
create or replace function fence.guard() returns trigger language plpgsql security definer as $$
begin
  perform from fence.mine m where pg_catalog.like(m.lock, tg_argv[2]) for key share of m;
  if not found then
    perform fence.require(tg_table_schema, tg_table_name, tg_argv[0], tg_argv[1]);
  end if;
  return null;
end $$;

-- What names a row's lock, as an expression over the row r: 'orders/{id}' becomes
-- concat('orders/', r.id). concat writes each value as the server itself does; a cast could be
-- defined by the owner of the column's type, and would run with the rights of the fence's owner.
create or replace function fence.lock_expression(lock text) returns text
language sql immutable set search_path = pg_catalog, fence, pg_temp as $$
  select format('case when num_nulls(%s) = 0 then concat(%s) end collate "C"',
           string_agg('r.' || quote_ident(part[2]), ', '),
           string_agg(concat_ws(', ', quote_literal(nullif(part[1], '')),
             'r.' || quote_ident(part[2])), ', '))
    from regexp_matches(lock, '([^{]*)(?:\{([^{}]+)\})?', 'g') part
   where part[1] <> '' or part[2] is not null
$$;

-- What is wrong with the columns that are to name the lock of a row; null if nothing is. Each value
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

-- The trigger of tables whose rows have locks of their own. It looks at each statement when that is
-- done, at all rows that it has touched, as they were and as they are: whatever defaults, other
-- triggers, upserts, MERGE or foreign keys have made of them. No other session sees a write before
-- its transaction ends, and all that the session carries stays locked until then.
create or replace function fence.rows_body(lock text) returns text
language sql immutable set search_path = pg_catalog, fence, pg_temp as $$
  select replace(replace($body$
declare
  carried text[] := fence.carried();
  needed text;
begin
  if tg_op = 'TRUNCATE' then
    perform fence.refuse(tg_table_schema, tg_table_name, {pattern},
      'DELETE in place of TRUNCATE: each row has a lock of its own, and none covers them all');
    return null;
  elsif tg_level = 'ROW' and fence.observes() then
    -- The statement's own trigger notes it, once for all rows.
    return null;
  elsif tg_level = 'ROW' and tg_op = 'DELETE' then
    select w.lock into needed from (select {lock} as lock from (select old.*) r) w
     where (w.lock = any (carried)) is not true;
  elsif tg_level = 'ROW' then
    select w.lock into needed from (select {lock} as lock from (select new.*) r) w
     where (w.lock = any (carried)) is not true;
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
      'the ticket of lock "' || needed || '" for one of its rows, and it was not shown',
      'a value in each column that names the lock of a row, and one of its rows has a null'));
  end if;
  return null;
end $body$, '{lock}', fence.lock_expression(lock)), '{pattern}', quote_literal(lock))
$$;

-- What a partitioned table has besides: triggers for single rows, each with its condition. Of a
-- MERGE on partitions, PostgreSQL does not show everything to a statement's triggers. Rows that its
-- UPDATE moves to another partition are in the tables of DELETE and INSERT, whose triggers fire
-- only if the MERGE names them too; and behind an INSERT, the new form of an updated row is that of
-- the inserted one. So the function above also judges each row that was moved, and each whose lock
-- has changed.
--
-- A row was moved if it is deleted and inserted while it is updated. So a setting says whether an
-- update is under way: "begin" sets it, by a condition that is never true, and "insert" and
-- "update" reset it. In between, the writer can run nothing that would change it. Other triggers
-- can, but at another depth, which has a setting of its own. Every other row costs its conditions,
-- and no call.
create or replace function fence.row_triggers(
  lock text, out name text, out event text, out condition text) returns setof record
language sql stable set search_path = pg_catalog, fence, pg_temp as $$
  select 'fence_guard_row_' || t.name, t.event,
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
   where current_setting('server_version_num')::int >= 150000
$$;

-- The name of that function for one pattern. Not by md5, which servers in FIPS mode refuse.
create or replace function fence.rows_name(lock text) returns text
language sql immutable set search_path = pg_catalog, fence, pg_temp as $$
  select 'rows_' || left(encode(sha256(convert_to(lock, 'UTF8')), 'hex'), 32)
$$;

-- One trigger on a table and on everything below it, because a statement fires the triggers of the
-- table that it names, and of no other.
create or replace function fence.put_trigger(
  guarded regclass, name text, events text, tables text, function text) returns void
language plpgsql set search_path = pg_catalog, fence, pg_temp as $$
declare
  t regclass;
  owner text;
begin
  for t, owner in
    with recursive tree (oid) as (
      select guarded::oid
      union select i.inhrelid from pg_inherits i join tree on i.inhparent = tree.oid)
    select c.oid, c.relowner::regrole from tree join pg_class c on c.oid = tree.oid
  loop
    if events is not null then
      if not pg_has_role(owner::regrole, 'usage') then
        raise exception '% does not own the table %, and cannot put it under guard',
            quote_ident(current_user), t
          using errcode = 'insufficient_privilege', hint = format('As a superuser: %s;', case
            when exists (select from pg_roles r where r.oid = owner::regrole and r.rolsuper)
            then format('alter table %s owner to %I', t, current_user)
            else format('grant %s to %I', owner, current_user) end);
      end if;
      execute format('create or replace trigger %I %s on %s %s for each statement '
        'execute function %s', name, events, t, tables, function);
      execute format('alter table %s enable always trigger %I', t, name);
    elsif exists (select from pg_trigger g where g.tgrelid = t and g.tgname = name) then
      execute format('drop trigger %I on %s', name, t);
    end if;
  end loop;
end $$;

-- Puts a table under guard. A write needs a lock whose name is this pattern ('exact'), or begins with
-- it ('prefix'); or a write to a row needs the lock that the row's columns name, as in 'orders/{id}'
-- ('rows'). For administrators.
drop function if exists fence.guard_table(regclass, text, text);
create or replace function fence.guard_table(name text, kind text, pattern text) returns void
language plpgsql set search_path = pg_catalog, fence, pg_temp as $$
declare
  guarded regclass := to_regclass(name);
  unusable text := fence.unusable_column(guarded, pattern);
  by_rows boolean := kind = 'rows';
  rows_guard text := format('fence.%s()', fence.rows_name(pattern));
  t record;
begin
  if not exists (select from pg_class c where c.oid = guarded and c.relkind in ('r', 'p')) then
    raise exception 'there is no table % in the database %',
        array_to_string(parse_ident(name), '.'), current_database()
      using errcode = 'undefined_table', hint = 'Correct the guard rule, or create the table first.';
  elsif not by_rows then
    perform fence.put_trigger(guarded, 'fence_guard',
      'before insert or update or delete or truncate', '',
      format('fence.guard(%L, %L, %L)', kind, pattern, fence.like(kind, pattern)));
  elsif unusable is not null then
    raise exception 'the rows of % cannot have the locks "%": %', guarded, pattern, unusable
      using errcode = 'invalid_table_definition';
  else
    execute format('create or replace function %s returns trigger language plpgsql '
      'security definer set search_path = pg_catalog, fence, pg_temp as %L',
      rows_guard, fence.rows_body(pattern));
    execute format('alter function %s owner to fence_owner', rows_guard);
    execute format('revoke all on function %s from public', rows_guard);
    perform fence.put_trigger(guarded, 'fence_guard', 'before truncate', '', rows_guard);
  end if;
  perform fence.put_trigger(guarded, 'fence_guard_insert', case when by_rows then 'after insert' end,
    'referencing new table as fence_new', rows_guard);
  perform fence.put_trigger(guarded, 'fence_guard_update', case when by_rows then 'after update' end,
    'referencing old table as fence_old new table as fence_new', rows_guard);
  perform fence.put_trigger(guarded, 'fence_guard_delete', case when by_rows then 'after delete' end,
    'referencing old table as fence_old', rows_guard);
  -- Partitions get these from their parent, whenever they are made.
  for t in
    select r.*, g.oid as present from fence.row_triggers(pattern) r
      left join pg_trigger g on g.tgrelid = guarded and g.tgname = r.name
     where coalesce(g.tgparentid, 0) = 0
  loop
    if by_rows and exists (select from pg_class c where c.oid = guarded and c.relkind = 'p') then
      execute format('create or replace trigger %I %s on %s for each row when (%s) '
        'execute function %s', t.name, t.event, guarded, t.condition, rows_guard);
      execute format('alter table %s enable always trigger %I', guarded, t.name);
    elsif t.present is not null then
      execute format('drop trigger %I on %s', t.name, guarded);
    end if;
  end loop;
end $$;

-- Whether one table has the triggers that guard_table gives it.
create or replace function fence.is_guarded(guarded oid, kind text, pattern text) returns boolean
language sql stable security definer set search_path = pg_catalog, fence, pg_temp as $$
  select count(*) = count(g.oid)
    from (values ('any', 'fence_guard', 62, null, null), ('rows', 'fence_guard', 34, null, null),
           ('rows', 'fence_guard_insert', 4, null, 'fence_new'),
           ('rows', 'fence_guard_update', 16, 'fence_old', 'fence_new'),
           ('rows', 'fence_guard_delete', 8, 'fence_old', null),
           ('each row', 'fence_guard_row_begin', 19, null, null),
           ('each row', 'fence_guard_row_delete', 9, null, null),
           ('each row', 'fence_guard_row_insert', 5, null, null),
           ('each row', 'fence_guard_row_update', 17, null, null)) t (kind, name, type, old, new)
    left join (pg_trigger g join pg_proc p on p.oid = g.tgfoid
      and p.pronamespace = 'fence'::regnamespace)
      on g.tgrelid = guarded and g.tgname = t.name and g.tgtype = t.type and g.tgenabled = 'A'
     and (g.tgqual is null) = (t.kind <> 'each row') and g.tgattr = ''
     and g.tgoldtable is not distinct from t.old and g.tgnewtable is not distinct from t.new
     and case when t.kind <> 'any'
         then p.proname = fence.rows_name(pattern) and p.prosrc = fence.rows_body(pattern)
         else p.proname = 'guard' and g.tgargs = convert_to(is_guarded.kind, 'UTF8') || '\x00'
           || convert_to(pattern, 'UTF8') || '\x00'
           || convert_to(fence.like(is_guarded.kind, pattern), 'UTF8') || '\x00' end
   where t.kind = case is_guarded.kind when 'rows' then 'rows' else 'any' end
      or t.kind = 'each row' and is_guarded.kind = 'rows'
         and exists (select from pg_class c where c.oid = guarded and c.relkind = 'p')
         and exists (select from fence.row_triggers(pattern))
$$;
