-- The script of `gateway install --print --backups-prepared` in release 8648b32b. Never changed: databases have it.
begin isolation level read committed;
set local fence.gateway = 'fence_gateway';
set local fence.password = '';
set local client_min_messages = warning;
set local search_path = pg_catalog, pg_temp;
set local lock_timeout = '200ms';
set local jit = off;
-- An advisory lock lets only one installation or removal run at a time in a database. Its key is
-- "lockd.in" in ASCII.
do $lockd$ begin
  perform pg_advisory_xact_lock(x'6c6f636b642e696e'::bigint);
exception when lock_not_available then
  raise exception 'another installation is running in this database'
    using errcode = 'lock_not_available';
end $lockd$;

set local fence.rules = '[{"gateway":"fence_gateway","kind":"prefix","migration":null,"pattern":"orders/","schema":"public","table":"orders"},{"gateway":"fence_gateway","kind":"rows","migration":null,"pattern":"stock/{id}","schema":"public","table":"stock"}]';
set local check_function_bodies = off;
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
-- Members of fence_owner can change its objects. An administrator that is not a superuser becomes a
-- member until the end of this transaction.
do $lockd$
declare
  own text := quote_ident(current_user);
  options text := case when current_setting('server_version_num')::int >= 160000
    then ' with inherit true, set true' else '' end;
begin
  if to_regrole('fence_owner') is null or pg_has_role('fence_owner', 'usage') then return; end if;
  begin
    execute format('grant fence_owner to %s%s', own, options);
  -- The server reports an internal error, "no possible grantors", if the right to grant a role
  -- comes from a membership that is not inherited. A creator has such a membership in its roles.
  exception when insufficient_privilege or internal_error then
    raise exception '% may not change what belongs to the role fence_owner%', own,
        case when sqlstate = 'XX000' then ' (' || sqlerrm || ')' else '' end
      using errcode = 'insufficient_privilege', hint = format('Run this as the administrator who '
        'installed the first fence on this server%s. A fence of lockd 0.4.0 or earlier loses its '
        'administrator in an upgrade to PostgreSQL 16 or later. Or, as a superuser or through your '
        'provider: grant fence_owner to %s with admin option%s;',
        (select ', ' || string_agg(distinct r.oid::regrole::text, ' or ')
           from pg_auth_members m join pg_roles r on r.oid = m.member
          where m.roleid = to_regrole('fence_owner') and m.admin_option and r.rolcanlogin),
        own, case when options <> '' then ', inherit false' end);
  end;
  perform set_config('fence.joined', 'yes', true);
  if not pg_has_role('fence_owner', 'usage') then
    raise exception '% does not inherit the rights of roles that it belongs to', own
      using errcode = 'insufficient_privilege', hint = format('alter role %s inherit;', own);
  end if;
end $lockd$;

-- A first installation must not take over a schema of the user's, or stop a subscription.
do $lockd$
declare
  own regnamespace := to_regnamespace('fence');
  publications text := (select string_agg(quote_ident(p.pubname), ', ' order by p.pubname)
    from pg_publication p where p.puballtables);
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
  elsif publications is not null and not false then
    raise exception 'the publication % is for all tables, so it would include the fence''s, and '
        'each subscription to it would stop. Nothing was changed', publications
      using errcode = 'object_in_use', hint = 'Create these tables at the subscribers, and then '
        || E'repeat this command with --ignore-publications:\n' || 'create schema fence
  create table hw (lock text primary key, token bigint, drained bigint, seen_era bigint)
  create table floor (one boolean primary key, floor bigint)
  create table observed (code text, resource text, lock text, role text, application text,
    client text, writes bigint, last timestamptz);
-- in the database of each subscription that is not under guard itself';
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
comment on schema fence is 'lockd fence, version 5';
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
-- call them. Their helpers name_key, announced_in_the_way and is_obstructed are left in place,
-- because an admission of revision 9 that is running now may still call those.
drop function if exists fence.raise_floor, fence.is_overtaken;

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

-- The functions that begin an era after the fence may have lost marks, and restore its knowledge.

-- Begins a new era, or returns the one that another gateway has begun. Earlier admissions become
-- invalid. But if only the table of marks has a new file, as after VACUUM FULL, fenced connections
-- stay, and so do the passes that agree with their marks.
--
-- Returns 0, which is no era, if more passes remain than one call may delete. The gateway abandons
-- a call that takes too long, so each call has to commit its part.
--
-- Passes are looked up by index and never joined. The statistics of fence.epoch may be from a time
-- when it was nearly empty, and a join then compares every pass with every other. Plans are
-- generic, because the trigger of fence.epoch would otherwise be planned again for each row.
create or replace function fence.begin_era() returns bigint
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp
set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
  passes_max constant int := 10000;
  earlier fence.boot;
  fresh bigint;
  began timestamptz;
  is_same_run boolean;
  passes uuid[];
  connections int[];
begin
  perform set_config('lock_timeout', '1000', true);
  lock table fence.boot in share row exclusive mode;
  select w.era into fresh from fence.whole() w;
  if found then return fresh; end if;
  -- Refuse to begin an era while transactions are prepared: they survive a restart, but the fence's
  -- record of their tickets does not. Without rules, only those count that have used the fence.
  if exists (select from pg_prepared_xacts x where x.database = current_database())
    and (fence.rules() <> '[]' or exists (
      select from pg_locks l join pg_database d on d.oid = l.database
       where l.pid is null and d.datname = current_database() and l.mode <> 'SIReadLock'
         and (l.relation in ('fence.session'::regclass, 'fence.epoch'::regclass)
           or (l.classid, l.objid, l.objsubid) = (x'6c6f636b'::int, x'70696e73'::int, 2))))
  then
    raise exception 'prepared transactions are pending in this database'
      using errcode = 'FN004', hint = 'Finish them: see pg_prepared_xacts.';
  end if;
  is_same_run := exists (select from fence.boot b join pg_database d on d.oid = b.database
    where b.started = pg_postmaster_start_time() and d.datname = current_database());
  delete from fence.boot b returning b.* into earlier;
  -- A clean restart keeps the passes of all recent locks, and none is valid any more. If the marks
  -- are intact, the passes need no placeholders, and are dropped at once unless a dump reads them.
  if not is_same_run and earlier.marks = pg_relation_filenode('fence.hw') then
    perform fence.end_pins();
    begin
      perform set_config('lock_timeout', '100', true);
      truncate fence.epoch;
      perform set_config('lock_timeout', '1000', true);
    exception when lock_not_available then null;
    end;
  end if;
  -- A pass below its mark agrees with it while the successor's admission is unfinished.
  passes := array(select e.pass from fence.epoch e
    where (is_same_run and e.home = e.tableoid
        and (select e.token between h.drained and h.token from fence.hw h where h.lock = e.lock))
      is not true limit passes_max);
  -- A table without passes may have replaced one whose passes are still pinned.
  if passes <> '{}' or not exists (select from fence.epoch) then perform fence.end_pins(); end if;
  -- These placeholders tell fence.refuse_pin that no sweep has removed the marks.
  insert into fence.hw select e.lock, 0, 0, -1 from fence.epoch e where e.pass = any (passes)
      on conflict do nothing;
  -- Wait a second for the writers in flight, and then terminate them, because their admissions are
  -- no longer valid. Poll as fence.admit does, because overlapping writers never let a delete time
  -- out.
  began := clock_timestamp();
  loop
    perform pg_stat_clear_snapshot();
    connections := array(select s.pid from fence.session s
      where fence.covers_connection(s.number) and s.home = s.tableoid
        and fence.is_running(s.pid, s.started));
    perform pg_terminate_backend(c.pid) from unnest(connections) c (pid) where not is_same_run;
    delete from fence.session s where s.ctid = any (array(
      select o.ctid from fence.session o where o.pid <> all (connections) for update skip locked));
    delete from fence.epoch e where e.ctid = any (array(
      select o.ctid from fence.epoch o where o.pass = any (passes) for update skip locked));
    exit when not exists (select from fence.epoch e where e.pass = any (passes))
      and not exists (
        select from fence.session s where not (is_same_run and s.pid = any (connections)));
    if clock_timestamp() > began + interval '5 s' then
      raise exception 'the writers of the previous era have not ended: transactions from before '
        'the fence was reset are still open; try again'
        using errcode = 'lock_not_available';
    elsif clock_timestamp() > began + interval '1 s' then
      perform pg_terminate_backend(l.pid) from pg_locks l join pg_database d on d.oid = l.database
       where d.datname = current_database() and l.mode = 'RowShareLock' and l.granted
         and l.relation in ('fence.session'::regclass, 'fence.epoch'::regclass)
         and l.pid <> pg_backend_pid();
    end if;
    perform pg_sleep(0.002);
  end loop;
  if cardinality(passes) = passes_max then
    insert into fence.boot select (earlier).* where earlier.one;
    return 0;
  end if;
  fresh := ('x' || left(replace(gen_random_uuid()::text, '-', ''), 15))::bit(60)::bigint + 1;
  insert into fence.boot (started, era, horizon, marks, database)
    select pg_postmaster_start_time(), fresh, 9223372036854775807, pg_relation_filenode('fence.hw'),
           d.oid
      from pg_database d where d.datname = current_database();
  return fresh;
