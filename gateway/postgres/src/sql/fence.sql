-- The fence of lockd's gateway in PostgreSQL: schema, roles, tables, functions. May be run again.
-- Run by an administrator. Applications get no right to the tables; the gateway's role may call the
-- functions granted at the end, over connections of its own.
--
-- Writers use these tables while this runs. ALTER TABLE, CREATE INDEX and CREATE OR REPLACE VIEW
-- lock their table even if they change nothing, so each of them needs a condition around it.

do $lockd$
declare
  own text := quote_ident(current_user);
  here text := quote_ident(current_database());
begin
  if current_setting('server_version_num')::int < 140000 then
    raise exception 'the fence needs PostgreSQL 14 or newer, this is %', version();
  elsif pg_is_in_recovery() then
    raise exception 'this server is a standby (a replica), which takes no changes'
      using hint = 'Install the fence in its primary.';
  elsif not has_database_privilege(current_database(), 'create') then
    raise exception '% may not create a schema in the database %', own, here
      using errcode = 'insufficient_privilege',
        hint = format('As its owner: grant create on database %s to %s;', here, own);
  elsif to_regrole('fence_owner') is not null then
    return;
  elsif not exists (
    select from pg_roles r where r.rolname = current_user and (r.rolsuper or r.rolcreaterole))
  then
    raise exception '% may not create roles', own
      using errcode = 'insufficient_privilege', hint = format('Run this as an administrator. Or, '
        'as a superuser: alter role %s createrole;', own);
  end if;
  create role fence_owner nologin;
end $lockd$;
{join_owner}
-- A first installation must not take over a schema of the user's.
do $lockd$
declare
  own regnamespace := to_regnamespace('fence');
begin
  if obj_description(own, 'pg_namespace') like 'lockd fence%'
     or exists (select from pg_class c where c.relnamespace = own and c.relname = 'hw')
  then
    return;
  elsif exists (
    select from pg_depend d where d.refclassid = 'pg_namespace'::regclass and d.refobjid = own)
  then
    raise exception 'the schema fence in the database % is not lockd''s', current_database()
      using errcode = 'invalid_schema_name', hint = 'Rename it: the fence needs that name.';
  end if;
end $lockd$;
-- Let fence_owner terminate the backends of stale writers, and see when each backend started. It
-- needs nothing else, but some hosted servers let administrators grant the second right only as
-- part of pg_monitor.
do $lockd$
declare
  own text := quote_ident(current_user);
begin
  if not pg_has_role('fence_owner', 'pg_signal_backend', 'usage') then
    grant pg_signal_backend to fence_owner;
  end if;
  if not pg_has_role('fence_owner', 'pg_read_all_stats', 'usage') then
    begin
      grant pg_read_all_stats to fence_owner;
    exception when insufficient_privilege or internal_error then -- See join_owner.sql.
      grant pg_monitor to fence_owner;
    end;
  end if;
exception when insufficient_privilege or internal_error then
  raise exception '% may not let the fence see and end the backends of stale writers (%)', own,
      sqlerrm
    using errcode = 'insufficient_privilege', hint = format('As a superuser, or as your provider''s '
      'master user: grant pg_signal_backend, pg_monitor to %s with admin option;', own);
end $lockd$;
create schema if not exists fence authorization fence_owner;
-- Save the version of the installed fence and whether it only observes, because later steps of the
-- upgrade need both.
do $lockd$ begin
  perform set_config('fence.replaced',
    coalesce(obj_description('fence'::regnamespace, 'pg_namespace'), ''), true);
  perform set_config('fence.observed', 'false', true);
  if to_regprocedure('fence.observes()') is not null then
    perform set_config('fence.observed', fence.observes()::text, true);
  end if;
end $lockd$;
comment on schema fence is '{version}';
revoke create on schema fence from public;

