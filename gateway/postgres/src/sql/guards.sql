-- The functions that the triggers of guarded tables call to accept or refuse a write.

-- Writes that the fence would have refused in observe mode: one row for each statement, inserted in
-- the writer's own transaction, which never has to wait for this table. It has no index and writers
-- never read it, so that no isolation level finds a conflict. Its rows are periodically aggregated
-- into fence.observed.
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

-- Whether guard rules only record writes instead of refusing them. The mode applies to all rules of
-- the database, so that no table is forgotten. Pins and registrations do not depend on it.
create or replace function fence.observes() returns boolean
language sql immutable as $$ select {observes} $$;

-- Returns the tickets that the gateway passed to the writer's transaction, for the message of a
-- refusal: see fence.carried(). Null if there are none.
create or replace function fence.told() returns text
language sql stable as $$
  select coalesce(substring(current_setting('fence.ticket', true) from '^[{].*'), (
    select '{} ' || string_agg(substr(c.name, 16), '' order by c.name)
      from pg_cursors c where starts_with(c.name, 'fence.word')))
$$;

-- Returns the locks and tokens that the writer's session has presented, whether or not they are
-- still current. Locks nothing.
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

-- Records a write that a guard rule would have refused. Locks nothing, so that no writer waits.
-- While 64 MB of records await aggregation, none is added.
create or replace function fence.note(at_schema text, at_table text, of_lock text) returns void
language plpgsql as $$
begin
  if pg_relation_size('fence.noted') < 64 * 1024 * 1024 then
    insert into fence.noted (code, resource, lock)
      values ('FN002', at_schema || '.' || at_table, of_lock);
  end if;
end $$;

-- Returns the writes that the fence would have refused in observe mode, the most frequent first.
-- Under a row rule each row is a cause of its own, so only the latest causes keep their lock. The
-- others are merged into one row for each writer and table, and those rows have the same limit.
create or replace function fence.refusals(
  most int, out code text, out resource text, out lock text, out role text, out application text,
  out client text, out writes bigint, out last timestamptz) returns setof record
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp
-- A sequential scan would compare each row with a whole array of ctids.
set enable_seqscan = off set jit = off as $$
declare
  causes_max constant int := 10000;
  lock_length_max constant int := 256;
  other_locks constant text := '(others)';
begin
  -- Gateways take turns, or they could deadlock. The key is "lockd.ob" in ASCII.
  perform pg_advisory_xact_lock(x'6c6f636b642e6f62'::bigint);
  with folded as (delete from fence.noted n returning n.*)
  insert into fence.observed as o
    select n.code, n.resource, left(n.lock, lock_length_max), n.role, n.application, n.client,
           count(*), max(n.at)
      from folded n group by 1, 2, 3, 4, 5, 6
        on conflict on constraint observed_pkey do update
       set writes = o.writes + excluded.writes, last = greatest(o.last, excluded.last);
  with merged as (
    delete from fence.observed d where d.ctid = any (array(
      select k.ctid from fence.observed k where k.lock <> other_locks
       order by k.last desc offset causes_max)) returning d.*)
  insert into fence.observed as o
    select m.code, m.resource, other_locks, m.role, m.application, m.client, sum(m.writes),
           max(m.last)
      from merged m group by 1, 2, 4, 5, 6
        on conflict on constraint observed_pkey do update
       set writes = o.writes + excluded.writes, last = greatest(o.last, excluded.last);
  delete from fence.observed d where d.ctid = any (array(
    select k.ctid from fence.observed k where k.lock = other_locks
     order by k.last desc offset causes_max));
  return query select o.* from fence.observed o order by o.writes desc, o.last desc limit most;
end $$;

-- Returns the time at which this backend started. It is a function rather than a subquery, which
-- every write would pay to prepare, used or not. The high declared cost keeps the planner from
-- scanning all of fence.session, which it would prefer to the index while the table has one page.
create or replace function fence.started() returns timestamptz
language plpgsql stable cost 10000 as $$
begin
  return (select a.backend_start
    from pg_catalog.pg_stat_get_activity(pg_catalog.pg_backend_pid()) a);
end $$;

-- Whether a row of fence.session with this backend's process ID belongs to this backend and not to
-- an earlier one. The client's address decides, or for a local socket the backend's start time.
-- Tickets for one transaction replace those of the session, so no row counts while there are any.
create or replace function fence.is_own(port int, addr inet, started timestamptz) returns boolean
language sql stable
return port = coalesce(inet_client_port(), -1)
  and case when addr is null then started = fence.started() else addr = inet_client_addr() end
  and starts_with(current_setting('fence.ticket', true), '{') is not true;