end $$;

create or replace function fence.set_horizon(in_era bigint, token bigint) returns void
language sql security definer set search_path = pg_catalog, fence, pg_temp as $$
  update fence.boot b set horizon = least(b.horizon, token) where b.era = in_era
$$;

-- Records in the lock's mark that the lock service confirmed this token as granted after the era
-- began.
create or replace function fence.seed(in_era bigint, seed_lock text, seed_token bigint) returns void
language sql security definer set search_path = pg_catalog, fence, pg_temp as $$
  insert into fence.hw as h select seed_lock, seed_token, 0, in_era
   where exists (select from fence.whole() w where w.era = in_era)
      on conflict (lock) do update
     set token = greatest(h.token, excluded.token), seen_era = excluded.seen_era
$$;

-- Finds the backends of older holders that an admission has to wait for, or to end.
--
-- These functions use pg_locks, because a role may have track_activities off. Reading it briefly
-- stalls every backend of the server.

-- Whether a registration fences its whole connection. Such registrations count from 2^62, because
-- adding a column would have to wait for all writers. The others come from gateways of release
-- 0.10.0, and only satisfy guard rules.
create or replace function fence.covers_connection(number bigint) returns boolean
language sql immutable return number >= 1::bigint << 62;

create or replace function fence.is_running(p int, p_started timestamptz) returns boolean
language sql stable as $$
  select exists (select from pg_stat_get_activity(p) a join pg_database d on d.oid = a.datid
    where a.backend_start = p_started and d.datname = current_database())
$$;

-- Returns the backends of the connections that lower tokens fence as a whole. Idle ones count too,
-- because a statement may be in transit.
create or replace function fence.older_connections(locks text[], tokens bigint[], own int)
returns int[] language plpgsql as $$
declare
  pids int[];
  starts timestamptz[];
begin
  select array_agg(o.pid), array_agg(o.started) into pids, starts
    from generate_subscripts(locks, 1) i, lateral (
      select s.pid, s.started from fence.session s where s.lock = locks[i] and s.token < tokens[i]
         and fence.covers_connection(s.number) is true and s.home = s.tableoid order by s.token) o
   where o.pid is distinct from own;
  if pids is null then return null; end if;
  perform pg_stat_clear_snapshot();
  return (select array_agg(s.pid) from unnest(pids, starts) s (pid, started)
           where fence.is_running(s.pid, s.started));
end $$;

-- Returns the backends that have pinned the pass of a lower token, or have written under it. Other
-- admissions hold these locks exclusively, and do not count.
create or replace function fence.older_transactions(locks text[], tokens bigint[]) returns int[]
language plpgsql as $$
declare
  keys bigint[] := array(
    select unnest(array[e.key, fence.pin_key(e.pass)]) from fence.epoch e
      join unnest(locks, tokens) w (lock, token) on e.lock = w.lock and e.token < w.token);
begin
  if keys = '{}' then return null; end if;
  return (select array_agg(distinct l.pid) from pg_locks l join pg_database d on d.oid = l.database
    where l.locktype = 'advisory' and l.objsubid = 1 and l.granted and l.mode = 'ShareLock'
      and d.datname = current_database() and l.pid is not null
      and (l.classid::bigint << 32 | l.objid::bigint) = any (keys));
end $$;

-- Returns the backends that have written a guarded table under a registration with a lower token,
-- and so have locked their rows of fence.session. A backend that waits for the caller is left out,
-- because its write will be refused.
create or replace function fence.in_the_way(locks text[], tokens bigint[], own int) returns int[]
language plpgsql as $$
declare
  pids int[];
  starts timestamptz[];
begin
  select array_agg(s.pid), array_agg(s.started) into pids, starts from fence.session s
   where s.lock = any (locks) and s.token < tokens[array_position(locks, s.lock)]
     and s.pid is distinct from own
     and (select a.state <> 'idle' or a.state is null from pg_stat_get_activity(s.pid) a);
  -- An idle backend, as most in an application's pool are, has no transaction and so no locks on
  -- tables.
  if pids is null then return null; end if;
  return (
    select array_agg(distinct l.pid) from unnest(pids, starts) s (pid, started)
      join pg_stat_get_activity(s.pid) a on a.backend_start = s.started
      join pg_locks l on l.pid = s.pid and l.database = a.datid and l.granted
     where l.locktype = 'relation' and l.relation = 'fence.session'::regclass
       and l.mode not in ('AccessShareLock', 'SIReadLock')
       and pg_backend_pid() <> all (pg_blocking_pids(l.pid)));
end $$;

-- Admits tickets in batches. A backend spends most of an admission on starting queries, so the
-- usual case takes two queries for a whole batch.
--
-- The plans are cached, and may be made while the tables are empty, when a join would scan a whole
-- index. So each search is a lateral subquery whose ORDER BY fixes its index, and rows are changed
-- by their ctid. A snapshot that stays open keeps every old version of a row, so each search for
-- registered tickets also has a lower bound.