-- One mark per lock. token: the highest token admitted or being admitted. drained: no writer with a
-- lower token than this remains. seen_era: the last era in which the mark was known to be correct.
create table if not exists fence.hw (
  lock text primary key,
  token bigint not null,
  drained bigint not null check (drained <= token),
  seen_era bigint not null
) with (fillfactor = 50);

-- Records which backend holds which ticket. Each write locks all rows of its session until its
-- transaction ends, so a transaction that changes a row here has waited for those writes. "stale"
-- is part of the key so that setting it conflicts with those locks (an update of other columns
-- would not). The table is unlogged, because a crash ends the backends as well.
-- home: the table that the row was written into. A row restored from a dump names another table,
-- and is ignored.
-- alone: the session has no other ticket, so a write needs to find and lock only this row.
-- number: counts how often the backend has registered tickets. It is in the key so that a search
-- finds the newest row without visiting the old versions that an open snapshot keeps. See also
-- fence.covers_connection.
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
  primary key (pid, number, lock, stale)
) with (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000);
do $lockd$ begin
  if to_regclass('fence.session_lock') is null then
    create index session_lock on fence.session (lock, token);
  end if;
end $lockd$;

-- The admitted tickets of sessions behind a pooler, which have no backend of their own: one row for
-- all sessions with a ticket. The gateway gives each of their transactions the unguessable pass,
-- and each write locks the row until its transaction ends. Admitting a higher token waits for
-- those locks and deletes the row. key: an advisory lock that writers also take, because the
-- server does not report which backend holds a row lock. closing: no transaction may begin to write
-- under the row any more, or overlapping writers could block its deletion forever; it is not part
-- of a key, so setting it waits for no writer. Unlogged: no pass outlives a crash.
create unlogged table if not exists fence.epoch (
  pass uuid primary key default gen_random_uuid(),
  lock text not null,
  token bigint not null,
  key bigint not null default hashtextextended(gen_random_uuid()::text, 0),
  closing boolean not null default false,
  home oid,
  unique (lock, token)
) with (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000);

-- Records the current era. Marks may have been lost, and tickets must be checked with the lock
-- service, if this unlogged table is empty (after a crash or a promotion) or its row is from an
-- earlier server start. The same applies if the marks table was dropped, truncated or restored from
-- a dump since the era began, or if the row was copied from a template database.
-- horizon: tokens above it were granted after the era began, so no lost mark can be higher than
-- they are. A sweep raises the horizon above the marks that it removes, and also begins an era.
create unlogged table if not exists fence.boot (
  one boolean primary key default true check (one),
  started timestamptz not null,
  era bigint not null,
  horizon bigint not null,
  marks oid,
  database oid
);

-- The floor: no lower token is admitted any more, and marks below it may have been removed. Only
-- earlier revisions of the fence could raise it.
create table if not exists fence.floor (
  one boolean primary key default true check (one),
  floor bigint not null
);
insert into fence.floor (floor) select 0 where not exists (select from fence.floor);

-- Returns the current era, if no mark can have been lost since it began. The query mentions the
-- table of marks so that no other session can swap that table until the transaction ends. The
-- function has no settings of its own, so that the planner can inline it.
create or replace function fence.whole(out era bigint, out horizon bigint) returns setof record
language sql stable as $$
  select b.era, b.horizon from fence.boot b
   where b.started = pg_postmaster_start_time() and b.marks = pg_relation_filenode('fence.hw')
     and b.database = (select d.oid from pg_database d where d.datname = current_database())
     and not exists (select from fence.hw where false)
$$;

-- Identifies the backend, once per client connection. Deletes the rows of an earlier backend with
-- that number.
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

