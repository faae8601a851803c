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