-- Lists the passes that a batch supersedes: for each request whose index is in "raised", the passes
-- of its lock with a lower token, down to the bound in "lows". The function has no SET clauses, so
-- that PostgreSQL inlines it into the calling query.
create or replace function fence.older_passes(
  locks text[], tokens bigint[], raised int[], lows bigint[]) returns setof tid
language sql stable as $$
  select o.ctid from generate_subscripts(raised, 1) n, lateral (
    select e.ctid from fence.epoch e where e.lock = locks[raised[n]] and e.token >= lows[n]
       and e.token < tokens[raised[n]] order by e.token) o
$$;

-- Lists the rows of fence.session whose tokens a batch supersedes. The arguments are those of
-- fence.older_passes.
create or replace function fence.older_sessions(
  locks text[], tokens bigint[], raised int[], lows bigint[],
  out i int, out pid int, out number bigint, out started timestamptz) returns setof record
language sql stable as $$
  select raised[n], o.* from generate_subscripts(raised, 1) n, lateral (
    select s.pid, s.number, s.started from fence.session s where s.lock = locks[raised[n]]
       and s.token >= lows[n] and s.token < tokens[raised[n]] order by s.token) o
$$;

-- Admits the single tickets of many sessions in one transaction. The arrays have one element for
-- each request, and name no lock and no backend twice. Without pids, all requests are for passes.
-- firsts: for each backend, a lower bound on the sequence numbers of its rows in fence.session.
--
-- The steps are those of fence.admit: lock and raise the marks, then revoke lower tokens in a later
-- statement, which sees all rows committed meanwhile. A ticket that is stale or must be checked
-- with the lock service is left out. If a step would wait for a writer, or a sweep has begun an
-- era, the whole batch is rolled back. The gateway retries every request that was not admitted with
-- fence.admit. Passes are locked with NOWAIT, because lock_timeout restarts for each of their
-- writers. A pinned pass makes fence_api.keep_pinned roll the batch back.
--
-- Returns the admitted locks with their passes, if any, and the positions of the requests that shut
-- out an older token.
create or replace function fence.admit_many(
  locks text[], tokens bigint[], pids int[], starts timestamptz[], numbers bigint[],
  firsts bigint[], out admitted text[], out passes text[], out advanced int[])
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp
set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off
set enable_sort = off set enable_memoize = off set jit = off set lock_timeout = 5 as $$
declare
  raised int[];
  lows bigint[];
  in_era bigint;
  lowest bigint;
  is_valid boolean;
  has_older boolean;
begin
  if current_setting('transaction_isolation') <> 'read committed' then return; end if;
  with wanted as (
    select i, b.era, f.floor, coalesce(o.token, 0) as was, coalesce(o.drained, 0) as low
      from fence.whole() b, fence.floor f, generate_subscripts(locks, 1) i
      left join lateral (select * from fence.hw h where h.lock = locks[i] limit 1) o on true
     where tokens[i] >= greatest(f.floor, o.token)
       and (tokens[i] > b.horizon or o.seen_era = b.era)
       and (pids is null and o.drained = tokens[i]) is not true
  ), marks as (
    insert into fence.hw as h select locks[i], tokens[i], tokens[i], era from wanted
        on conflict (lock) do update
       set token = excluded.token, drained = excluded.token, seen_era = excluded.seen_era
     where h.token <= excluded.token returning 1)
  select array_agg(i), array_agg(low),
         array_agg(i) filter (where was between 1 and tokens[i] - 1),
         min(era), min(floor), count(*) = (select count(*) from marks)
    into raised, lows, advanced, in_era, lowest, is_valid from wanted;

  if not is_valid or raised is null then
    null;
  elsif pids is null then
    with closed as (
      delete from fence.epoch
       where ctid = any (array(
         select e.ctid from fence.epoch e
          where e.ctid = any (array(select * from fence.older_passes(locks, tokens, raised, lows)))
            for update nowait))
    ), opened as (
      insert into fence.epoch (lock, token, home)
      select locks[i], tokens[i], 'fence.epoch'::regclass from unnest(raised) i
          on conflict (lock, token) do nothing returning lock, pass)
    select array_agg(lock), array_agg(pass::text),
           exists (select from fence.boot b, fence.floor f where b.era = in_era and f.floor = lowest),
           exists (select from fence.older_sessions(locks, tokens, raised, lows))
      into admitted, passes, is_valid, has_older from opened;
  else
    with closed as (
      delete from fence.epoch
       where ctid = any (array(
         select e.ctid from fence.epoch e
          where e.ctid = any (array(select * from fence.older_passes(locks, tokens, raised, lows)))
            for update nowait))
    ), dropped as (
      delete from fence.session where ctid = any (array(
        select o.ctid from unnest(raised) i, lateral (
          select s.ctid from fence.session s where s.pid = pids[i] and s.number = firsts[i]
             and s.started = starts[i] and s.alone and s.home = s.tableoid limit 1) o))
      returning array_position(pids, pid) as i, addr, port
    ), moved as (
      -- Delete and insert the session's row instead of updating it. A concurrent revocation for the
      -- session's old lock would follow an update, and revoke the new ticket.
      insert into fence.session (pid, lock, token, started, addr, port, number, home, alone)
      select pids[i], locks[i], tokens[i], starts[i], addr, port, numbers[i],
             'fence.session'::regclass, true from dropped returning lock)
    select array_agg(lock),
           exists (select from fence.boot b, fence.floor f where b.era = in_era and f.floor = lowest),
           exists (select from fence.older_sessions(locks, tokens, raised, lows) o
                    where (o.pid, o.started) <> (pids[o.i], starts[o.i]))
      into admitted, is_valid, has_older from moved;
    -- Register the remaining sessions, which previously had no ticket or several. The count(*)
    -- subquery makes the deletion of their old rows finish before the insertion.
    if coalesce(cardinality(admitted), 0) < cardinality(raised) then
      with rest as (
        select i from unnest(raised) i where array_position(admitted, locks[i]) is null
      ), dropped as (
        delete from fence.session s using rest where s.pid = any (pids) and s.pid = pids[i]
           and s.number >= firsts[i] and s.started = starts[i] returning 1
      ), added as (
        insert into fence.session (pid, lock, token, started, addr, port, number, home, alone)
        select a.pid, locks[i], tokens[i], starts[i], a.client_addr, a.client_port, numbers[i],
               'fence.session'::regclass, true from rest, pg_stat_get_activity(pids[i]) a
         where a.backend_start = starts[i] and (select count(*) from dropped) >= 0 returning lock)
      select admitted || array_agg(lock) into admitted from added;
    end if;
  end if;
  if not is_valid then raise lock_not_available; end if;

  if has_older then
    with older as (select * from fence.older_sessions(locks, tokens, raised, lows)), revoked as (
      update fence.session set stale = true where ctid = any (array(
        select r.ctid from older o, lateral (select s.ctid from fence.session s
          where s.pid = o.pid and s.number = o.number and s.stale is not true order by s.lock) r)))
    select not exists (select from older o
      where fence.covers_connection(o.number) and fence.is_running(o.pid, o.started))
      into is_valid;
    -- A fenced connection has to end first.
    if not is_valid then raise lock_not_available; end if;
  end if;

  -- A ticket that is presented again has its pass already, and needs no write.
  if pids is null and coalesce(cardinality(admitted), 0) < cardinality(locks) then
    select array_agg(locks[i]), array_agg(o.pass::text) into admitted, passes
      from fence.whole() b, fence.floor f, generate_subscripts(locks, 1) i,
           lateral (select * from fence.hw h where h.lock = locks[i] limit 1) m,
           lateral (select * from fence.epoch e where (e.lock, e.token) = (m.lock, m.token) limit 1) o
     where m.token = tokens[i] and m.drained = m.token and m.token >= f.floor
       and (m.token > b.horizon or m.seen_era = b.era);
  end if;