-- Admits a set of tickets, sorted by lock: shuts out lower tokens, waits up to wait_ms for their
-- writers, and records the tickets for the session's backend. One transaction; idempotent; any
-- gateway may call it. Without a backend, it records the tickets in fence.epoch, and returns in
-- told the passes to give the session's transactions.
create or replace function fence.admit(
  locks text[], tokens bigint[], session_pid int, session_started timestamptz, session_port int,
  registration bigint, wait_ms int,
  out status text, out at_lock text, out at_shown bigint, out at_needed bigint, out era bigint,
  out told text)
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp
-- Planning takes longer than the statements do, so it is done once. The plans have to use indexes,
-- also if they are made while the tables are still small.
set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off
set jit = off as $$
declare
  n int := cardinality(locks);
  horizon bigint;
  lowest bigint;
  mark record;
  advances boolean := false;
  closes boolean := false;
  asked_at timestamptz := clock_timestamp();
begin
  -- This function locks rows first and reads them afterwards, which is correct only if each
  -- statement sees the commits made while it waited.
  if current_setting('transaction_isolation') <> 'read committed' then
    raise exception 'fence.admit needs read committed';
  end if;
  perform from fence.whole();
  if not found then status := 'unseeded'; return; end if;

  -- Lock the marks, sorted by lock name as everywhere else. The whole set of tickets is checked
  -- before any lower token is shut out.
  for i in 1 .. n loop
    loop
      select h.token, h.drained, h.seen_era into mark from fence.hw h
       where h.lock = locks[i] for no key update;
      exit when found;
      -- Insert a placeholder mark. Its seen_era 0 matches no era, so it counts as missing until an
      -- admission raises it.
      insert into fence.hw values (locks[i], 0, 0, 0) on conflict do nothing;
    end loop;
    -- Read the floor, era and horizon only after locking the mark's row, because a sweep may have
    -- removed the mark in the meantime.
    select f.floor, b.era, b.horizon into lowest, era, horizon from fence.floor f, fence.boot b;
    if not found then
      raise exception 'fence.floor is empty: the fence''s tables have been tampered with; '
        'run `gateway install`'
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
    -- Remove the session's earlier tickets too, because the client does not mean its next writes to
    -- run under them.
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
      -- Wait for the connections that a lower token fences as a whole. Their rows are not locked
      -- yet, so that they can still release their tickets.
      while fence.older_connections(locks, tokens, session_pid) is not null loop
        if clock_timestamp() > asked_at + wait_ms * interval '1 ms' then
          raise exception 'an older holder is connected' using errcode = 'lock_not_available';
        end if;
        perform pg_sleep(0.002);
      end loop;
      for i in 1 .. n loop
        -- Mark the sessions with a lower token as stale, which waits for their writes in flight.
        -- All tickets of a session go stale together. The session being admitted is idle.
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
        -- Delete the passes of lower tokens, once every transaction that has pinned them or
        -- written under them has ended. Poll for that: lock_timeout restarts for each transaction
        -- that a delete waits for, so overlapping writers would delay it forever. The CASE keeps
        -- any plan from locking other passes.
        loop
          delete from fence.epoch e where e.pass = any (array(
            select o.pass from fence.epoch o where o.lock = locks[i] and o.token < tokens[i]
               and case when o.lock = locks[i] and o.token < tokens[i]
                     then pg_try_advisory_xact_lock(fence.pin_key(o.pass)) end
               for update skip locked));
          exit when not exists (
            select from fence.epoch e where e.lock = locks[i] and e.token < tokens[i]);
          if clock_timestamp() > asked_at + wait_ms * interval '1 ms' then
            raise exception 'an older holder is writing' using errcode = 'lock_not_available';
          end if;
          perform pg_sleep(0.002);
        end loop;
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
    -- Raise the marks although older writers are still busy, so that no session can be admitted
    -- with a lower token.
    for i in 1 .. n loop
      update fence.hw h set token = tokens[i], seen_era = admit.era
       where h.lock = locks[i] and h.token < tokens[i];
      update fence.epoch e set closing = true where e.lock = locks[i] and e.token < tokens[i];
    end loop;
    status := 'busy';
  end;
