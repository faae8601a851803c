-- Finds the holders' open work, and ends that of a holder whose grant is over. No admission depends
-- on these procedures.

-- Returns a lower bound for the seconds since a connection's transaction or statement began. InnoDB
-- gives the start of a transaction in whole seconds, and in the system's time zone, which callers
-- set. A statement is only prepared under a kept registration, which is no holder's work.
create or replace definer = fence_owner@localhost function fence.open_seconds(
    began datetime, command varchar(64), seconds bigint) returns bigint
  not deterministic no sql sql security definer
  return greatest(0, coalesce(timestampdiff(second, began, now()) - 1, 0),
    if(command in ('Sleep', 'Prepare'), 0, seconds))
//

-- Whether the registrations name the connections of this run of this server.
create or replace definer = fence_owner@localhost procedure fence.test_era(out has_begun boolean)
  reads sql data sql security definer
  select count(*) > 0 into has_begun from fence.boot b
   where b.one = (select max(l.one) from fence.boot l) and b.server = fence.here()
     and b.nonce = (select e.boot from fence.era e order by e.one desc limit 1)
//

-- Lists the grants that bind a connection, each with the age of its oldest work in seconds. Reads
-- the server's connections and transactions only if there is a registration.
create or replace definer = fence_owner@localhost procedure fence.list_holders(most int)
  reads sql data sql security definer
listing: begin
  declare zone varchar(64) default @@session.time_zone;
  declare is_wanted boolean;
  select count(*) > 0 into is_wanted from (select 1 from fence.listed limit 1) l;
  if is_wanted then call fence.test_era(is_wanted); end if;
  if not is_wanted then leave listing; end if;
  set session time_zone = 'SYSTEM';
  select d.lck, d.token, max(fence.open_seconds(t.trx_started, pr.command, pr.time)) as seconds
    from information_schema.processlist pr
    straight_join fence.listed l force index (primary) on l.connection = pr.id
    straight_join fence.held d force index (primary) on d.connection = pr.id and d.lck = l.lck
    left join information_schema.innodb_trx t on t.trx_mysql_thread_id = pr.id
   where d.binding and pr.command <> 'Killed'
   group by d.lck, d.token order by seconds desc limit most;
  set session time_zone = zone;
end
//

-- Kills the connections whose work under this grant is at least this old, and returns a line of
-- JSON for each.
create or replace definer = fence_owner@localhost procedure fence.end_lost(
    p_lock varbinary(256), p_token bigint, p_seconds bigint)
  modifies sql data sql security definer
begin
  declare zone varchar(64) default @@session.time_zone;
  declare v bigint unsigned;
  declare v_user varchar(128) character set utf8mb4;
  declare found int;
  declare no_more, is_gone boolean default false;
  declare ended mediumblob;
  declare bound cursor for
    select d.connection from fence.held d force index (held_lock)
     where d.lck = p_lock and d.token = p_token and d.binding;
  declare continue handler for not found set no_more = true;
  set session innodb_lock_wait_timeout = /*M! 0 */ /*!80000 1 */, session time_zone = 'SYSTEM';
  open bound;
  each_one: loop
    fetch bound into v;
    if no_more then leave each_one; end if;
    set transaction isolation level read committed;
    start transaction;
    one: begin
      declare is_current boolean;
      -- Skip a connection whose release is under way, or which the fence may not kill.
      declare exit handler for 1095, 1205, 1213, 1227 /*!80000 , 3572 */ begin end;
      -- The row lock keeps a release, and so the next borrower's work, from coming between this
      -- decision and the KILL.
      select count(*) into found from fence.held d force index (primary)
       where d.connection = v and d.lck = p_lock and d.token = p_token and d.binding
         for update /*!80000 nowait */;
      call fence.test_era(is_current);
      if found = 0 or not is_current then leave one; end if;
      select max(pr.user) into v_user from information_schema.processlist pr
        left join information_schema.innodb_trx t on t.trx_mysql_thread_id = pr.id
       where pr.id = v and pr.command <> 'Killed'
         and fence.open_seconds(t.trx_started, pr.command, pr.time) >= p_seconds;
      if v_user is null then leave one; end if;
      call fence.end_connection(v, is_gone);
      if is_gone then leave one; end if;
      set ended = concat_ws('\n', ended, concat(
        '{"lock":', cast(json_quote(cast(p_lock as char character set utf8mb4)) as binary),
        ',"user":', cast(json_quote(v_user) as binary), ',"token":', p_token,
        ',"connection":', v, ',"outcome":"ended"}'));
    end one;
    commit;
  end loop;
  close bound;
  set session time_zone = zone;
  select coalesce(ended, '') as holders;
end
//