exception when lock_not_available or deadlock_detected then
  admitted := null; passes := null; advanced := null;
end $$;

-- The steps of a sweep, which removes the marks of grants that have ended. A mark of an earlier era
-- that is not above the horizon is redundant, because the gateway asks the lock service about every
-- ticket up to its token.

create or replace function fence.marks_after(after text, most int, out lock text, out token bigint)
returns setof record
language sql stable security definer set search_path = pg_catalog, fence, pg_temp as $$
  select h.lock, h.token from fence.hw h where h.lock > after order by h.lock limit most
$$;

-- Raises the horizon and begins a new era, keeping all admitted tickets valid. Does nothing if an
-- earlier release installed the fence, because that release's fence.admit reads the horizon before
-- it locks its marks.
create or replace function fence.raise_horizon(to_token bigint) returns void
language sql security definer set search_path = pg_catalog, fence, pg_temp as $$
  update fence.boot b set era = b.era + 1, horizon = greatest(b.horizon, to_token)
   where 3 <= (select substring(p.prosrc from '-- revision ([0-9]+)')::int from pg_proc p
                where p.oid = 'fence.is_guarded'::regproc)
$$;

-- Removes old marks with their passes, and waits for no lock. A mark stays while its pass is
-- pinned or locked, or a connected session is registered under it: the refusal of that
-- session's writes names the mark, and eager fencing looks for it.
create or replace function fence.remove_marks(locks text[], tokens bigint[]) returns bigint
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp
set plan_cache_mode = force_custom_plan set jit = off as $$
declare
  names text[] := array(
    select h.lock from fence.whole() b, unnest(locks, tokens) w (lock, token), fence.hw h
     where h.lock = w.lock and h.token = w.token and h.token <= b.horizon and h.seen_era <> b.era
       for update of h skip locked);
  removed bigint;
begin
  delete from fence.session where ctid = any (array(
    select s.ctid from fence.session s where s.lock = any (names) and not exists (
      select from pg_stat_get_activity(s.pid) a where a.backend_start = s.started)
       for update skip locked));
  -- A mark that stays keeps its pass. Otherwise a write under that pass would get FN002, because
  -- fence.refuse recognises a stale pass only by a higher mark or a missing one.
  delete from fence.epoch where ctid = any (array(
    with unused as materialized (
      select e.ctid as place, e.pass from fence.epoch e where e.lock = any (names)
         and not exists (select from fence.session s where s.lock = e.lock)
         for update of e skip locked)
    select u.place from unused u where pg_try_advisory_xact_lock(fence.pin_key(u.pass))));
  delete from fence.hw h where h.lock = any (names)
     and not exists (select from fence.epoch e where e.lock = h.lock)
     and not exists (select from fence.session s where s.lock = h.lock);
  get diagnostics removed = row_count;
  return removed;
end $$;

-- VACUUM reuses the space of deleted rows, but it never shrinks an index, and a function cannot
-- call it. So a table that is mostly empty space is rewritten, which locks out its users briefly.
--
-- The gateway calls this twice in one transaction. The first call blocks no writer: it decides,
-- makes autovacuum give way, and scans the index, which marks the dead entries so that the rewrite
-- skips them. The second call runs under a statement timeout. While an old snapshot is open, a
-- rewrite would have to copy the deleted rows too.
create or replace function fence.compact(name text, rewrites boolean) returns void
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set lock_timeout = 2000
as $$
declare
  key text := case name when 'hw' then 'hw_pkey' when 'epoch' then 'epoch_lock_token_key'
    when 'session' then 'session_lock' end;
  spare bigint := pg_total_relation_size('fence.' || name) - 2 * 1024 * 1024;
  live bigint;
begin
  if key is null then
    return;
  elsif not rewrites then
    execute format('select count(*) from (select from fence.%I order by lock limit 20000) t', name)
      into live;
    if live < least(20000, spare / 2048) and not exists (
      select from pg_stat_activity a where a.datname = current_database()
         and a.backend_type = 'client backend' and a.backend_xmin is not null
         and a.xact_start < now() - interval '5 s')
    then
      execute format('lock table fence.%I in share update exclusive mode', name);
      perform set_config('fence.compacts', name, true);
    end if;
  elsif current_setting('fence.compacts', true) = name then
    perform set_config('lock_timeout', '20', true);
    -- Rewriting the marks table gives it a new file. Lock fence.boot to record that file there, or
    -- fence.whole would take the change for a loss of marks.
    lock table fence.boot in row exclusive mode;
    execute format('lock table fence.%I in access exclusive mode', name);
    if exists (select from fence.whole()) then
      execute format('cluster fence.%I using %I', name, key);
      update fence.boot set marks = pg_relation_filenode('fence.hw');
    end if;
  end if;
exception when lock_not_available then
  return;
end $$;

-- The list of the cells whose gateways have admitted a holder. No admission depends on it.
--
-- The list is the comment of the function that changes it. A new table would stop the subscribers
-- of a publication FOR ALL TABLES, and an unlogged one would be empty after a failover. The name
-- begins with rows_ because a gateway does not start unless it may call all other functions, and an
-- earlier release's `install` would not grant this one to a new role.
create or replace function fence.rows_list_cell(cell text, is_listed boolean) returns void
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp
set lock_timeout = '1s' as $$
declare
  cells text[];
begin
  if (cell ~ '^[0-9a-f]{32}$') is not true then
    raise exception 'a cell''s id is 32 hexadecimal digits, as `gateway check` prints them';
  end if;
  -- The key is "lockd.ce" in ASCII.
  perform pg_advisory_xact_lock(x'6c6f636b642e6365'::bigint);
  cells := array_remove(
    string_to_array(obj_description('fence.rows_list_cell'::regproc, 'pg_proc'), ' '), cell);
  if is_listed then cells := cells || cell; end if;
  execute format('comment on function fence.rows_list_cell is %L', array_to_string(cells, ' '));
end $$;

-- Removes a retired cell from the list, for administrators.
create or replace function fence.forget_cell(cell text) returns void
language sql as $$ select fence.rows_list_cell(cell, false) $$;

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
language sql immutable as $$ select false $$;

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
-- In transaction mode, the gateway passes the tickets at the start of each transaction, in the
-- names of portals that end with it and are never run: one for each pass, and some with pieces of
-- the text 'token:lock token:lock ..', the locks in hexadecimal. Only the passes prove anything;
-- the rest is for error messages. An invented pass matches no row; a client that replays a pass has
-- in effect presented the ticket again.
--
-- When a client sets fence.ticket for one transaction, its gateway replaces the value by
-- '{pass,..} token:lock ..', in either mode. The server then ends the tickets as it ends any local
-- setting.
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
        || 'transaction: SET LOCAL fence.ticket = ''...''. In transaction mode a login '
        || 'does not cover statements that follow a COMMIT in a procedure or in one message.';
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