end $$;

-- Terminates the backends that keep these tickets from being admitted, and waits until they are
-- gone. Returns the number that remain, and sets fence.ended to the number of the others.
-- Only a superuser can end a superuser's backend, so fence.superusers lists those for the caller.
-- Sets fence.ended_holders to a line of JSON for each backend, which only serves the log.
create or replace function fence.evict(
  locks text[], tokens bigint[], session_pid int, wait_ms int) returns int
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
declare
  victims int[];
  told int[];
  superusers int[];
  pids int[];
  starts timestamptz[];
  stale_tickets jsonb;
  n int;
  asked_at timestamptz := clock_timestamp();
begin
  select array_agg(w.lock), array_agg(w.token) into locks, tokens
    from unnest(locks, tokens) w (lock, token)
    join fence.hw h on h.lock = w.lock and h.token = w.token;
  -- Wait briefly, because no new transaction can use a lower pass, and most soon end by themselves.
  loop
    told := fence.older_transactions(locks, tokens)
      || fence.older_connections(locks, tokens, session_pid);
    exit when told is null or clock_timestamp() > asked_at + interval '100 ms';
    perform pg_sleep(0.002);
  end loop;
  -- Read the tickets now, so that nothing delays the termination after the last look. Of a
  -- backend's several tickets, the object keeps the last.
  select jsonb_object_agg(o.pid, to_jsonb(o) order by o.lock collate "C" desc) into stale_tickets
    from (
      select s.pid, w.lock, s.token, w.token as newer_token
        from unnest(locks, tokens) w (lock, token)
        join fence.session s on s.lock = w.lock and s.token < w.token
      union all
      select unnest(fence.older_transactions(array[w.lock], array[w.token])), w.lock,
             (select max(e.token) from fence.epoch e where e.lock = w.lock and e.token < w.token),
             w.token
        from unnest(locks, tokens) w (lock, token) where told is not null) o;
  victims := fence.in_the_way(locks, tokens, session_pid);
  -- Look again at the last moment, because a pooled backend soon serves another client.
  if told is not null then
    victims := victims || fence.older_connections(locks, tokens, session_pid)
      || fence.older_transactions(locks, tokens);
  end if;
  select array_agg(a.pid) filter (where r.oid is null),
         array_agg(a.backend_start) filter (where r.oid is null),
         array_agg(a.pid) filter (where r.oid is not null) into pids, starts, superusers
    from pg_stat_get_activity(null) a left join pg_roles r on r.oid = a.usesysid and r.rolsuper
     and not (select o.rolsuper from pg_roles o where o.rolname = current_user)
   where a.pid = any (victims);
  if superusers is not null then
    if not (select r.rolsuper from pg_roles r where r.rolname = session_user) then
      raise exception 'the previous holder is a superuser, whose session the fence cannot end: '
        'terminate backend %, and let the application use an ordinary role', superusers[1];
    end if;
    perform set_config('fence.superusers', superusers::text, true);
  end if;
  if pids is null and superusers is null then return 0; end if;
  perform pg_terminate_backend(v.pid) from unnest(pids) v (pid);
  -- The list of backends is still cached.
  perform set_config('fence.ended_holders', string_agg((
      coalesce(stale_tickets -> a.pid::text, jsonb_build_object(
        'lock', array_to_string(locks, ' or '), 'newer_token', tokens[1]))
      || jsonb_build_object('connection', a.pid, 'user', pg_get_userbyid(a.usesysid),
        'application', coalesce(a.application_name, ''),
        'outcome', case a.state when 'idle' then 'disconnected' else 'ended' end))::text, chr(10)),
      true)
     from pg_stat_get_activity(null) a where a.pid = any (victims);
  if pids is null then return 0; end if;
  loop
    perform pg_stat_clear_snapshot();
    select count(*) into n from unnest(pids, starts) v (pid, started)
      join pg_stat_get_activity(null) a on a.pid = v.pid and a.backend_start = v.started;
    exit when n = 0 or clock_timestamp() > asked_at + wait_ms * interval '1 ms';
    perform pg_sleep(0.001);
  end loop;
  perform set_config('fence.ended', (cardinality(pids) - n)::text, true);
  return n;
