-- Finds the backends of older holders that an admission has to wait for, or to end.
--
-- These functions use pg_locks, because a role may have track_activities off. Reading it briefly
-- stalls every backend of the server.

-- Whether a registration fences its whole connection. Such registrations count from 2^62, because
-- adding a column would have to wait for all writers. The others only satisfy guard rules. No
-- gateway makes them, but tests do, because they let a stale write reach the triggers.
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
