-- The functions that the scenarios call. Tickets are written as 'a:5 b:6', and sessions by name.

create function locks(tickets text) returns text[]
return array(select split_part(t, ':', 1) from string_to_table(tickets, ' ') t);

create function tokens(tickets text) returns bigint[]
return array(select split_part(t, ':', 2)::bigint from string_to_table(tickets, ' ') t);

-- "gone" is an earlier backend with the process ID of "one", and "twin" an earlier one that started
-- at the same time as "one".
create table backends as
  select application_name as name, pid, backend_start as started, client_port as port
    from pg_stat_activity where datname = current_database();
insert into backends
  select 'gone', pid, started - interval '1 day', port from backends where name = 'one'
  union all select 'twin', 2147483647, started, port from backends where name = 'one';

-- Admits tickets without a batch, for a session or else for passes.
create function admit(tickets text, session text = null, number int = 1) returns text
return (select a.status from (select) one left join backends b on b.name = session,
  fence.admit(locks(tickets), tokens(tickets), b.pid, b.started, b.port, number, 1) a);

-- Returns the locks that a batch admits, with a + if that shut out an older token, and with a ? if
-- the pass is not that of the ticket.
create function batch(tickets text, sessions text = null, number bigint = 2, first bigint = 1)
returns text language plpgsql as $$
declare
  result record;
begin
  select m.* into result
    from (select array_agg(b.pid order by n), array_agg(b.started order by n), array_agg(number),
                 array_agg(first)
            from string_to_table(sessions, ' ') with ordinality s (name, n)
            join backends b using (name)) b (pids, starts, numbers, firsts),
         fence.admit_many(locks(tickets), tokens(tickets), pids, starts, numbers, firsts) m;
  return (select string_agg(concat(a.lock, case when i = any (result.advanced) then '+' end,
      case when sessions is null and a.pass is distinct from e.pass::text then '?' end),
      ' ' order by a.lock)
    from unnest(result.admitted, result.passes) a (lock, pass)
    cross join array_position(locks(tickets), a.lock) i
    left join fence.epoch e on (e.lock, e.token) = (a.lock, (tokens(tickets))[i]));
end $$;

create function remove(tickets text) returns bigint
return fence.remove_marks(locks(tickets), tokens(tickets));

-- Leaves a registration behind, as a gateway does that is killed.
create function leave(ticket text, session text, number int = 1) returns void language sql as $$
  insert into fence.session (pid, lock, token, started, port, number, home, alone)
  select pid, (locks(ticket))[1], (tokens(ticket))[1], started, port, number,
         'fence.session'::regclass, true from backends where name = session
$$;

-- Writes under the pass of the lock "a" if it has one, or else under the session's ticket.
create function write() returns void language sql as $$
  select set_config('fence.ticket', array[pass]::text, true) from fence.epoch where lock = 'a';
  update orders set n = n + 1;
$$;

create view marks as select string_agg(lock || ':' || token, ' ' order by lock) from fence.hw;

create view passes as
  select string_agg(lock || ':' || token, ' ' order by lock, token) from fence.epoch;

create view sessions as
  select string_agg(concat(name, '=', lock, ':', token, case when stale then '(stale)' end), ' '
           order by name, lock)
    from fence.session join backends using (pid, started);

-- Leaves about 4 MB of empty space in the table of marks.
create function bloat() returns void language sql as $$
  insert into fence.hw select repeat('x', 1500) || n, 0, 0, 0 from generate_series(1, 1000) n;
  delete from fence.hw where token = 0;
$$;

-- Makes both calls of fence.compact, and returns whether they rewrote the table.
create function compact(name text) returns boolean language plpgsql as $$
declare
  file oid := pg_relation_filenode('fence.' || name);
begin
  perform fence.compact(name, false);
  perform fence.compact(name, true);
  return file <> pg_relation_filenode('fence.' || name);
end $$;

-- Records a write without a ticket, as a fence does that only observes.
create function note(application text, lock text, seconds int) returns void language sql as $$
  insert into fence.noted (at, code, resource, lock, application)
  values (to_timestamp(seconds), 'FN002', 'public.orders', lock, application)
$$;

-- Pauses the session "gateway" after it has read a mark, and before it locks it.
create function pause() returns trigger language plpgsql set lock_timeout = 0 as $$
begin
  perform pg_advisory_xact_lock_shared(0) where current_setting('application_name') = 'gateway';
  return new;
end $$;
create trigger pause before insert on fence.hw for each row execute function pause();

-- Replaces text in a function of the fence, until the scenario ends.
create table originals (function text primary key, source text);
create function patch(function text, old text, new text) returns void language plpgsql as $$
declare
  source text := pg_get_functiondef(('fence.' || function)::regproc);
begin
  assert strpos(source, old) > 0, format('fence.%s does not contain %L', function, old);
  insert into originals values (function, source) on conflict do nothing;
  execute replace(source, old, new);
end $$;

-- Makes a batch fail if it reaches the statement that begins with this text.
create function forbid(statement text) returns void language sql as $$
  select patch('admit_many', statement, 'raise ''a needless step''; ' || statement)
$$;

create function start_scenario() returns void language plpgsql as $$
declare
  original text;
begin
  for original in delete from originals returning source loop execute original; end loop;
  truncate fence.hw, fence.epoch, fence.session;
  update fence.floor set floor = 0;
  perform fence.set_horizon(fence.begin_era(), 0);
end $$;
