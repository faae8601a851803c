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

-- Earlier revisions had this function.
drop function if exists fence_api.announce;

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
grant execute on function fence_api.pin to public;
