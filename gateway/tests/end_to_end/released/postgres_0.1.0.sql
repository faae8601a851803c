-- What `gateway install` of release 8254c1e runs in a database. Never changed: databases have it.
begin;
set local client_min_messages = warning;
set local search_path = pg_catalog, pg_temp;
-- The fence of lockd's gateway in PostgreSQL: schema, roles, tables, functions. May be run again.
-- Run by an administrator. Applications get no right to any of it; the gateway's role may call
-- the functions granted at the end, over connections of its own.

do $lockd$ begin
  if current_setting('server_version_num')::int < 140000 then
    raise exception 'the fence needs PostgreSQL 14 or newer, this is %', version();
  end if;
  if not exists (select from pg_roles where rolname = 'fence_owner') then
    create role fence_owner nologin;
  end if;
end $lockd$;

-- To end the backends of stale writers, and to see when each backend started. Nothing else.
grant pg_signal_backend, pg_read_all_stats to fence_owner;
create schema if not exists fence authorization fence_owner;
comment on schema fence is 'lockd fence, version 4';
revoke all on schema fence from public;

-- One mark per lock. token: the highest admitted or closing. drained: no writer below it is left.
-- seen_era: the era in which the mark was last known to be whole.
create table if not exists fence.hw (
  lock text primary key,
  token bigint not null,
  drained bigint not null check (drained <= token),
  seen_era bigint not null
) with (fillfactor = 50);

-- Which backend carries which ticket. All that a session carries is locked by each of its writes
-- until its transaction ends, so whoever changes a row here has waited for those writes. "stale"
-- is part of the key so that setting it conflicts with those locks (an update of other columns
-- would not). Unlogged: after a crash the backends are gone as well. home: the table that the row was
-- written into; one that a dump has brought back is another table's, and counts for nothing. alone:
-- the session carries nothing else, so that a write finds and locks all of it in one step.
create unlogged table if not exists fence.session (
  pid int not null,
  lock text not null,
  stale boolean not null default false,
  token bigint not null,
  started timestamptz not null,
  addr inet,
  port int not null,
  number bigint not null,
  home oid,
  alone boolean not null default false,
  primary key (pid, lock, stale)
) with (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000);
alter table fence.session add column if not exists home oid;
alter table fence.session add column if not exists alone boolean not null default false;
update fence.session set home = tableoid where home is null;
create index if not exists session_lock on fence.session (lock, token);
-- For the search of each write. Unique, so that the server reads the one row by this index, and does
-- not prepare for several.
create unique index if not exists session_alone on fence.session (pid) where alone and not stale;

-- The same for sessions behind a pooler, which have no backend of their own: one row for all who
-- carry a ticket. Their gateway tells each of their transactions the pass, which nobody can guess,
-- and each of its writes locks the row until the transaction ends. An advance deletes it, which
-- waits for those locks. key: advisory lock that is taken along, because the server does not tell
-- who holds the lock of a row. closing: nobody begins to write under it any more, or a steady stream
-- of writers, each with the lock before the last one lets it go, could keep a drain waiting; it is
-- no part of a key, so setting it waits for nobody. Unlogged: no pass outlives a crash.
create unlogged table if not exists fence.epoch (
  pass uuid primary key default gen_random_uuid(),
  lock text not null,
  token bigint not null,
  key bigint not null default hashtextextended(gen_random_uuid()::text, 0),
  closing boolean not null default false,
  home oid,
  unique (lock, token)
) with (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000);
alter table fence.epoch add column if not exists home oid;
update fence.epoch set home = tableoid where home is null;

-- Empty after a crash or a promotion (unlogged), of another server start after a restart: then
-- marks may have been forgotten, and the lock service has to be asked. So also where the table of
-- the marks is not the one that the era began with: dropped, truncated, or brought back by a dump.
-- horizon: tokens above it were granted after the era began, so nothing that was forgotten can be
-- newer than they.
create unlogged table if not exists fence.boot (
  one boolean primary key default true check (one),
  started timestamptz not null,
  era bigint not null,
  horizon bigint not null,
  marks oid
);
alter table fence.boot add column if not exists marks oid;

