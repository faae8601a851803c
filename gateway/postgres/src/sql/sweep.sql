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
