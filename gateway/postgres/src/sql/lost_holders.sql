-- Finds the holders' open work, and ends that of a holder whose grant is over. No admission depends
-- on these functions. cells.sql explains the names that begin with rows_.

-- Lists each backend's grants: those of its login, and those that a transaction of at least this
-- age has pinned. Reading pg_locks briefly stalls every backend, so that needs such a transaction.
create or replace function fence.open_work(
  least_age interval, out pid int, out lock text, out token bigint, out since timestamptz)
returns setof record language sql as $$
  with backend as materialized (
    select a.pid, a.backend_start,
           least(a.xact_start, case a.state when 'active' then a.query_start end) as since
      from pg_stat_get_activity(null) a join pg_database d on d.oid = a.datid
     where d.datname = current_database() and a.backend_type = 'client backend'
  ), pin as materialized (
    select l.pid, l.classid::bigint << 32 | l.objid::bigint as key from pg_locks l
     where l.locktype = 'advisory' and l.objsubid = 1 and l.granted and l.mode = 'ShareLock'
       and exists (select from backend b
                    where b.since <= clock_timestamp() - least_age and b.pid <> pg_backend_pid()))
  select b.pid, s.lock, s.token, b.since
    from backend b join fence.session s on s.pid = b.pid and s.started = b.backend_start
   where fence.covers_connection(s.number) and s.home = s.tableoid
  union
  select b.pid, e.lock, e.token, b.since
    from pin p join backend b on b.pid = p.pid join fence.epoch e on fence.pin_key(e.pass) = p.key
   where b.since <= clock_timestamp() - least_age
     and exists (select from pin p join backend b on b.pid = p.pid
                  where b.since <= clock_timestamp() - least_age)
$$;

-- Lists the grants, each with the age of its oldest transaction or statement.
create or replace function fence.rows_holders(
  least_ms bigint, most int, out lock text, out token bigint, out open_ms bigint)
returns setof record language sql security definer set search_path = pg_catalog, fence, pg_temp
set jit = off set lock_timeout = '200ms' as $$
  select w.lock, w.token,
         coalesce(extract(epoch from clock_timestamp() - min(w.since)) * 1000, 0)::bigint
    from fence.open_work(least_ms * interval '1 ms') w group by 1, 2 order by 3 desc limit most
$$;

-- Terminates the backends whose work under this grant is at least this old, and returns a line of
-- JSON for each. Only a superuser can end a superuser's backend, so such a caller gets its number.
create or replace function fence.rows_end_lost(
  of_lock text, of_token bigint, least_ms bigint, out holder text, out for_caller int)
returns setof record language plpgsql security definer set search_path = pg_catalog, fence, pg_temp
set jit = off set lock_timeout = '200ms' as $$
declare
  least_age interval := least_ms * interval '1 ms';
  may_end_all boolean := (select r.rolsuper from pg_roles r where r.rolname = session_user);
  old record;
begin
  for old in
    select w.pid, w.since, r.rolname, r.rolsuper, a.application_name
      from fence.open_work(least_age) w, pg_stat_get_activity(w.pid) a
      join pg_roles r on r.oid = a.usesysid
     where w.lock = of_lock and w.token = of_token and w.since <= clock_timestamp() - least_age
       and (may_end_all or not r.rolsuper)
  loop
    holder := jsonb_build_object('lock', of_lock, 'token', of_token, 'connection', old.pid,
      'user', old.rolname, 'application', coalesce(old.application_name, ''), 'outcome', 'ended');
    for_caller := case when old.rolsuper then old.pid end;
    -- No lock can delay another backend's commit. So look again in the statement that sends the
    -- signal, because the connection may serve another borrower by now.
    perform pg_stat_clear_snapshot();
    perform from pg_stat_get_activity(old.pid) a
     where case when old.since in (a.xact_start, case a.state when 'active' then a.query_start end)
             then case when old.rolsuper then true else pg_terminate_backend(a.pid) end end;
    if found then return next; end if;
  end loop;
end $$;