-- No token below it is admitted any more; marks below it may have been removed.
create table if not exists fence.floor (
  one boolean primary key default true check (one),
  floor bigint not null
);
insert into fence.floor (floor) values (0) on conflict do nothing;

alter table fence.hw owner to fence_owner;
alter table fence.session owner to fence_owner;
alter table fence.epoch owner to fence_owner;
alter table fence.boot owner to fence_owner;
alter table fence.floor owner to fence_owner;

-- The era, if nothing can have been forgotten since it began. The table of the marks is named here
-- so that nobody can exchange it until the transaction ends. Without settings of its own, so that it
-- becomes part of the query that asks.
create or replace function fence.whole(out era bigint, out horizon bigint) returns setof record
language sql stable as $$
  select b.era, b.horizon from fence.boot b
   where b.started = pg_postmaster_start_time() and b.marks = pg_relation_filenode('fence.hw')
     and not exists (select from fence.hw where false)
$$;

-- Once per client connection: who is this backend? Rows of an earlier one of that number go.
create or replace function fence.identify(
  p int, out started timestamptz, out superuser boolean, out port int, out here boolean)
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
begin
  perform set_config('lock_timeout', '500', true);
  select a.backend_start, a.client_port,
         a.datid = (select d.oid from pg_database d where d.datname = current_database()),
         exists (select from pg_roles r where r.rolsuper and pg_has_role(a.usesysid, r.oid, 'member'))
    into started, port, here, superuser
    from pg_stat_get_activity(p) a;
  delete from fence.session s where s.pid = p and s.started is distinct from identify.started;
end $$;

-- Close, drain what can be drained within wait_ms, and register, for a whole set of tickets in
-- order of lock. One transaction; may be repeated; any gateway may do it. Without a session's
-- backend, what is registered is the epoch, and told is what to tell its transactions.
drop function if exists fence.admit(text[], bigint[], int, timestamptz, int, bigint, int);
create function fence.admit(
  locks text[], tokens bigint[], session_pid int, session_started timestamptz, session_port int,
  registration bigint, wait_ms int,
  out status text, out at_lock text, out at_shown bigint, out at_needed bigint, out era bigint,
  out told text)
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
declare
  n int := cardinality(locks);
  horizon bigint;
  lowest bigint;
  mark record;
  advances boolean := false;
  closes boolean := false;
