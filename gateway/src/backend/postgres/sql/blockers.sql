-- Finds the backends of older holders that an admission has to wait for, or to end.
--
-- Pinned transactions and fenced connections always count. Other tickets fence only guarded tables,
-- where a row lock fires no trigger, and the server does not report who holds it. So their backend
-- counts if it has a lock on a guarded table that is stronger than a reader's.
--
-- A session ticket is a row of fence.session. A transaction whose passes are not pinned announces
-- its tickets instead, by shared advisory locks (fence_api.announce, or a gateway of 0.3.0):
--   one bigint  for each ticket: 43 bits of the lock name's SHA-256, XOR the generation, and then
--               the lowest 20 bits of the token
--   two ints    "lock" in ASCII and the generation, unless that is 0
-- Such locks cannot be released early, so a transaction that replaces its tickets begins a new
-- generation, and only the highest one counts. Announcements prove nothing: a missing one lets a
-- newer holder wait, and a false one ends only its own session. The lock that all pins share
-- counts as the highest generation.
--
-- These functions use pg_locks, because a role may have track_activities off. Reading it briefly
-- stalls every backend of the server.

-- Whether a registration fences its whole connection. A gateway with fence_connections counts its
-- registrations from 2^62, because adding a column would have to wait for all writers.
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
   where o.pid is distinct from own and not fence.observes();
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

create or replace function fence.name_key(lock text) returns bigint
language sql stable
return ('x' || encode(sha256(convert_to(lock, 'UTF8')), 'hex'))::bit(43)::bigint;

-- Returns the backends whose session tickets have lower tokens, and that have written under them
-- (and so locked their rows of fence.session), or have locked rows while no ticket for the
-- transaction replaces them. A backend that waits for the caller is left out, because its write
-- will be refused.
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
    with held as materialized (
      select l.* from unnest(pids, starts) s (pid, started)
        join pg_stat_get_activity(s.pid) a on a.backend_start = s.started
        join pg_locks l on l.pid = s.pid and l.database = a.datid and l.granted
    ), holding as materialized (
      select distinct l.pid from held l
       where l.locktype = 'relation' and l.mode not in ('AccessShareLock', 'SIReadLock')
         and (l.relation = 'fence.session'::regclass or exists (
           select from pg_trigger g where g.tgrelid = l.relation and g.tgname = 'fence_guard')
           and not exists (select from held r where r.pid = l.pid and r.locktype = 'advisory'
                              and r.objsubid = 2 and r.classid = x'6c6f636b'::int::oid)))
    select array_agg(h.pid) from holding h
     where pg_backend_pid() <> all (pg_blocking_pids(h.pid)));
end $$;

-- Returns the backends that have announced older tickets of these locks, and have locked rows.
create or replace function fence.announced_in_the_way(locks text[], tokens bigint[]) returns int[]
language plpgsql as $$
declare
  pids int[];
  places int[];
begin
  with held as materialized (
    select l.pid, l.locktype, l.relation, l.mode, l.objsubid, l.classid::bigint as high,
           l.objid::bigint as low
      from pg_locks l where l.granted and l.pid is not null
       and l.database = (select d.oid from pg_database d where d.datname = current_database())
       and l.mode not in ('AccessShareLock', 'SIReadLock')
  ), announced as materialized (
    select k.pid, k.low & 1048575 as token, (k.high << 12 | (k.low >> 20)) # coalesce(max(k.low)
             filter (where k.objsubid = 2) over (partition by k.pid), 0) as name, k.objsubid
      from held k
     where k.locktype = 'advisory' and (k.objsubid = 1 or k.high = x'6c6f636b'::int)
  ), wanted as materialized (
    select i, tokens[i] & 1048575 as token, fence.name_key(locks[i]) as name
      from generate_subscripts(locks, 1) i)
  select array_agg(a.pid), array_agg(w.i) into pids, places
    from announced a join wanted w on w.name = a.name and w.token <> a.token
   where a.objsubid = 1 and exists (
     select from held l join pg_trigger g on g.tgrelid = l.relation and g.tgname = 'fence_guard'
      where l.pid = a.pid and l.locktype = 'relation');
  if pids is null then return null; end if;
  -- A key shows only that its token differs. The token is lower if the caller's is still the
  -- highest after pg_locks was read, so this has to be a later statement.
  return (select array_agg(distinct f.pid) from unnest(pids, places) f (pid, i)
           where tokens[f.i] = (select h.token from fence.hw h where h.lock = locks[f.i])
             and pg_backend_pid() <> all (pg_blocking_pids(f.pid)));
end $$;

-- Whether an admission has to wait for a backend that has announced an older ticket. To spare
-- pg_locks, this looks only if a transaction has written or locked a row, and is not brand new.
-- The gateway calls fence.evict for the remaining cases, once a holder's statement is kept waiting.
create or replace function fence.is_obstructed(locks text[], tokens bigint[]) returns boolean
language plpgsql as $$
begin
  if fence.rules() = '[]' then return false; end if;
  perform from pg_stat_get_activity(null) a
   where a.backend_xid is not null and a.pid <> pg_backend_pid()
     and (a.xact_start > clock_timestamp() - interval '50 ms') is not true limit 1;
  if not found or fence.observes() then return false; end if;
  return fence.announced_in_the_way(locks, tokens) is not null;
end $$;