end $$;

-- Removes a session's tickets. The call names the number of their admission, so that a late call
-- cannot remove newer tickets.
create or replace function fence.give_back(
  session_pid int, session_started timestamptz, registration bigint) returns void
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp as $$
begin
  perform set_config('lock_timeout', '1000', true);
  delete from fence.session s
   where s.pid = session_pid and s.started = session_started and s.number <= registration;
end $$;

-- Removes a session's tickets after its connection has ended. Skips rows that its backend or an
-- admission has locked, and those of a fenced connection whose backend still runs and may commit.
-- Sets fence.skipped to their number. A result would change the function's type, which the install
-- script of an earlier release could not replace.
create or replace function fence.forget(
  session_pid int, session_started timestamptz, registration bigint) returns void
language sql security definer set search_path = pg_catalog, fence, pg_temp as $$
  delete from fence.session s where (s.pid, s.lock, s.stale) in (
    select f.pid, f.lock, f.stale from fence.session f
     where f.pid = session_pid and f.started = session_started and f.number <= registration
       and not (fence.covers_connection(f.number) and fence.is_running(f.pid, f.started))
       for update skip locked);
  select set_config('fence.skipped', count(*)::text, true) from fence.session s
   where s.pid = session_pid and s.started = session_started and s.number <= registration
$$;

-- Terminates the backend of a broken gateway connection and waits for its end, so that its calls in
-- flight cannot take effect later.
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

-- Whether any session may still write under a lower token of this lock.
create or replace function fence.is_behind(mark_lock text, mark_token bigint) returns boolean
language sql stable security definer set search_path = pg_catalog, fence, pg_temp as $$
  select exists (select from fence.hw h where h.lock = mark_lock and h.drained < mark_token)
$$;

-- Whether a backend has tickets that are not stale. The answer may be outdated at once, so the
-- safety of no write depends on it.
create or replace function fence.is_current(p int, p_started timestamptz) returns boolean
language sql stable security definer set search_path = pg_catalog, fence, pg_temp as $$
  select exists (select from fence.session s
    where s.pid = p and s.started = p_started and not s.stale and s.home = s.tableoid)
$$;

-- Earlier revisions had these functions. `gateway check` would stop each gateway whose role may not
-- call them.
drop function if exists fence.raise_floor, fence.is_overtaken, fence.is_obstructed,
  fence.announced_in_the_way, fence.name_key;

-- Returns the highest token that this fence has ever admitted.
create or replace function fence.highest() returns bigint
language sql stable security definer set search_path = pg_catalog, fence, pg_temp as $$
  select greatest(f.floor, (select max(h.token) from fence.hw h)) from fence.floor f
$$;

-- Lists the marks for an operator, each with its number of current and stale sessions.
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

-- Lists marks like fence.marks: those of these locks, and the `most` with the highest tokens.
create or replace function fence.marks_of(
  locks text[], most int, out lock text, out token bigint, out drained bigint, out sessions bigint,
  out stale_sessions bigint) returns setof record
language sql stable security definer set search_path = pg_catalog, fence, pg_temp
set jit = off as $$
  select h.lock, h.token, h.drained,
         count(a.pid) filter (where not s.stale), count(a.pid) filter (where s.stale)
    from (select * from fence.hw m where m.lock = any (locks)
          union (select * from fence.hw m order by m.token desc limit most)) h
    left join fence.session s on s.lock = h.lock
    left join pg_stat_get_activity(null) a on a.pid = s.pid and a.backend_start = s.started
   where h.token > 0
   group by h.lock, h.token, h.drained
$$;