begin
  -- Locking first and looking afterwards only works if each statement sees what was committed
  -- while it waited.
  if current_setting('transaction_isolation') <> 'read committed' then
    raise exception 'fence.admit needs read committed';
  end if;
  select w.era, w.horizon into era, horizon from fence.whole() w;
  if not found then status := 'unseeded'; return; end if;

  -- Lock the marks, in order of lock: everything about a lock happens in this order. The whole
  -- set is checked before anything is closed.
  for i in 1 .. n loop
    loop
      select h.token, h.drained, h.seen_era into mark from fence.hw h
       where h.lock = locks[i] for no key update;
      exit when found;
      -- seen_era 0 is no era: until it is closed, the row counts as missing.
      insert into fence.hw values (locks[i], 0, 0, 0) on conflict do nothing;
    end loop;
    select f.floor into lowest from fence.floor f;
    if not found then
      raise exception 'fence.floor is empty: the fence''s tables have been tampered with'
        using errcode = 'FN004';
    end if;
    at_lock := locks[i]; at_shown := tokens[i]; at_needed := greatest(mark.token, lowest);
    if at_needed > tokens[i] then
      status := 'stale';
    elsif mark.seen_era <> era and tokens[i] <= horizon then
      status := 'unknown';
    elsif (mark.token, mark.drained, mark.seen_era) <> (tokens[i], tokens[i], era) then
      advances := true;
      closes := closes or mark.token > 0 and mark.token < tokens[i];
    end if;
    exit when status is not null;
  end loop;
  if status = 'stale' then
    -- What was shown before is not what the client believes to write under now.
    delete from fence.session s where s.pid = session_pid;
  end if;
  if status is not null then return; end if;

  if session_pid is not null and not exists (select from pg_stat_get_activity(session_pid) a
                  where a.backend_start = session_started and a.client_port = session_port) then
    status := 'gone'; return;
  end if;

  begin
    perform set_config('lock_timeout', wait_ms::text, true);
    if advances then
      for i in 1 .. n loop
        -- Waits for every writer below that is in flight. What a session carries goes stale as a
        -- whole. The session to be admitted is idle.
        update fence.session s set stale = true where not s.stale and s.pid in (
          select o.pid from fence.session o
           where o.lock = locks[i] and o.token < tokens[i]
             and o.pid is distinct from session_pid);
        if found then
          delete from fence.session s
           where s.stale and s.pid in (
             select o.pid from fence.session o where o.lock = locks[i] and o.stale)
             and not exists (
               select from pg_stat_get_activity(s.pid) a where a.backend_start = s.started);
        end if;
        -- The same for every transaction that was told a lower one, whoever its session is.
        delete from fence.epoch e where e.lock = locks[i] and e.token < tokens[i];
        update fence.hw h set token = tokens[i], drained = tokens[i], seen_era = admit.era
         where h.lock = locks[i];
      end loop;
    end if;
    if session_pid is null then
      insert into fence.epoch (lock, token, home)
        select w.lock, w.token, 'fence.epoch'::regclass from unnest(locks, tokens) w (lock, token)
            on conflict (lock, token) do nothing;
      select array_agg(e.pass order by e.lock)::text || string_agg(
               ' ' || e.token || ':' || encode(convert_to(e.lock, 'UTF8'), 'hex'), ''
               order by e.lock)
        into told
        from fence.epoch e join unnest(locks, tokens) w (lock, token)
          on e.lock = w.lock and e.token = w.token;
    else
      delete from fence.session s where s.pid = session_pid;
      insert into fence.session (pid, lock, token, started, addr, port, number, home, alone)
        select session_pid, w.lock, w.token, session_started, a.client_addr, session_port,
               registration, 'fence.session'::regclass, n = 1
          from unnest(locks, tokens) w (lock, token), pg_stat_get_activity(session_pid) a;
    end if;
    status := case when closes then 'advanced' else 'ok' end;
  exception when lock_not_available or deadlock_detected then
    -- Closed all the same: nobody can register below any more.
    for i in 1 .. n loop
      update fence.hw h set token = tokens[i], seen_era = admit.era
       where h.lock = locks[i] and h.token < tokens[i];
      update fence.epoch e set closing = true where e.lock = locks[i] and e.token < tokens[i];
    end loop;
    status := 'busy';
  end;
end $$;

-- Ends the writers below that have a transaction open, and waits until they are gone. Sessions
-- that are not writing are left alone. Says how many are left.
create or replace function fence.evict(
  locks text[], tokens bigint[], session_pid int, wait_ms int) returns int
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
declare
  own_database oid := (select d.oid from pg_database d where d.datname = current_database());
  victims int[];
  told int[];
  pids int[];
  starts timestamptz[];
  n int;
  asked_at timestamptz := clock_timestamp();