-- The pin: fences a whole transaction, whatever it writes.
--
-- A transaction takes a shared advisory lock for each of its passes, and then looks the pass up. A
-- pass is deleted only under the exclusive lock, and an admission deletes the passes of all lower
-- tokens. So either the lookup fails, or the admission waits until the transaction has ended.
--
-- An era may delete more passes than the server has room for locks. So all pins also share one
-- lock, with the keys "lock" and "pins" in ASCII, which fence.begin_era takes instead.
--
-- A pin keeps no lock on a table or an index. REINDEX and VACUUM FULL would queue behind it, and
-- all tickets behind them, including the one whose admission has to end a paused holder.

create or replace function fence.pin_key(pass uuid) returns bigint
language sql immutable return uuid_hash_extended(pass, 0);

-- Returns the passes in '{pass,..} token:lock ..'.
create or replace function fence.passes_in(told text) returns uuid[]
language sql stable return coalesce(nullif(split_part(told, ' ', 1), ''), '{}')::uuid[];

-- Returns the tickets in '{pass,..} token:lock ..', where each lock is in hexadecimal.
create or replace function fence.tickets_in(
  told text, out pass uuid, out lock text, out token bigint) returns setof record
language sql stable as $$
  select t.pass, convert_from(decode(split_part(t.word, ':', 2), 'hex'), 'UTF8'),
         split_part(t.word, ':', 1)::bigint
    from unnest(fence.passes_in(told), (string_to_array(told, ' '))[2:]) t (pass, word)
$$;

-- Takes the locks of a pin, and returns true.
create or replace function fence.lock_pass(pass uuid) returns boolean
language sql
return pg_advisory_xact_lock_shared(x'6c6f636b'::int, x'70696e73'::int) is not null
   and pg_advisory_xact_lock_shared(fence.pin_key(pass)) is not null;

create or replace function fence.keeps_snapshot() returns boolean
language sql stable
return current_setting('transaction_isolation') in ('repeatable read', 'serializable');

create or replace function fence.is_read_only() returns boolean
language sql stable return current_setting('transaction_read_only') = 'on';

-- Keeps all pins out until the transaction ends. Terminates the backends whose pins outlast the
-- caller's lock_timeout.
create or replace function fence.end_pins() returns void language plpgsql as $$
begin
  for attempt in 1 .. 4 loop
    begin
      perform pg_advisory_xact_lock(x'6c6f636b'::int, x'70696e73'::int);
      return;
    exception when lock_not_available then
      perform pg_terminate_backend(l.pid) from pg_locks l join pg_database d on d.oid = l.database
       where d.datname = current_database() and l.locktype = 'advisory' and l.granted
         and (l.classid, l.objid, l.objsubid) = (x'6c6f636b'::int, x'70696e73'::int, 2);
    end;
  end loop;
  raise exception 'transactions from before the fence was reset are still open; try again'
    using errcode = 'lock_not_available';
end $$;

-- Raises the reason why one of the passes in "told" cannot be pinned.
create or replace function fence.refuse_pin(told text, missing uuid) returns void
language plpgsql set search_path = pg_catalog, fence, pg_temp as $$
declare
  stale record;
  is_late boolean := false;
begin
  if fence.keeps_snapshot() and not exists (select from fence.epoch e where e.pass = missing) then
    -- A unique index also sees the rows that are newer than the snapshot. The error at the end
    -- rolls this row back. A read-only transaction cannot tell.
    begin
      insert into fence.epoch (pass, lock, token) values (missing, missing, 0);
    exception
      when unique_violation or serialization_failure then is_late := true;
      when read_only_sql_transaction then is_late := null;
    end;
  end if;
  -- Find a stale ticket: one below its mark or the floor, or one whose pass and mark a sweep has
  -- removed, which happens only after the grant has ended. If the mark was lost instead, as in a
  -- restore, the new era has left a placeholder mark, and the ticket may still be valid.
  select w.lock, w.token, nullif(greatest(h.token, f.floor, w.token), w.token) as needed into stale
    from fence.floor f, fence.tickets_in(told) w left join fence.hw h on h.lock = w.lock
   where greatest(h.token, f.floor) > w.token
      or w.pass = missing and is_late is not true and coalesce(h.token = 0 and h.seen_era = 0, true)
         and w.token <= (select b.horizon from fence.whole() b)
   order by w.lock limit 1;
  if found then
    raise exception 'stale ticket: lock % was shown with token %, % (FN001)', to_json(stale.lock),
        stale.token, coalesce('the fence needs ' || stale.needed || ' or higher',
          'which the lock service does not grant any more')
      using errcode = 'FN001', detail = format('lock=%s token_shown=%s token_needed=%s',
          stale.lock, stale.token, coalesce(stale.needed::text, 'newer')),
        hint = 'Stop, and do not repeat the write as it is: the ticket is out of date. Acquire the '
          || 'lock again and present the new ticket. If that is refused, too, tell the operator: '
          || 'the cell''s tokens are below those of an earlier cell.';
  elsif is_late is not false then
    raise exception 'the ticket was presented after this transaction took its snapshot (FN005)'
      using errcode = 'FN005',
        hint = 'Under REPEATABLE READ and SERIALIZABLE, present the ticket before the first query.';
  end if;
  raise exception 'the fence is not available: it has lost this ticket''s admission, as after a '
      'restart or a failover (FN004)'
    using errcode = 'FN004', hint = 'Present the ticket again, in a new transaction.';
end $$;

-- The functions that run in clients' sessions have a schema of their own, because earlier gateways
-- refuse to serve if everybody may call a function in the schema fence.
do $lockd$ begin
  if exists (select from pg_namespace n where n.nspname = 'fence_api'
    and n.nspowner <> 'fence_owner'::regrole and to_regprocedure('fence_api.pin(text)') is null)
  then
    raise exception 'the schema fence_api in the database % is not lockd''s', current_database()
      using errcode = 'invalid_schema_name', hint = 'Rename it: the fence needs that name.';
  end if;
end $lockd$;
create schema if not exists fence_api authorization fence_owner;
alter schema fence_api owner to fence_owner;
grant usage on schema fence_api to public;

-- Pins the passes in '{pass,..} token:lock ..' until the transaction ends, or rolls back to an
-- earlier savepoint. Returns true, or raises a refusal.
--
-- Like fence.guard, this runs with its owner's rights under the caller's search path, which is
-- cheaper. So every function, type and operator in it is schema-qualified.
create or replace function fence_api.pin(passes text) returns boolean
language plpgsql security definer set enable_seqscan = off set jit = off as $$
declare
  pinned pg_catalog.uuid[];
  one pg_catalog.uuid;
  is_locked boolean;
