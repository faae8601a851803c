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