begin
  with below as materialized (
    select s.pid, s.started from fence.session s
      join unnest(locks, tokens) w (lock, token) on s.lock = w.lock and s.token < w.token
      join fence.hw h on h.lock = w.lock and h.token = w.token
     where not s.stale and s.pid is distinct from session_pid
  ), waiting as materialized (
    select s.pid from fence.session s
     where s.pid in (select b.pid from below b) for update skip locked
  )
  select array_agg(distinct b.pid) into victims
    from below b join pg_stat_get_activity(null) a on a.pid = b.pid and a.backend_start = b.started
   where a.xact_start is not null and b.pid not in (select w.pid from waiting w);
  -- Transactions that were told of an epoch write under it no more once it is closed, so that most
  -- of them end by themselves in a moment.
  loop
    select array_agg(distinct l.pid) into told
      from fence.epoch e
      join unnest(locks, tokens) w (lock, token) on e.lock = w.lock and e.token < w.token
      join fence.hw h on h.lock = w.lock and h.token = w.token
      join pg_locks l on l.locktype = 'advisory' and l.objsubid = 1 and l.granted
       and l.database = own_database and l.pid is not null
       and (l.classid::bigint << 32 | l.objid::bigint) = e.key;
    exit when told is null or clock_timestamp() > asked_at + interval '100 ms';
    perform pg_sleep(0.002);
  end loop;
  select array_agg(a.pid), array_agg(a.backend_start) into pids, starts
    from pg_stat_get_activity(null) a where a.pid = any (victims) or a.pid = any (told);
  if pids is null then return 0; end if;
  perform pg_terminate_backend(v.pid) from unnest(pids) v (pid);
  loop
    perform pg_stat_clear_snapshot();
    select count(*) into n from unnest(pids, starts) v (pid, started)
      join pg_stat_get_activity(null) a on a.pid = v.pid and a.backend_start = v.started;
    exit when n = 0 or clock_timestamp() > asked_at + wait_ms * interval '1 ms';
    perform pg_sleep(0.001);
  end loop;
  return n;
end $$;

-- A session gives its tickets back. Names the registration, so that a command that arrives late
-- does not hit a newer one.
create or replace function fence.give_back(
  session_pid int, session_started timestamptz, registration bigint) returns void
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
begin
  perform set_config('lock_timeout', '1000', true);
  delete from fence.session s
   where s.pid = session_pid and s.started = session_started and s.number <= registration;
end $$;

-- The same after a connection has ended. Does not wait for what its backend still does.
create or replace function fence.forget(
  session_pid int, session_started timestamptz, registration bigint) returns void
language sql security definer set search_path = pg_catalog, fence, pg_temp as $$
  delete from fence.session s where (s.pid, s.lock, s.stale) in (
    select f.pid, f.lock, f.stale from fence.session f
     where f.pid = session_pid and f.started = session_started and f.number <= registration
       for update skip locked)
$$;

-- Begins to remember marks anew, or tells what another gateway has begun. Nothing that was
-- registered before counts any more.
create or replace function fence.begin_era() returns bigint
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
declare
  fresh bigint;
begin
  perform set_config('lock_timeout', '1000', true);
  lock table fence.boot in share row exclusive mode;
  select w.era into fresh from fence.whole() w;
  if found then return fresh; end if;
  -- A prepared transaction survives restarts, its registration does not.
  if exists (select from pg_prepared_xacts x where x.database = current_database()) then
    raise exception 'prepared transactions are pending in this database'
      using errcode = 'FN004', hint = 'Finish them: see pg_prepared_xacts.';
  end if;
  delete from fence.boot;
  delete from fence.session;
  delete from fence.epoch;
  fresh := ('x' || left(replace(gen_random_uuid()::text, '-', ''), 15))::bit(60)::bigint + 1;
  insert into fence.boot (started, era, horizon, marks)
    values (pg_postmaster_start_time(), fresh, 9223372036854775807, pg_relation_filenode('fence.hw'));
  return fresh;
end $$;

create or replace function fence.set_horizon(in_era bigint, token bigint) returns void
language sql security definer set search_path = pg_catalog, fence, pg_temp as $$
  update fence.boot b set horizon = least(b.horizon, token) where b.era = in_era
$$;