begin
  pinned := fence.passes_in(passes);
  foreach one in array pinned loop
    is_locked := fence.lock_pass(one);
  end loop;
  if is_locked is null then return true; end if;
  -- The lookups run in a subtransaction, which is rolled back so that their table locks are
  -- released. The error FN999 causes that rollback. It must not be FN000, because a handler for a
  -- code that ends in 000 catches its whole class, and so every refusal.
  begin
    foreach one in array pinned loop
      perform from fence.pinnable p where p.pass operator(pg_catalog.=) one;
      if not found then perform fence.refuse_pin(passes, one); end if;
      -- A snapshot from before the advisory lock still shows a deleted pass, and only a row lock
      -- notices that. FOR KEY SHARE would not after VACUUM FULL: see fence.check_rewritten. Skip a
      -- row without xmax, which was never deleted. Locking it would make the rollback write to the
      -- WAL, and the commit of a transaction that only reads would have to flush that.
      if fence.keeps_snapshot() and not fence.is_read_only() then
        perform from fence.epoch e where e.pass operator(pg_catalog.=) one
          and e.xmax operator(pg_catalog.<>) '0'::pg_catalog.xid for share of e;
      end if;
    end loop;
    raise sqlstate 'FN999';
  exception when sqlstate 'FN999' then null;
  end;
  return pg_catalog.set_config('fence.scope', 'transaction', true) is not null;
end $$;

-- Does nothing. The pin statement of release 0.10.0's gateways names this function.
create or replace function fence_api.announce(passes text) returns boolean
language sql return true;

-- The trigger that keeps a pinned pass from being deleted or truncated. It also binds the functions
-- of an earlier release whose `install` has run again. fence.boot is empty while an era begins.
-- `gateway check` takes each trigger function in the schema fence for a guard.
create or replace function fence_api.keep_pinned() returns trigger language plpgsql as $$
begin
  if (case when tg_level = 'ROW' and exists (select from fence.boot b where b.one)
    then pg_try_advisory_xact_lock(fence.pin_key(old.pass))
    else pg_try_advisory_xact_lock(x'6c6f636b'::int, x'70696e73'::int) end)
  then
    return old;
  end if;
  raise exception 'a transaction under % is still open',
      coalesce('the lock "' || old.lock || '"', 'a ticket')
    using errcode = 'lock_not_available';
end $$;

alter function fence_api.keep_pinned owner to fence_owner;
revoke all on function fence_api.keep_pinned from public;
alter function fence_api.pin owner to fence_owner;
alter function fence_api.announce owner to fence_owner;
grant execute on function fence_api.pin, fence_api.announce to public;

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
  -- revision 10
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
-- Members of fence_owner can change its objects. An administrator that is not a superuser becomes a
-- member until the end of this transaction.
do $lockd$
declare
  own text := quote_ident(current_user);
  options text := case when current_setting('server_version_num')::int >= 160000
    then ' with inherit true, set true' else '' end;
begin
  if to_regrole('fence_owner') is null or pg_has_role('fence_owner', 'usage') then return; end if;
  begin
    execute format('grant fence_owner to %s%s', own, options);
  -- The server reports an internal error, "no possible grantors", if the right to grant a role
  -- comes from a membership that is not inherited. A creator has such a membership in its roles.
  exception when insufficient_privilege or internal_error then
    raise exception '% may not change what belongs to the role fence_owner%', own,
        case when sqlstate = 'XX000' then ' (' || sqlerrm || ')' else '' end
      using errcode = 'insufficient_privilege', hint = format('Run this as the administrator who '
        'installed the first fence on this server%s. A fence of lockd 0.4.0 or earlier loses its '
        'administrator in an upgrade to PostgreSQL 16 or later. Or, as a superuser or through your '
        'provider: grant fence_owner to %s with admin option%s;',
        (select ', ' || string_agg(distinct r.oid::regrole::text, ' or ')
           from pg_auth_members m join pg_roles r on r.oid = m.member
          where m.roleid = to_regrole('fence_owner') and m.admin_option and r.rolcanlogin),
        own, case when options <> '' then ', inherit false' end);
  end;
  perform set_config('fence.joined', 'yes', true);
  if not pg_has_role('fence_owner', 'usage') then
    raise exception '% does not inherit the rights of roles that it belongs to', own
      using errcode = 'insufficient_privilege', hint = format('alter role %s inherit;', own);
  end if;
end $lockd$;

  perform fence.remember(kept);
do $lockd$ begin
  if current_setting('fence.joined', true) = 'yes' and to_regrole('fence_owner') is not null then
    revoke fence_owner from current_user;
  end if;
  perform set_config('fence.joined', '', true);
end $lockd$;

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

-- The fence belongs to fence_owner, and no other role may call its functions without a grant.
do $lockd$ declare o record; begin
  for o in
    select c.oid::regclass as name from pg_class c
     where c.relnamespace = 'fence'::regnamespace and c.relkind in ('r', 'v')
       and c.relowner <> 'fence_owner'::regrole
  loop
    execute format('alter table %s owner to fence_owner', o.name);
  end loop;
  for o in
    select p.oid::regprocedure as name, p.proname ~ '^rows_[0-9a-f]{32}$' as guards_rows
      from pg_proc p
     where p.pronamespace = 'fence'::regnamespace and not starts_with(p.proname, 'rows_installer_')
  loop
    execute format('alter function %s owner to fence_owner', o.name);
    continue when o.guards_rows; -- See fence.function_for_rows.
    execute format('revoke all on function %s from public', o.name);
  end loop;
  -- ALTER DEFAULT PRIVILEGES may have granted the functions to applications: see schema_usage.sql.
  for o in
    select p.oid::regprocedure as name, r.rolname
      from pg_proc p, aclexplode(p.proacl) a join pg_roles r on r.oid = a.grantee
     where p.pronamespace = 'fence'::regnamespace and p.proname <> 'guard_new_tables'
       and case when a.grantee <> p.proowner then not fence.has_own_usage(r.rolname) end
       and pg_has_role(p.proowner, 'usage')
  loop
    execute format('revoke all on function %s from %I cascade', o.name, o.rolname);
  end loop;
end $lockd$;

-- An administrator that is not a superuser needs these grants to guard new tables and to remove
-- rules later. That applies to the first administrator, and to each one that installs rules.
do $lockd$ declare o record; begin
  for o in
    select r.rolname, (select string_agg(p.oid::regprocedure::text, ', ') from pg_proc p
             where p.pronamespace = i.pronamespace and p.proowner = 'fence_owner'::regrole
               and (not p.prosecdef or p.prorettype = 'trigger'::regtype
                    or p.proname in ('guard_new_tables', 'rows_list_cell'))) as functions
      from pg_proc i join pg_roles r on not r.rolsuper and (r.oid = i.proowner
        or r.rolname = current_user and current_setting('fence.rules') <> '[]')
     where i.oid = to_regprocedure('fence.rows_installer_guard(oid[])')
  loop
    execute format('grant usage on schema fence to %I with grant option', o.rolname);
    execute format('grant execute on function %s to %I', o.functions, o.rolname);
    execute format('grant execute on function fence.guard_new_tables to %I with grant option',
      o.rolname);
  end loop;
