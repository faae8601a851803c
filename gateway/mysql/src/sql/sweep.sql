-- The procedures that remove old marks. A mark from an earlier era that is not above the horizon is
-- redundant, because every ticket up to its token is checked with the lock service.

-- Lists one page of marks, ordered by lock name and starting after the given name.
create or replace definer = fence_owner@localhost procedure fence.marks_after(
    p_lock varbinary(256), most int)
  reads sql data sql security definer
begin
  select h.lck, h.token from fence.hw h where h.lck > p_lock order by h.lck limit most;
end
//

-- Begins an era whose horizon is at least p_token, and keeps all registrations. Does nothing unless
-- the current era is intact and the upgrade to this version is complete. An era that began while
-- the lock service was unreachable keeps the highest possible horizon, and is swept like any other.
create or replace definer = fence_owner@localhost procedure fence.raise_horizon(p_token bigint)
  modifies sql data sql security definer
begin
  declare lowest, latest, v_one, v_boot, v_horizon, v_rows, is_installed bigint;
  declare v_era bigint default fence.fresh();
  set session innodb_lock_wait_timeout = 1, session lock_wait_timeout = 1,
    session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  select f.floor into lowest from fence.floor f where f.one = 1 for update;
  select fence.whole() into latest;
  select e.one, e.boot, e.horizon into v_one, v_boot, v_horizon
    from fence.era e join fence.boot b on b.nonce = e.boot
   where b.one = latest order by e.one desc limit 1;
  select count(*) = 2 into is_installed from information_schema.tables t
   where t.table_schema = 'fence' and (t.table_name = 'era' and t.engine = 'InnoDB'
     or t.table_name = 'floor' and t.table_comment = '{version}');
  if v_horizon is not null and is_installed then
    set v_horizon = greatest(v_horizon, p_token);
    update fence.hw set seen_era = v_era where lck = '';
    -- The first two rows of fence.era for a server start may come from an earlier version's
    -- in-memory table, and so be missing on a replica. Sweeps therefore insert a third row, and
    -- update only that.
    select count(*) into v_rows from fence.era e where e.boot = v_boot;
    if v_rows < 3 then
      insert into fence.era (boot, era, horizon) values (v_boot, v_era, v_horizon);
    else
      update fence.era set era = v_era, horizon = v_horizon where one = v_one;
    end if;
  end if;
  commit;
  select 1;
end
//

-- Removes each listed mark that still has the listed token, is from an earlier era and is not above
-- the horizon. Returns the number removed. Each line of `marks` has a token in 20 digits, and then
-- the lock name. Skips a mark whose row is locked. Also skips a mark while a connection is
-- registered for its lock, because eager fencing finds that connection through the mark.
create or replace definer = fence_owner@localhost procedure fence.remove_marks(marks blob)
  modifies sql data sql security definer
begin
  declare at int default 1;
  declare removed, line_end, found int default 0;
  declare v_lock varbinary(256);
  declare v_token, v_era, v_horizon bigint;
  set session innodb_lock_wait_timeout = /*M! 0 */ /*!80000 1 */, session lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  -- The share lock keeps the era from changing until the commit.
  select h.seen_era into v_era from fence.hw h where h.lck = '' lock in share mode;
  select e.horizon into v_horizon from fence.era e
   where e.one = (select max(one) from fence.era) and e.era = v_era;
  each_mark: while at < length(marks) do
    set line_end = locate('\n', marks, at + 20);
    if line_end = 0 then leave each_mark; end if;
    set v_token = cast(substring(marks, at, 20) as signed),
      v_lock = substring(marks, at + 20, line_end - at - 20), at = line_end + 1;
    begin
      declare exit handler for 1205 /*!80000 , 3572 */
        -- With innodb_rollback_on_timeout, a lock timeout rolls back the whole transaction and
        -- releases the share lock on the era, so stop and report that no marks were removed.
        if @@innodb_rollback_on_timeout then set removed = 0, at = length(marks); end if;
      /*!80000 select count(*) into found from fence.hw where lck = v_lock for update nowait; */
      delete from fence.hw
       where lck = v_lock and token = v_token
         and seen_era <> v_era and token <= v_horizon
         and not exists (select 1 from fence.held d where d.lck = v_lock);
      set removed = removed + row_count();
    end;
  end while;
  commit;
  select removed;
end
//

-- Deletes the fence's rows for connections that have ended, which a killed gateway leaves behind.
-- Skips rows that a prepared transaction still locks.
create or replace definer = fence_owner@localhost procedure fence.remove_orphans()
  modifies sql data sql security definer
begin
  declare found int;
  declare v bigint unsigned;
  declare no_more boolean default false;
  declare has_process boolean;
  declare orphans cursor for
    select s.connection from fence.session s
     where s.connection not in (select pr.id from information_schema.processlist pr);
  declare continue handler for not found set no_more = true;
  set session innodb_lock_wait_timeout = /*M! 0 */ /*!80000 1 */, session lock_wait_timeout = 1;
  -- Without PROCESS, live holders would lose the registrations by which successors end them.
  call fence.test_process(has_process);
  open orphans;
  each_one: loop
    fetch orphans into v;
    if no_more or not has_process then leave each_one; end if;
    -- Check again that the connection has ended, because the cursor may have read the process list
    -- before the connection was opened.
    select count(*) into found from information_schema.processlist pr where pr.id = v;
    if found > 0 then iterate each_one; end if;
    set transaction isolation level read committed;
    start transaction;
    begin
      declare exit handler for 1205 /*!80000 , 3572 */ rollback;
      select count(*) into found from fence.session where connection = v
        for update /*!80000 nowait */;
      delete from fence.session where connection = v;
      delete from fence.held where connection = v;
      delete from fence.listed where connection = v;
      delete from fence.added where connection = v;
    end;
    commit;
  end loop;
  close orphans;
  select 1;
end
//