-- Whether a lock's name matches the exact name or prefix that a guard rule requires.
create or replace function fence.covers(kind text, pattern text, lock text) returns boolean
language sql immutable
return case kind when 'prefix' then starts_with(lock, pattern) else lock = pattern end;

-- Converts a guard rule's exact name or prefix to a LIKE pattern, so that one comparison serves
-- both kinds.
create or replace function fence.like(kind text, pattern text) returns text
language sql immutable
return regexp_replace(pattern, '([\\%_])', '\\\1', 'g')
  || case kind when 'prefix' then '%' else '' end;

-- Returns the locks for which the writer has tickets, and locks their rows until its transaction
-- ends. Returns null if there are none or any is stale, so that a stale holder of one lock cannot
-- continue under another. All rows are locked and go stale together. If a write locked only the row
-- that covers it, a session with several could block on an admission in mid-transaction, and delay
-- other writers that the admission waits for.
--
-- When a client sets fence.ticket for one transaction, its gateway replaces the value by
-- '{pass,..} token:lock ..', with the locks in hexadecimal. In transaction mode, the gateway sets a
-- login's tickets in the same way. The server then ends the tickets as it ends any local setting.
-- Only the passes prove anything; the rest is for error messages. An invented pass matches no row;
-- a client that replays a pass has in effect presented the ticket again.
--
-- A gateway of 0.11.0 passes a login's tickets in the names of portals instead, which end with the
-- transaction and are never run: one for each pass, and some with pieces of the rest.
--
-- Called only by the fence's triggers, as their owner.
create or replace function fence.carried() returns text[] language plpgsql as $$
declare
  told text := current_setting('fence.ticket', true);
  passes uuid[];
  one uuid;
  epoch record;
  locks text[];
begin
  if fence.observes() then
    return (select array_agg(w.lock) from fence.shown() w);
  end if;
  if starts_with(told, '{') then
    passes := split_part(told, ' ', 1);
  else
    select array_agg(c.lock) into locks from (
      select s.lock from fence.session s
       where s.pid = pg_backend_pid() and s.stale is not true and s.home = s.tableoid
         and fence.is_own(s.port, s.addr, s.started) for key share of s) c;
    if locks is not null then return locks; end if;
    passes := array(select substr(c.name, 15) from pg_cursors c
      where starts_with(c.name, 'fence.pass') order by c.name);
  end if;
  -- Lock the rows of the passes in the order given, which is by lock name. A database copied from a
  -- template contains the template's passes, but none is valid there, because the marks may have
  -- risen since.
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

-- Raises a serialization failure if the writer's ticket was revoked after its snapshot was taken,
-- and VACUUM FULL or CLUSTER has rewritten the ticket's table since. A rewrite loses the flag that
-- makes a deleted row conflict with FOR KEY SHARE, so the triggers' own row locks would succeed.
-- The stronger locks here would block an admission, so a rollback releases them.
create or replace function fence.check_rewritten() returns void
language plpgsql set search_path = pg_catalog, fence, pg_temp as $$
begin
  if fence.observes() then return; end if;
  lock table fence.session, fence.epoch in access share mode;
  begin
    -- The snapshot shows a table's earlier file.
    perform from pg_class c where c.oid in ('fence.session'::regclass, 'fence.epoch'::regclass)
       and c.relfilenode <> pg_relation_filenode(c.oid);
    if found then
      perform from fence.session s
       where s.pid = pg_backend_pid() and fence.is_own(s.port, s.addr, s.started) for share of s;
      perform from fence.epoch e where e.pass = any (fence.passes_in(fence.told()) || array(
        select substr(c.name, 15)::uuid from pg_cursors c where starts_with(c.name, 'fence.pass')))
         for share of e;
    end if;
    raise sqlstate 'FN999';
  exception when sqlstate 'FN999' then null;
  end;
end $$;

-- Refuses a write because the session's tickets are stale, or do not include the required lock.
-- Changes applied by a logical replication subscription were checked on the publisher: its row
-- changes fire no statement trigger, and this function lets its TRUNCATE and its initial copy
-- through. It also lets a dump load its rows into a new table.
create or replace function fence.refuse(
  at_schema text, at_table text, of_lock text, needed text) returns void
language plpgsql as $$
declare
  told text := fence.told();
  gone record;
  presented text;