-- The lock service grants this token now, and was asked after the era began.
create or replace function fence.seed(in_era bigint, seed_lock text, seed_token bigint) returns void
language sql security definer set search_path = pg_catalog, fence, pg_temp as $$
  insert into fence.hw as h select seed_lock, seed_token, 0, in_era
   where exists (select from fence.whole() w where w.era = in_era)
      on conflict (lock) do update
     set token = greatest(h.token, excluded.token), seen_era = excluded.seen_era
$$;

-- Raises the floor and removes the marks below it: one transaction, so that no mark is missed
-- without the floor that stands in for it.
create or replace function fence.raise_floor(to_token bigint) returns bigint
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
declare
  removed bigint;
begin
  update fence.floor f set floor = greatest(f.floor, to_token);
  delete from fence.hw h where h.token < (select f.floor from fence.floor f);
  get diagnostics removed = row_count;
  -- Those that somebody writes under go with the next advance.
  delete from fence.epoch e where e.pass in (
    select o.pass from fence.epoch o
     where o.token < (select f.floor from fence.floor f) for update skip locked);
  return removed;
end $$;

-- A connection of the gateway broke: what it may still have on its way must not be done later.
create or replace function fence.retire(p int, p_started timestamptz) returns boolean
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
declare
  own oid := (select r.oid from pg_roles r where r.rolname = session_user);
begin
  for i in 1 .. 2000 loop
    perform pg_stat_clear_snapshot();
    if not exists (select from pg_stat_get_activity(p) a
                    where a.backend_start = p_started and a.usesysid = own) then
      return true;
    end if;
    if i = 1 then perform pg_terminate_backend(p); end if;
    perform pg_sleep(0.001);
  end loop;
  return false;
end $$;

-- Whether a lower token of this lock may still be written under.
create or replace function fence.is_behind(mark_lock text, mark_token bigint) returns boolean
language sql stable security definer set search_path = pg_catalog, fence, pg_temp as $$
  select exists (select from fence.hw h where h.lock = mark_lock and h.drained < mark_token)
$$;

-- Whether a backend carries tickets that are current. It may be over in a moment: no write rests on it.
create or replace function fence.is_current(p int, p_started timestamptz) returns boolean
language sql stable security definer set search_path = pg_catalog, fence, pg_temp as $$
  select exists (select from fence.session s
    where s.pid = p and s.started = p_started and not s.stale and s.home = s.tableoid)
$$;

-- What an operator wants to see.
create or replace function fence.marks(
  most int, out lock text, out token bigint, out drained bigint, out sessions bigint,
  out stale_sessions bigint) returns setof record
language sql stable security definer set search_path = pg_catalog, fence, pg_temp as $$
  select h.lock, h.token, h.drained,
         count(a.pid) filter (where not s.stale), count(a.pid) filter (where s.stale)
    from fence.hw h
    left join fence.session s on s.lock = h.lock
    left join pg_stat_get_activity(null) a on a.pid = s.pid and a.backend_start = s.started
   where h.token > 0
   group by h.lock, h.token, h.drained order by h.lock limit most
$$;

-- What keeps writers out: the triggers of guarded tables, and what puts them there. Part of the
-- fence, and may be run again like the rest of it.

-- Writes that the fence would have refused while it only observed: one row for each statement, in
-- the writer's own transaction, whom it keeps waiting for nobody. There is no index and no reading,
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
language sql immutable as $$ select false $$;

-- What the writer's session has shown, whatever has become of it. Locks nothing.
create or replace function fence.shown(out lock text, out token bigint) returns setof record
language sql stable as $$
  select convert_from(decode(split_part(t.word, ':', 2), 'hex'), 'UTF8'),
         split_part(t.word, ':', 1)::bigint
    from unnest((string_to_array(current_setting('fence.told', true), ' '))[2:]) t (word)
  union all
  select s.lock, s.token from fence.session s
   where coalesce(current_setting('fence.told', true), '') = '' and s.pid = pg_backend_pid()
     and s.port = coalesce(inet_client_port(), -1) and s.home = s.tableoid
