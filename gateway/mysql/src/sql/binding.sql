-- Binding registrations, which fence all of a connection's work and need no trigger. No check inside
-- a transaction could do that: DDL, procedures and deadlocks end it without notice. So a higher
-- token is admitted only when each binding registration was released by its gateway, or its
-- connection is gone.

-- A registration's sequence number carries its flags, so the procedures keep the parameters that
-- released gateways pass. A number below 3 * 2^61 has no flags. Every gateway's registrations bind,
-- but tests also make others, because those let a stale write reach the triggers.
create or replace definer = fence_owner@localhost function fence.is_binding(p_number bigint)
  returns boolean deterministic no sql sql security definer
  return p_number >> 61 = 3 and p_number & 2 <> 0
//
-- Whether the connection stays bound by the tickets that this registration replaces.
create or replace definer = fence_owner@localhost function fence.retains(p_number bigint)
  returns boolean deterministic no sql sql security definer
  return p_number >> 61 = 3 and p_number & 4 <> 0
//

-- Kills a connection. A killed connection may still commit, so it counts as gone only once the
-- server no longer knows it.
create or replace definer = {terminator} procedure fence.end_connection(
    p bigint unsigned, out is_gone boolean)
  modifies sql data sql security definer
begin
  declare exit handler for 1094 set is_gone = true;
  set is_gone = false;
  kill connection p;
end
//
-- A definer needs the right to its own procedure, and loses it when MySQL replaces the procedure.
/*M! do 0 */ /*!80000 grant execute on procedure fence.end_connection to fence_owner@'127.0.0.1' */
//

-- Counts the connections other than p that are bound by a token below one of these tickets and
-- below its mark, and unbinds those that are gone. With ends, kills the others.
create or replace definer = fence_owner@localhost procedure fence.unbind_older(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned, ends boolean,
    out remaining int, out killed int)
  modifies sql data sql security definer
begin
  declare i, found int default 0;
  declare v_lock varbinary(256);
  declare below, m_drained, v_older bigint;
  declare v bigint unsigned;
  declare no_more, is_gone boolean;
  declare seen mediumtext default '';
  declare older cursor for
    select d.connection from fence.held d force index (held_lock)
     where d.lck = v_lock and d.token = v_older and d.binding and d.connection + 0 <> p
       -- Until an era has begun, the rows name the connections of another run or server.
       and (select e.boot from fence.era e order by e.one desc limit 1)
         = (select b.nonce from fence.boot b order by b.one desc limit 1);
  declare continue handler for not found set no_more = true;
  set session innodb_lock_wait_timeout = /*M! 0 */ /*!80000 1 */;
  set remaining = 0, killed = 0;
  while i < n do
    set i = i + 1;
    set v_lock = fence.nth(locks, i, '\n'), below = 0, m_drained = 0;
    select least(h.token, fence.nth_token(tokens, i)), h.drained into below, m_drained
      from fence.hw h where h.lck = v_lock;
    call fence.find_older(v_lock, m_drained, below, v_older);
    set no_more = false;
    open older;
    each_one: loop
      fetch older into v;
      if no_more then leave each_one; end if;
      if find_in_set(v, seen) then iterate each_one; end if;
      set seen = concat(seen, ',', v), is_gone = false;
      select count(*) into found from information_schema.processlist pr where pr.id = v;
      if ends or found = 0 then
        set transaction isolation level read committed;
        start transaction;
        begin
          declare exit handler for 1205, 1213 /*!80000 , 3572 */ set is_gone = false;
          -- The row lock keeps a release, and so the next borrower's work, from coming between
          -- this decision and the KILL.
          select count(*) into found from fence.held d force index (primary)
           where d.connection = v and d.lck = v_lock and d.token < below and d.binding
             for update /*!80000 nowait */;
          if found > 0 then
            call fence.note_ended(v, false);
            call fence.end_connection(v, is_gone);
            if is_gone then
              update fence.held force index (primary) set binding = false where connection = v;
            else
              set killed = killed + 1;
            end if;
          end if;
        end;
        commit;
      end if;
      set remaining = remaining + (not is_gone);
    end loop;
    close older;
  end while;
end
//

-- Runs one round of fence.unbind_older, for a gateway that does its own waiting.
create or replace definer = fence_owner@localhost procedure fence.end_older(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned, ends boolean)
  modifies sql data sql security definer
begin
  declare remaining, killed int;
  set @fence_ended = null;
  call fence.unbind_older(locks, tokens, n, p, ends, remaining, killed);
  select remaining, killed, @fence_ended as holders;
end
//

-- Waits a second for releases and two more for killed connections, on behalf of a gateway that
-- does not know fence.end_older.
create or replace definer = fence_owner@localhost procedure fence.await_older(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned)
  modifies sql data sql security definer
begin
  declare rounds, remaining, killed int default 0;
  repeat
    if rounds > 0 then do sleep(0.02); end if;
    call fence.unbind_older(locks, tokens, n, p, rounds >= 50, remaining, killed);
    set rounds = rounds + 1;
  until remaining = 0 or rounds >= 150 end repeat;
end
//

-- Ends all bound connections, before a new era deletes their registrations. Rows of another server
-- or run name connection numbers that may belong to anybody now.
create or replace definer = fence_owner@localhost procedure fence.end_all_bound()
  modifies sql data sql security definer
begin
  declare rounds int default 0;
  declare v bigint unsigned;
  declare v_started bigint default fence.started();
  declare no_more, is_gone boolean default false;
  declare bound cursor for
    select s.connection from fence.session s
     where s.started = v_started
       and substring_index(s.server, '/', 1) = substring_index(fence.here(), '/', 1)
       and coalesce((select max(d.binding) from fence.held d where d.connection = s.connection),
         fence.is_binding(s.number));
  declare continue handler for not found set no_more = true;
  open bound;
  each_one: loop
    fetch bound into v;
    if no_more then leave each_one; end if;
    call fence.end_connection(v, is_gone);
    while not is_gone do
      if rounds = 2000 then
        signal sqlstate '45000' set message_text = 'an old holder was killed and has not ended yet';
      end if;
      do sleep(0.002);
      set rounds = rounds + 1;
      call fence.end_connection(v, is_gone);
    end while;
  end loop;
  close bound;
end
//