begin
  if exists (select from pg_stat_get_subscription(null) s where s.pid = pg_backend_pid())
     or fence.loads_dump(at_schema, at_table)
  then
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
    raise exception 'stale ticket: lock "%" was shown with token %, the fence needs % or higher '
        '(FN001)', gone.lock, gone.shown, gone.needed
      using errcode = 'FN001', schema = at_schema, table = at_table,
        detail = format('lock=%s token_shown=%s token_needed=%s',
          gone.lock, gone.shown, gone.needed),
        hint = 'Stop, and do not repeat the write as it is: the ticket is out of date. Acquire the '
          || 'lock again and present the new ticket. If that is refused, too, tell the operator: '
          || 'the cell''s tokens are below those of an earlier cell.';
  end if;
  -- A pass that the snapshot does not contain was admitted after the snapshot was taken, so the
  -- transaction may have missed the previous holder's last writes.
  if current_setting('transaction_isolation') in ('repeatable read', 'serializable') and exists (
    select from unnest(split_part(told, ' ', 1)::uuid[]) p (pass)
     where not exists (select from fence.epoch e where e.pass = p.pass))
  then
    raise exception 'the ticket was presented after this transaction took its snapshot (FN005)'
      using errcode = 'FN005', schema = at_schema, table = at_table,
        hint = 'Under REPEATABLE READ and SERIALIZABLE, present the ticket before the first query.';
  end if;
  -- Report the writer's ticket as stale if a sweep has removed its mark and pass, which happens
  -- after its grant has ended.
  select w.lock, w.token as shown into gone from fence.shown() w, fence.boot b
   where told <> '' and w.token <= b.horizon
     and not exists (select from fence.hw h where h.lock = w.lock and h.token > 0) limit 1;
  if found then
    raise exception 'stale ticket: lock "%" was shown with token %, which the lock service does '
        'not grant any more (FN001)',
        gone.lock, gone.shown
      using errcode = 'FN001', schema = at_schema, table = at_table,
        detail = format('lock=%s token_shown=%s token_needed=newer', gone.lock, gone.shown),
        hint = 'Acquire the lock again and present the new ticket.';
  end if;
  select string_agg(format('"%s"', w.lock), ', ' order by w.lock) into presented
    from fence.shown() w;
  if presented is not null and needed like '%, and has none' then
    needed := left(needed, -length('none'));
    if fence.carried() is null then
      raise exception 'a write to %.% needs % tickets that are no longer admitted: % (FN002)',
          at_schema, at_table, needed || 'only', presented
        using errcode = 'FN002', schema = at_schema, table = at_table,
          hint = 'The fence forgets its admissions when the server restarts or is replaced. '
            || 'Present the tickets again, in a new transaction.';
    end if;
    raise exception 'a write to %.% needs % tickets of other locks: % (FN002)',
        at_schema, at_table, needed || 'only', presented
      using errcode = 'FN002', schema = at_schema, table = at_table,
        hint = 'Acquire the lock that the guard rule names, and present its ticket. A presentation '
          || 'replaces the earlier ones, so present all tickets together, separated by spaces.';
  end if;
  raise exception 'a write to %.% needs % (FN002)', at_schema, at_table, needed
    using errcode = 'FN002', schema = at_schema, table = at_table,
      hint = 'Acquire the lock and present its ticket first, through the gateway and in this '
        || 'transaction: SET LOCAL fence.ticket = ''...''. RESET ALL removes that ticket, '
        || 'and in transaction mode a function that runs it removes a login''s ticket too.';
end $$;

-- Accepts or refuses a write in the general case: for any number of tickets, presented in any way.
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
    format('a ticket of a lock that matches "%s", and has none', needed));
end $$;

-- The trigger for tables in which any lock that matches a pattern covers all rows. It runs in every
-- guarded write, so the usual case takes only one query. Setting a search path costs half as much
-- as that query, so this function runs under the writer's search path, although with its owner's
-- rights. To keep that safe, every name in it is schema-qualified, it names no operator or type,
-- and the names in its views were resolved when the views were created.
--
-- The settings make the cached plans use an index, even if the tables are still small. "is true"
-- hides the pattern from the planner, which would otherwise plan each call again for its prefix.
create or replace function fence.guard() returns trigger language plpgsql security definer
set enable_seqscan = off set enable_sort = off set jit = off as $$
begin
  if fence.keeps_snapshot() then perform fence.check_rewritten(); end if;
  if pg_catalog.starts_with(pg_catalog.current_setting('fence.ticket', true), '{') then
    perform pg_catalog.pg_try_advisory_xact_lock_shared(p.key) from fence.by_setting p
      where pg_catalog.like(p.lock, tg_argv[2]) is true for key share of p;
  else
    perform from fence.by_session m where pg_catalog.like(m.lock, tg_argv[2]) is true
      order by m.number desc limit 1 for key share of m;
    if found then return null; end if;
    perform pg_catalog.pg_try_advisory_xact_lock_shared(p.key) from fence.by_portal p
      where pg_catalog.like(p.lock, tg_argv[2]) is true for key share of p;
  end if;
  if not found then
    perform fence.require(tg_table_schema, tg_table_name, tg_argv[0], tg_argv[1]);
  end if;
  return null;
end $$;