$$;

-- Notes a write that would have been refused. Locks nothing: nobody has to wait, or is ended, for
-- the sake of a fence that refuses nobody. While 64 MB of notes wait to be folded, none is added.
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
-- What a transaction was told is not looked at: who has such a row is registered by itself, and its
-- gateway tells it nothing.
create or replace view fence.mine as
  select s.lock from fence.session s
   where s.pid = pg_backend_pid() and s.alone and not s.stale and s.home = s.tableoid
     and fence.is_own(s.port, s.addr, s.started) and not fence.observes();
alter view fence.mine owner to fence_owner;

-- What the writer's session carries, locked to the end of its transaction; null if that is nothing,
-- or if any of it is stale: a stale holder of one lock could go on under another one that is current.
-- All of it is locked and goes stale at once; if a write locked only the row that covers it, a session
-- with several could block on a drain in the middle of its transaction, and hold up others for whom
-- the drain waits.
--
-- A gateway in transaction mode tells what the session carries at the beginning of a transaction, in
-- a setting that ends with it: '{pass,..} token:lock token:lock ..', the locks in hexadecimal. Only
-- the passes prove anything, the rest is for words. Who makes one up has no pass; who repeats one
-- has shown the ticket again.
--
-- Called by the guards only, as their owner.
create or replace function fence.carried() returns text[] language plpgsql as $$
declare
  told text := current_setting('fence.told', true);
  one uuid;
  epoch record;
  locks text[] := '{}';
begin
  if fence.observes() then
    return (select case when bool_or(h.token > w.token) is not true then array_agg(w.lock) end
      from fence.shown() w left join fence.hw h on h.lock = w.lock);
  end if;
  if told <> '' then
    -- In order of lock, as they were told.
    foreach one in array split_part(told, ' ', 1)::uuid[] loop
      select o.lock, o.key, o.closing into epoch
        from fence.epoch o where o.pass = one and o.home = o.tableoid for key share of o;
      if not found or epoch.closing then return null; end if;
      perform pg_try_advisory_xact_lock_shared(epoch.key);
      locks := locks || epoch.lock;
    end loop;
    return locks;
  end if;
  return (select array_agg(c.lock) from (
    select s.lock from fence.session s
     where s.pid = pg_backend_pid() and not s.stale and s.home = s.tableoid
       and fence.is_own(s.port, s.addr, s.started) for key share of s) c);
end $$;

-- Refuses a write: what the session carries is stale, or is not what is needed, which is this lock.
create or replace function fence.refuse(
  at_schema text, at_table text, of_lock text, needed text) returns void
language plpgsql as $$
declare
  told text := current_setting('fence.told', true);
  gone record;
begin
  if fence.observes() then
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
        hint = 'Stop: somebody else holds the lock now. Acquire it again and show the new ticket; '
          || 'do not repeat the write as it is.';
  end if;
  raise exception 'a write to %.% needs %', at_schema, at_table, needed
    using errcode = 'FN002', schema = at_schema, table = at_table,
      hint = 'Acquire the lock and show its ticket first, through the gateway and on this same '
        || 'session: SET fence.ticket = ''...''. In transaction mode it does not cover what '
        || 'follows a COMMIT within a procedure or within one message: send that on its own.';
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
-- concat('orders/', r.id). concat writes each value as the server itself does; a cast could be the
-- work of whoever owns the column's type, and would run with the rights of the fence's owner.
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
-- has to have one text form, whatever the session's settings are, or nobody could say which lock it
-- names.
create or replace function fence.unusable_column(guarded oid, lock text) returns text
language sql stable set search_path = pg_catalog, fence, pg_temp as $$
  select case when a.attname is null then format('it has no column %I', part[1])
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
   limit 1
$$;

