-- The table that the holders write, and the functions that the rewritten fence calls.
select fence.unguard('public.orders'), fence.unguard('public.stock');
create table writes (id int generated always as identity, token int);
grant insert on writes to app;
insert into free values (1);
create schema explore;
grant usage on schema explore to public;
create table explore.boot as select * from fence.boot;
-- The value 1 enables the pauses. Unlike a row, it is independent of snapshots.
create sequence explore.switch minvalue 0;

-- Reports a pause, and waits until the test releases the advisory lock with the pause's number. A
-- sequence counts the pauses, because no rollback undoes it.
create function explore.pause(label text) returns boolean language plpgsql security definer as $$
declare
  n int;
begin
  if session_user <> 'fence_gateway' or pg_sequence_last_value('explore.switch') = 0 then
    return true;
  end if;
  n := nextval('pg_temp.pauses');
  raise notice using message = label, errcode = 'PAUSE';
  return pg_advisory_lock(pg_backend_pid(), n) is not null
    and pg_advisory_unlock(pg_backend_pid(), n);
end $$;

-- A batch and a seed read the era and write the mark in one statement. This pauses in between.
create function explore.before_mark() returns trigger language plpgsql as $$
begin
  assert explore.pause('    writes the mark');
  return new;
end $$;
create trigger pause before insert on fence.hw for each row execute function explore.before_mark();

create function explore.disconnect(p int) returns void language plpgsql as $$
begin
  perform pg_terminate_backend(p);
  loop
    perform pg_stat_clear_snapshot();
    exit when not exists (select from pg_stat_get_activity(p));
    perform pg_sleep(0.001);
  end loop;
end $$;

-- Stands in for pg_terminate_backend. Only the second call for a backend takes effect.
create function explore.kill(p int) returns boolean language plpgsql as $$
declare
  victim text := (select (a.pid, a.backend_start)::text from pg_stat_get_activity(p) a);
begin
  if current_setting('explore.victim', true) = victim then perform explore.disconnect(p); end if;
  perform set_config('explore.victim', victim, false);
  return victim is not null;
end $$;