end $lockd$;

-- An administrator that already has a grant option becomes the grantor, also of a grant to itself.
-- No dump with such a grant can be restored, and pg_upgrade fails. Only its grantor can revoke it.
do $lockd$
declare
  own text := current_setting('role');
  o record;
begin
  for o in
    select s.name, r.rolname from (
        select 'schema fence', n.nspacl, n.nspowner from pg_namespace n where n.nspname = 'fence'
        union all
        select 'function fence.guard_new_tables', p.proacl, p.proowner from pg_proc p
         where p.oid = 'fence.guard_new_tables'::regproc
      ) s (name, rights, owner), aclexplode(s.rights) a join pg_roles r on r.oid = a.grantee
     where a.grantor = a.grantee and a.grantee <> s.owner and pg_has_role(r.oid, 'usage')
  loop
    if o.rolname <> current_user then perform set_config('role', o.rolname, true); end if;
    execute format('revoke %s on %s from current_user',
      case o.name when 'schema fence' then 'usage' else 'execute' end, o.name);
    perform set_config('role', own, true);
  end loop;
end $lockd$;

-- Grants access to the roles of all gateways, and creates this configuration's role if it is
-- missing. A role created here is labelled as the fence's: its password follows the configuration
-- unless another gateway uses it too, and it is dropped when the fence is removed. Version 4
-- labelled no roles.
do $lockd$
declare
  gateway name := current_setting('fence.gateway');
  password text := current_setting('fence.password');
  made text := 'made by gateway install';
  from_before boolean := current_setting('fence.replaced') = 'lockd fence, version 4';
  known pg_roles;
  others name[] := array(
    select r.rolname from pg_proc p, aclexplode(p.proacl) a join pg_roles r on r.oid = a.grantee
     where p.oid = 'fence.identify'::regproc and a.grantee <> p.proowner
    -- See machine_roles.sql.
    union select r.rolname from pg_auth_members m join pg_roles r on r.oid = m.member
     where m.roleid = to_regrole(quote_ident('fence_gateways_' || current_database()))
       and r.rolname ~ '^fence_gateway_[0-9]+_[0-9a-f]{8}$' and shobj_description(r.oid, 'pg_authid') = made);
  login name;
  shared text;
  leftover text;