-- The trigger of tables whose rows have locks of their own. It looks at each statement when that is
-- done, at all rows that it has touched, as they were and as they are: whatever defaults, other
-- triggers, upserts, MERGE or foreign keys have made of them. Nobody sees a write before the end of
-- its transaction, and to that end everything is locked that the session carries.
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

-- One trigger on a table and on everything below it, because a statement fires the triggers of the
-- table that it names, and of no other.
create or replace function fence.put_trigger(
  guarded regclass, name text, events text, tables text, function text) returns void
language plpgsql set search_path = pg_catalog, fence, pg_temp as $$
declare
  t regclass;
begin
  for t in
    with recursive tree (oid) as (
      select guarded::oid
      union select i.inhrelid from pg_inherits i join tree on i.inhparent = tree.oid)
    select tree.oid from tree
  loop
    if events is not null then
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
create or replace function fence.guard_table(guarded regclass, kind text, pattern text) returns void
language plpgsql set search_path = pg_catalog, fence, pg_temp as $$
declare
  unusable text := fence.unusable_column(guarded, pattern);
  by_rows boolean := kind = 'rows';
  rows_guard text := format('fence.rows_%s()', md5(pattern));
begin
  if not by_rows then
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
end $$;

-- Whether one table has the triggers that guard_table gives it.
create or replace function fence.is_guarded(guarded oid, kind text, pattern text) returns boolean
language sql stable security definer set search_path = pg_catalog, fence, pg_temp as $$
  select count(*) = count(g.oid)
    from (values ('any', 'fence_guard', 62, null, null), ('rows', 'fence_guard', 34, null, null),
           ('rows', 'fence_guard_insert', 4, null, 'fence_new'),
           ('rows', 'fence_guard_update', 16, 'fence_old', 'fence_new'),
           ('rows', 'fence_guard_delete', 8, 'fence_old', null)) t (kind, name, type, old, new)
    left join (pg_trigger g join pg_proc p on p.oid = g.tgfoid
      and p.pronamespace = 'fence'::regnamespace)
      on g.tgrelid = guarded and g.tgname = t.name and g.tgtype = t.type and g.tgenabled = 'A'
     and g.tgqual is null and g.tgattr = '' and g.tgoldtable is not distinct from t.old
     and g.tgnewtable is not distinct from t.new
     and case t.kind
         when 'rows' then p.proname = 'rows_' || md5(pattern) and p.prosrc = fence.rows_body(pattern)
         else p.proname = 'guard' and g.tgargs = convert_to(is_guarded.kind, 'UTF8') || '\x00'
           || convert_to(pattern, 'UTF8') || '\x00'
           || convert_to(fence.like(is_guarded.kind, pattern), 'UTF8') || '\x00' end
   where t.kind = case is_guarded.kind when 'rows' then 'rows' else 'any' end
$$;

-- Nobody may call the fence's functions,
do $lockd$ declare f regprocedure; begin
  for f in select p.oid from pg_proc p where p.pronamespace = 'fence'::regnamespace loop
    execute format('alter function %s owner to fence_owner', f);
    execute format('revoke all on function %s from public', f);
  end loop;
end $lockd$;

-- but the role that the gateway logs in as.
do $lockd$ begin
  if not exists (select from pg_roles where rolname = 'fence_gateway') then
    create role "fence_gateway" login;
  end if;
end $lockd$;
grant connect on database {database} to "fence_gateway";
grant usage on schema fence to "fence_gateway";
grant execute on function fence.identify, fence.admit, fence.evict, fence.give_back, fence.forget,
  fence.begin_era, fence.set_horizon, fence.seed, fence.retire, fence.marks,
  fence.is_behind, fence.is_current, fence.is_guarded, fence.observes, fence.refusals,
  fence.unusable_column to "fence_gateway";
select fence.guard_table('"public"."orders"', 'prefix', 'orders/');
select fence.guard_table('"public"."stock"', 'rows', 'stock/{id}');
commit;
