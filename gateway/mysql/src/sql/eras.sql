-- The procedures that begin an era, after which the fence doubts all earlier marks.

-- Ends all bound connections, and deletes all registrations.
create or replace definer = fence_owner@localhost procedure fence.drop_registrations()
  modifies sql data sql security definer
begin
  call fence.end_all_bound();
  delete from fence.session;
  delete from fence.added;
  delete from fence.held;
  delete from fence.listed;
  insert into fence.held (connection, lck, token) values (0, '', 0);
end
//

-- Tests whether the fence's owner has PROCESS, which a role may supply. Without it, the list of
-- connections is silently incomplete, whereas InnoDB's tables report an error.
create or replace definer = fence_owner@localhost procedure fence.test_process(
    out has_process boolean)
  reads sql data sql security definer
begin
  declare exit handler for 1227 set has_process = false;
  select count(*) >= 0 into has_process from information_schema.innodb_cmp;
end
//

-- Kills a bound connection that a gateway has left on the server p_server at a switchover. Numbers
-- repeat after a restart, so p_boot must be a nonce of the server's current run.
create or replace definer = fence_owner@localhost procedure fence.end_abandoned(
    p bigint unsigned, p_boot bigint, p_server varbinary(300))
  modifies sql data sql security definer
begin
  declare v_started bigint;
  declare is_gone boolean;
  declare is_here boolean default p_server = fence.here();
  declare has_process boolean;
  call fence.test_process(has_process);
  select has_process and count(*) = 0 into is_gone from information_schema.processlist pr
   where pr.id = p;
  select max(b.started) into v_started from fence.boot b
   where b.nonce = p_boot and b.server = p_server;
  if is_here and not is_gone and v_started is not null then
    select v_started <> fence.started() into is_gone;
    if not is_gone then call fence.end_connection(p, is_gone); end if;
  end if;
  select case when not is_here then 'elsewhere' when is_gone then 'gone'
    when v_started is null then 'unknown' else 'killed' end;
end
//

-- Lists the numbers of all connections, including killed ones, or none if this is not the server
-- p_server. A gateway's own account would see only its own connections.
create or replace definer = fence_owner@localhost procedure fence.list_connections(
    p_server varbinary(300))
  reads sql data sql security definer
begin
  declare is_here boolean default p_server = fence.here();
  select pr.id from information_schema.processlist pr where is_here;
end
//

-- Writes the row that describes the table of marks, for a new era.
create or replace definer = fence_owner@localhost procedure fence.describe_marks(p_era bigint)
  modifies sql data sql security definer
begin
  replace into fence.hw
    values ('', 0, /*M! (select t.table_id from information_schema.innodb_sys_tables t
      where t.name = 'fence/hw') */ /*!80000 0 */, p_era);
  update fence.hw set token = fence.stamp() where lck = '';
end
//

-- Begins an era if the table of marks was rebuilt. As after a sweep, the run's nonce and the
-- registrations stay, so successors still find the old holders. That needs each registration to be
-- complete, and its marks to be no lower than its tokens; otherwise all registrations end. The
-- caller has locked the floor.
create or replace definer = fence_owner@localhost procedure fence.adopt_rebuilt(p_floor bigint)
  modifies sql data sql security definer
proc: begin
  declare v_whole, v_one int;
  declare v_nonce, v_started bigint;
  declare v_era bigint default fence.fresh();
  declare is_damaged boolean;
  -- These reads also keep the table from being replaced until the commit.
  select fence.whole(), fence.stamped() into v_whole, v_one;
  if v_whole is not null or v_one is null then leave proc; end if;
  select exists (select 1 from fence.held d
           left join fence.hw h on h.lck = d.lck
           left join fence.session s on s.connection = d.connection
          where d.lck <> '' and (s.connection is null
            or d.token > greatest(p_floor - 1, coalesce(least(h.token, h.drained), 0))))
      or exists (select 1 from fence.session s left join fence.held d on d.connection = s.connection
          where s.carried <> '' and d.connection is null) into is_damaged;
  if is_damaged then call fence.drop_registrations(); end if;
  call fence.describe_marks(v_era);
  select b.nonce, b.started into v_nonce, v_started from fence.boot b where b.one = v_one;
  insert into fence.boot (one, nonce, server, era, horizon, marks, started)
    values (v_one + 1, v_nonce, fence.here(), 0, 9223372036854775807, fence.made(), v_started);
  insert into fence.era (boot, era, horizon) values (v_nonce, v_era, 9223372036854775807);