begin
  select * into known from pg_roles r where r.rolname = gateway;
  if not found then
    begin
      execute format('create role %I login', gateway);
    exception when insufficient_privilege then
      raise exception '% %', sqlerrm, gateway using errcode = sqlstate,
        hint = format('As a superuser: alter role %I createrole;', current_user);
    end;
  end if;
  if known is null or from_before and gateway = any (others)
     and not (known.rolsuper or known.rolcreaterole or known.rolcreatedb) then
    execute format('comment on role %I is %L', gateway, made);
  end if;
  select string_agg(s.place, ', ') into shared from (
    select distinct 'the database ' || quote_ident(d.datname)
      from pg_shdepend u join pg_database d on d.oid = u.dbid and d.datname <> current_database()
     where u.refclassid = 'pg_authid'::regclass and u.refobjid = known.oid
    union all
    -- Earlier releases did not record which gateway's rule guards a table.
    select 'the table ' || t from fence.guarded_by_others(current_setting('fence.rules')::jsonb) t
      left join fence.named_by(fence.rules()) n on n.root = t
     where gateway = any (others) and coalesce(n.rule ->> 'gateway' = gateway,
       cardinality(others) = 1)
  ) s (place);
  leftover := case when shared like '%the table %' then
    'If no gateway has a rule for such a table, as for a detached partition, run '
    'select fence.unguard(''schema.table''); and install again.' end;
  if shared is not null or made is distinct from (
    select shobj_description(r.oid, 'pg_authid') from pg_roles r where r.rolname = gateway)
  then
    -- The server rejects the configured password, so no gateway could log in, and the triggers
    -- would block all of the applications' writes.
    if current_setting('fence.password_fails', true) = 'true' then
      raise exception 'the role % has another password than the configuration, and %', gateway,
          coalesce('is also that of the gateway for ' || shared, 'was not created by `install`')
        using errcode = 'object_in_use', hint = concat(leftover || ' Otherwise: ', format(
          'Configure that password, or a role of this gateway''s own. To change it for all who '
          'use it: alter role %I password ''..'';', gateway));
    elsif shared is not null and password <> '' then
      perform fence.tell(format('the password of the role %s is left as it is: the gateway for %s '
        'uses it too%s', gateway, shared, '. ' || leftover));
    end if;
  elsif password <> '' then
    begin
      execute format('alter role %I password %L', gateway, password);
    exception when others then
      -- Raise a new error, because the server would log the original one together with the
      -- statement that contains the password.
      if sqlstate <> '42501' or current_setting('fence.password_fails', true) = 'true' then
        raise exception 'the password of the role % cannot be set: %', gateway, sqlerrm
          using errcode = sqlstate, hint = format('As the administrator who created that role, '
            'or as a superuser: grant %I to %I with admin option;', gateway, current_user);
      end if;
      perform fence.tell(format('the password of the role %s is left as it is: %s may not change '
        'it', gateway, current_user));
    end;
  end if;
  foreach login in array others || gateway loop
    if not has_database_privilege(login, current_database(), 'connect') then
      if not has_database_privilege(current_database(), 'connect with grant option')
         and login = gateway
      then
        raise exception '% may not let the gateway''s role connect', quote_ident(current_user)
          using errcode = 'insufficient_privilege', hint = format('As the owner of the database: '
            'grant connect on database %I to %I with grant option;', current_database(),
            current_user);
      end if;
      execute format('grant connect on database %I to %I', current_database(), login);
    end if;
    execute format('grant usage on schema fence to %I', login);
    execute format('grant execute on function fence.identify, fence.admit, fence.evict,
      fence.give_back, fence.forget, fence.begin_era, fence.set_horizon, fence.seed, fence.retire,
      fence.marks, fence.highest, fence.is_behind, fence.is_current,
      fence.is_guarded, fence.refusals, fence.guard_new_tables, fence.access_lines,
      fence.admit_many, fence.marks_after, fence.raise_horizon, fence.remove_marks, fence.compact,
      fence.marks_of, fence.rows_list_cell to %I', login);
    -- Also grant the functions that run with the caller's rights, because an earlier gateway does
    -- not start unless it may call all functions that it does not know.
    execute format('grant execute on function %s to %I', (
      select string_agg(p.oid::regprocedure::text, ', ') from pg_proc p
       where p.pronamespace = 'fence'::regnamespace and not p.prosecdef), login);
  end loop;
end $lockd$;

-- Adds a role of `gateway setup` to its database's group, which has no rights. One line of
-- pg_hba.conf can then admit all machines. The group also outlives the schema, so an installation
-- after a restore finds the roles of the other machines.
do $lockd$
declare
  gateway name := current_setting('fence.gateway');
  machines name := 'fence_gateways_' || current_database();
  made text := 'made by gateway install';
begin
  if gateway !~ '^fence_gateway_[0-9]+_[0-9a-f]{8}$' then return; end if;
  if to_regrole(quote_ident(machines)) is null then
    execute format('create role %I nologin', machines);
    execute format('comment on role %I is %L', machines, made);
  end if;
  if not pg_has_role(gateway, machines, 'member') then
    begin
      execute format('grant %I to %I', machines, gateway);
    exception when insufficient_privilege or internal_error then -- See join_owner.sql.
      raise exception '% may not add a member to the role % (%)', current_user, machines, sqlerrm
        using errcode = 'insufficient_privilege', hint = format('As the administrator who created '
          'that role, or as a superuser: grant %I to %I with admin option;', machines,
          current_user);
    end;
  end if;
end $lockd$;

-- Keeps an administrator that is not a superuser in control after an upgrade to PostgreSQL 16 or
-- later. There, CREATEROLE covers only the roles on which its holder has ADMIN OPTION. The server
-- gives that to the creator of a role, but pg_upgrade gives it to nobody.
--
-- Before PostgreSQL 16, a direct grant would also let the administrator inherit the rights of
-- fence_owner, and its pg_dump read the passes. So the grant goes through a role with NOINHERIT.
do $lockd$
declare
  made text := 'made by gateway install';
  role name;
begin
  if current_setting('server_version_num')::int >= 160000 or not exists (
    select from pg_roles r where r.rolname = current_user and r.rolcreaterole and not r.rolsuper)
  then
    return;
  end if;
  if to_regrole('fence_admin_option') is null then
    create role fence_admin_option nologin noinherit;
    execute format('comment on role fence_admin_option is %L', made);
  end if;
  for role in
    select r.rolname from pg_roles r
     where (r.rolname = 'fence_owner' or r.rolname in (current_setting('fence.gateway')::name,
               ('fence_gateways_' || current_database())::name)
             and shobj_description(r.oid, 'pg_authid') = made)
       and not r.rolsuper and not pg_has_role(r.oid, current_user, 'member')
       and not pg_has_role('fence_admin_option', r.oid, 'member with admin option')
  loop
    execute format('grant %I to fence_admin_option with admin option', role);
  end loop;
  if not pg_has_role('fence_admin_option', 'member')
     and not pg_has_role('fence_admin_option', current_user, 'member')
  then
    grant fence_admin_option to current_user with admin option;
  end if;
end $lockd$;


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

-- The views with which a trigger accepts a writer that has exactly one ticket, in one query:
--   by_session  the current lock of the writer's session
--   by_setting  the lock of the pass in fence.ticket, for a ticket that lasts one transaction
--   by_portal   the lock of the pass that a gateway in transaction mode has named
-- fence.carried explains passes, and handles all other cases. Replacing a view would wait for all
-- writers, so a changed one needs a new name. "is not true" keeps that column out of the index
-- condition, with which PostgreSQL 18 would use a slower skip scan.
--
-- This file comes last, because the views name a column that an upgrade adds late.
do $lockd$ begin
  if to_regclass('fence.by_session') is null then
    create view fence.by_session as
      select s.lock, s.number from fence.session s
       where s.pid = pg_backend_pid() and s.alone and s.stale is not true and s.home = s.tableoid
         and fence.is_own(s.port, s.addr, s.started) and not fence.observes();
    alter view fence.by_session owner to fence_owner;
  end if;
  if to_regclass('fence.by_setting') is null then
    create view fence.by_setting as
      select e.lock, e.key from fence.epoch e
       where e.pass = case substr(current_setting('fence.ticket', true), 38, 1)
               when '}' then substr(current_setting('fence.ticket', true), 2, 36)::uuid end
         and not e.closing and e.home = e.tableoid and not fence.observes()
         and (select b.database from fence.boot b)
           = (select d.oid from pg_database d where d.datname = current_database());
    alter view fence.by_setting owner to fence_owner;
  end if;
  if to_regclass('fence.by_portal') is null then
    create view fence.by_portal as
      select e.lock, e.key from fence.epoch e
       where e.pass = (select case count(*) when 1 then min(substr(c.name, 15))::uuid end
               from pg_cursor() c where starts_with(c.name, 'fence.pass'))
         and not e.closing and e.home = e.tableoid and not fence.observes()
         and (select b.database from fence.boot b)
           = (select d.oid from pg_database d where d.datname = current_database());
    alter view fence.by_portal owner to fence_owner;
  end if;
  -- The passes that fence_api.pin accepts. A clean restart keeps unlogged tables, and a template
  -- copies them, while another server or database may have admitted newer holders.
  if to_regclass('fence.pinnable') is null then
    create view fence.pinnable as
      select e.pass from fence.epoch e
       where not e.closing and e.home = e.tableoid
         and (select b.database from fence.boot b where b.started = pg_postmaster_start_time())
           = (select d.oid from pg_database d where d.datname = current_database());
    alter view fence.pinnable owner to fence_owner;
  end if;
  if not exists (select from pg_trigger g
    where g.tgrelid = 'fence.epoch'::regclass and g.tgname = 'keep_pinned' and g.tgenabled = 'A')
  then
    create or replace trigger keep_pinned before delete on fence.epoch
      for each row execute function fence_api.keep_pinned();
    alter table fence.epoch enable always trigger keep_pinned;
  end if;
  if not exists (select from pg_trigger g where g.tgrelid = 'fence.epoch'::regclass
    and g.tgname = 'keep_all_pinned' and g.tgenabled = 'A')
  then
    create or replace trigger keep_all_pinned before truncate on fence.epoch
      execute function fence_api.keep_pinned();
    alter table fence.epoch enable always trigger keep_all_pinned;
  end if;
end $lockd$;

-- Lets everybody look up names in the schema fence. Without that, tools that visit all tables by
-- name fail, such as vacuumdb and queries for table sizes.
--
-- The privileges on the tables and views then protect the passes alone. ALTER DEFAULT PRIVILEGES may
-- have granted some to applications, so only roles with their own right to the schema keep them.
do $lockd$ declare o record; begin
  for o in
    select distinct c.oid::regclass as name, coalesce(quote_ident(r.rolname), 'public') as grantee
      from pg_class c, aclexplode(c.relacl) a left join pg_roles r on r.oid = a.grantee
     where c.relnamespace = 'fence'::regnamespace and a.grantee <> c.relowner
       and (r.oid is null or not fence.has_own_usage(r.rolname))
  loop
    execute format('revoke all on %s from %s cascade', o.name, o.grantee);
  end loop;
end $lockd$;

-- The schema's owner has to be the grantor. The `install` of an earlier release, whose triggers rely
-- on a closed schema, could not revoke the right otherwise.
do $lockd$
declare
  own text := current_setting('role');
begin
  if has_schema_privilege('public', 'fence', 'usage') then return; end if;
  perform set_config('role', pg_get_userbyid(n.nspowner), true)
     from pg_namespace n where n.nspname = 'fence';
  grant usage on schema fence to public;
  perform set_config('role', own, true);
end $lockd$;

do $lockd$ begin
  if current_setting('fence.joined', true) = 'yes' and to_regrole('fence_owner') is not null then
    revoke fence_owner from current_user;
  end if;
  perform set_config('fence.joined', '', true);
end $lockd$;
commit;
