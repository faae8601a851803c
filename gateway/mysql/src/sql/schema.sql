-- The fence of lockd's gateway in MariaDB and MySQL: its schema, owner and tables, and the migration
-- from earlier versions. An administrator may run it again; it locks no table that needs no change.
-- Applications get no right to any of it. SQL for only one of the two servers stands in a comment
-- that only that one runs: /*M! for MariaDB, /*!80000 for MySQL.
set names utf8mb4;
delimiter //

set session sql_mode = 'STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION'
//
-- Allow the MEMORY engine, which two tables of earlier versions use until their migration ends.
-- Setting this variable needs SUPER, so it is left alone on a server that enforces no engine.
/*M! if @@session.enforce_storage_engine is not null then
  set session enforce_storage_engine = null;
end if */ /*!80000 do 0 */
//
create database if not exists fence character set utf8mb4 collate utf8mb4_bin
//
-- Give fence_owner a strong random password, which some servers require even for a locked account.
-- The grants below let it list connections, lock waits and privileges, and end stale writers. Put no
-- comment before a GRANT: Debezium would parse that statement instead of skipping it, and may stop.
set @fence_owner = concat('create user if not exists fence_owner@localhost identified by ''Aa1!',
  sha2(concat(uuid(), rand()), 256), ''' account lock')
//
prepare fence_owner from @fence_owner
//
execute fence_owner
//
-- In MySQL, the right to end connections also overrides read_only, and a write on a demoted server
-- breaks replication. So a second account has that right, and defines only fence.end_connection.
-- It has the same user name, by which fence.evict and fence.retire recognise a running call.
set @fence_owner = /*M! 'do 0' */ /*!80000 replace(@fence_owner, '@localhost', '@`127.0.0.1`') */
//
prepare fence_owner from @fence_owner
//
execute fence_owner
//
deallocate prepare fence_owner
//
grant process on *.* to fence_owner@localhost
//
grant /*M! connection admin */ /*!80000 connection_admin */ on *.* to {terminator}
//
grant select on mysql.* to fence_owner@localhost
//
/*M! do 0 */ /*!80000 grant select on performance_schema.* to fence_owner@localhost */
//
grant select, insert, update, delete, execute, trigger on fence.* to fence_owner@localhost
//

-- One mark per lock. token: the highest token admitted or being admitted. drained: no writer with a
-- lower token than this remains. seen_era: the last era in which the mark was known to be correct.
-- The row with an empty lock name describes the table itself: TRUNCATE removes it, its drained is
-- the InnoDB table ID in MariaDB, and its token is the stamp of rebuilds.sql.
create table if not exists fence.hw (
  lck varbinary(256) not null primary key,
  token bigint not null,
  drained bigint not null,
  seen_era bigint not null
) engine = InnoDB
//
-- The admitted tickets of each connection. One row per connection, found by its whole primary key,
-- because each of its writes locks the row until the transaction ends, and a range would lock the
-- gaps beside it as well. A transaction that changes a row here has waited for those writes.
-- carried: the names of the locks, each between newlines.
--
-- Connection numbers repeat after a restart, so a row is valid only for the server and the run that
-- it names. Reading the server's start time is too slow for each written row. uuid_short() counts
-- up from that time, so only this run can return a value between serial_min and serial_max.
create table if not exists fence.session (
  connection bigint unsigned not null primary key,
  boot bigint not null,
  stale boolean not null default false,
  carried varbinary(16500) not null,
  number bigint not null,
  at_lock varbinary(256),
  at_shown bigint,
  at_needed bigint,
  server varbinary(300) not null default '' /*M! invisible */ /*!80023 invisible */,
  started bigint not null default 0 /*M! invisible */ /*!80023 invisible */,
  serial_min bigint unsigned not null default 0 /*M! invisible */ /*!80023 invisible */,
  serial_max bigint unsigned not null default 0 /*M! invisible */ /*!80023 invisible */
) engine = InnoDB
//
-- One row for each ticket of each connection, for finding the connections with a lower token.
-- Guarded writes never touch this table. A TRUNCATE is detected because the row of connection 0 is
-- gone. binding: see binding.sql.
create table if not exists fence.held (
  connection bigint unsigned not null,
  lck varbinary(256) not null,
  token bigint not null,
  binding boolean not null default false /*M! invisible */ /*!80023 invisible */,
  primary key (connection, lck),
  key held_lock (lck, token)
) engine = InnoDB
//
-- The locks of each connection's rows in fence.held, at places from 1: see lookups.sql.
create table if not exists fence.listed (
  connection bigint unsigned not null,
  place int not null,
  lck varbinary(256) not null,
  primary key (connection, place)
) engine = InnoDB
//
-- Locks whose tickets a transaction has added after a write, while its row in fence.session is
-- locked. base: the number of the admission that they extend. Their tokens are in fence.held.
create table if not exists fence.added (
  connection bigint unsigned not null,
  base bigint not null,
  number bigint not null,
  boot bigint not null,
  carried varbinary(16500) not null,
  primary key (connection, base, number)
) engine = InnoDB
//
-- One row for each start of a server, and for each loss of the marks; the last row is current. Rows
-- are only ever added: a replica may lack the rows that earlier versions kept in memory, and
-- replication would stop at a change of them. server: needed because a promoted replica has another
-- server's rows. marks: the creation time of the marks table, in UTC; a newer table was reinstalled
-- or restored from a dump. era and horizon serve version 2, whose procedures keep running during an
-- upgrade.
create table if not exists fence.boot (
  one int not null,
  nonce bigint not null,
  server varbinary(300) not null,
  era bigint not null,
  horizon bigint not null,
  marks datetime,
  started bigint not null default 0 /*M! invisible */ /*!80023 invisible */,
  primary key using btree (one)
) engine = InnoDB
//
-- The eras since each start of the server; the last row is the current era. Until a gateway has
-- begun an era, marks may have been lost, and tickets must be checked with the lock service.
-- horizon: tokens above it were granted after the era began, or are above all marks that a sweep
-- has removed, so no lost mark can be higher.
create table if not exists fence.era (
  one int not null auto_increment,
  boot bigint not null,
  era bigint not null,
  horizon bigint not null,
  primary key using btree (one)
) engine = InnoDB
//
-- The tables that `gateway install` has guarded, with the account of the configuration's gateway.
create table if not exists fence.guarded (
  in_schema varchar(64) not null,
  in_table varchar(64) not null,
  account varchar(128) not null,
  primary key (in_schema, in_table, account)
) engine = InnoDB
//
-- The floor: no lower token is admitted any more, and marks below it may have been removed.
-- Nothing raises it, but a fence may have one stored.
create table if not exists fence.floor (
  one tinyint not null primary key,
  floor bigint not null
) engine = InnoDB
//

-- Returns this server's name: its host name, port and server ID.
create or replace definer = fence_owner@localhost function fence.here() returns varbinary(300)
  reads sql data sql security definer
  return concat(@@hostname, ':', @@port, '/', @@global.server_id)
//

-- Returns the second at which this server started, as the current time minus the uptime. Both refer
-- to the start of the statement, so the result is constant even if the clock is changed; the casts
-- undo a wrap-around in that case.
create or replace definer = fence_owner@localhost function fence.started() returns bigint
  reads sql data sql security definer
begin
  declare v_started bigint;
  select unix_timestamp() - cast(cast(g.variable_value as unsigned) as signed) into v_started
    from /*M! information_schema.global_status */ /*!80000 performance_schema.global_status */ g
   where g.variable_name = 'Uptime';
  return v_started;
end
//

-- Returns an upper bound for this run's values of uuid_short(), below any value that the server can
-- return after a restart. Above its low 24 bits, uuid_short() begins at the second of the server's
-- start, and no restart can be earlier than now. The bound is at most 64 such seconds ahead, in
-- case the clock jumps backwards.
create or replace definer = fence_owner@localhost function fence.serial_max(serial bigint unsigned) returns bigint unsigned
  no sql sql security definer
  return ((cast(serial >> 24 as signed) + greatest(0,
    least(64, unix_timestamp() - cast((serial >> 24) & 4294967295 as signed)))) << 24) - 1
//

-- Adds the new columns to the tables of earlier versions, with defaults that keep admitted sessions
-- valid. The columns are invisible, so the old procedures continue to work. Version 2 updated a
-- single row in fence.boot, and stored its time in the server's time zone.
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
begin
  declare zone varchar(64) default @@session.time_zone;
  declare before_it, made datetime;
  declare found int;
  declare serial bigint unsigned default uuid_short();
  declare hidden varchar(20) default /*M! ' invisible' */ /*!80000 '' */ /*!80023 ' invisible' */;
  -- Let fence_owner kill connections of MySQL's system users, if the administrator is one. Any
  -- account with GRANT OPTION can grant that, but could then neither define nor drop the fence.
  /*!80000 begin
    declare exit handler for sqlexception begin end;
    if exists (select 1 from mysql.global_grants g where g.priv = 'SYSTEM_USER'
      and cast(concat(g.user, '@', g.host) as binary) in (select cast(current_user() as binary)
        union select cast(concat(r.role_name, '@', r.role_host) as binary)
          from information_schema.enabled_roles r)) then
      grant system_user on *.* to fence_owner@localhost, fence_owner@'127.0.0.1';
    end if;
  end; */
  -- Let fence_owner see tables that have no triggers yet, if the administrator may grant that.
  begin
    declare exit handler for 1045, 1227 begin end;
    grant references on *.* to fence_owner@localhost;
  end;
  select count(*) into found from fence.floor;
  if found = 0 then
    insert into fence.floor values (1, 0) on duplicate key update floor = floor;
  end if;
  if exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'boot' and c.column_name = 'one' and c.data_type = 'tinyint') then
    /*M! alter table fence.boot add column if not exists marks datetime; */
    alter table fence.boot drop primary key, modify one int not null, add primary key using btree (one);
    set session time_zone = @@global.time_zone;
    select t.create_time into before_it from information_schema.tables t
     where t.table_schema = 'fence' and t.table_name = 'hw';
    set session time_zone = '+00:00';
    select t.create_time into made from information_schema.tables t
     where t.table_schema = 'fence' and t.table_name = 'hw';
    set session time_zone = zone;
    replace into fence.hw
      select '', 0, /*M! (select t.table_id from information_schema.innodb_sys_tables t
          where t.name = 'fence/hw') */ /*!80000 0 */, b.era
        from fence.boot b where b.marks = before_it;
    replace into fence.held (connection, lck, token) values (0, '', 0);
    insert into fence.era (boot, era, horizon) select b.nonce, b.era, b.horizon
      from fence.boot b where b.marks = before_it and b.era <> 0;
    insert into fence.boot select b.one + 1, b.nonce, b.server, b.era, b.horizon, made
      from fence.boot b where b.marks = before_it;
  end if;
  if not exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'session' and c.column_name = 'started') then
    -- If no era has begun since the server started, the rows of fence.session are from an earlier
    -- run, so delete them.
    set transaction isolation level read committed;
    start transaction;
    select count(*) into found from fence.floor f where f.one = 1 for update;
    select count(*) into found from fence.boot b join fence.era e on e.boot = b.nonce
     where b.one = (select max(l.one) from fence.boot l) and b.server = fence.here();
    if found = 0 then
      delete from fence.session;
    end if;
    commit;
    set @fence_step = concat('alter table fence.session',
      ' add server varbinary(300) not null default 0x', hex(fence.here()), hidden,
      ', add started bigint not null default ', fence.started(), hidden,
      ', add serial_min bigint unsigned not null default ', serial, hidden,
      ', add serial_max bigint unsigned not null default ', fence.serial_max(serial), hidden);
    prepare fence_step from @fence_step;
    execute fence_step;
  end if;
  if not exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'boot' and c.column_name = 'started') then
    set @fence_step = concat('alter table fence.boot add started bigint not null default ',
      fence.started(), hidden);
    prepare fence_step from @fence_step;
    execute fence_step;
  end if;
  if not exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'held' and c.column_name = 'binding') then
    set @fence_step =
      concat('alter table fence.held add binding boolean not null default false', hidden);
    prepare fence_step from @fence_step;
    execute fence_step;
  end if;
  if exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'session' and c.character_octet_length = 8192) then
    alter table fence.session modify carried varbinary(16500) not null;
  end if;
  if exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'added' and c.character_octet_length = 8192) then
    alter table fence.added modify carried varbinary(16500) not null;
  end if;
end
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