end
//

-- Begins a new era, or returns the one that another gateway has begun. All earlier admissions
-- become invalid, unless the table of marks was only rebuilt.
create or replace definer = fence_owner@localhost procedure fence.begin_era()
  modifies sql data sql security definer
begin
  declare lowest, v_nonce, v_era bigint;
  set session innodb_lock_wait_timeout = 1, session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  select f.floor into lowest from fence.floor f where f.one = 1 for update;
  call fence.adopt_rebuilt(lowest);
  select b.nonce into v_nonce
    from fence.boot b where b.one = fence.latest() and b.server = fence.here();
  select e.era into v_era from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
  if v_era is null then
    -- Clear the tables in a separate transaction, because fence.era is a MEMORY table until its
    -- migration ends: with GTIDs, MySQL does not let one transaction change both MEMORY and InnoDB
    -- tables.
    call fence.drop_registrations();
    call fence.describe_marks(fence.fresh());
    commit;
    start transaction;
    select f.floor into lowest from fence.floor f where f.one = 1 for update;
    select e.era into v_era from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
  end if;
  if v_era is null then
    select h.seen_era into v_era from fence.hw h where h.lck = '';
    insert into fence.era (boot, era, horizon) values (v_nonce, v_era, 9223372036854775807);
  end if;
  commit;
  select v_era;
end
//

-- Sets the horizon of an era. Only the first call counts, because admissions already rely on its
-- value.
create or replace definer = fence_owner@localhost procedure fence.set_horizon(
    in_era bigint, p_token bigint)
  modifies sql data sql security definer
begin
  declare lowest, v_boot, v_era, v_horizon bigint;
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  select f.floor into lowest from fence.floor f where f.one = 1 for update;
  select e.boot, e.era, e.horizon into v_boot, v_era, v_horizon
    from fence.era e order by e.one desc limit 1;
  if v_era = in_era and v_horizon = 9223372036854775807 then
    insert into fence.era (boot, era, horizon) values (v_boot, v_era, p_token);
  end if;
  commit;
  select 1;
end
//

-- Records in the lock's mark that the lock service confirmed this token as granted after the era
-- began.
create or replace definer = fence_owner@localhost procedure fence.seed(
    in_era bigint, p_lock varbinary(256), p_token bigint)
  modifies sql data sql security definer
begin
  declare v_era bigint;
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  select e.era into v_era from fence.era e join fence.boot b on b.nonce = e.boot
   where b.one = fence.latest() and b.server = fence.here() order by e.one desc limit 1;
  if in_era = v_era then
    insert into fence.hw values (p_lock, p_token, 0, in_era)
      on duplicate key update token = greatest(token, p_token), seen_era = in_era;
  end if;
  commit;
  select 1;
end
//

-- Stamps a table of marks that has just got its trigger, unless it may have lost marks.
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
begin
  declare zone varchar(64) default @@session.time_zone;
  declare v_whole, v_stamp, v_stored bigint;
  set session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  select max(h.token) into v_stored from fence.hw h where h.lck = '';
  select fence.whole(), fence.stamp() into v_whole, v_stamp;
  set session time_zone = zone;
  if v_whole is not null and v_stored <> v_stamp then
    update fence.hw set token = v_stamp where lck = '';
  end if;
  commit;
end
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
