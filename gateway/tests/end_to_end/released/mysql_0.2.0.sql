-- The output of `gateway install --print` when the fence had version 3, for the tables orders and
-- stock of the database shop. Kept as it was: tests upgrade it.
-- The fence of lockd's gateway in MariaDB and MySQL: schema, owner, tables, procedures. May be run
-- again, by an administrator. Applications get no right to any of it; the gateway's account may call
-- the procedures granted at the end, over connections of its own. What is for one of the two alone
-- stands in a comment that only that one reads: /*M! for MariaDB, /*!80000 for MySQL.
delimiter //

set session sql_mode = 'STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION'
//
-- Two tables have to be in memory, also where the server wants all to be InnoDB tables.
/*M! set session enforce_storage_engine = null */ /*!80000 do 0 */
//
create database if not exists fence character set utf8mb4 collate utf8mb4_bin
//
-- Some servers insist on a good password, even for an account that is locked.
set @fence_owner = concat('create user if not exists fence_owner@localhost identified by ''Aa1!',
  sha2(concat(uuid(), rand()), 256), ''' account lock')
//
prepare fence_owner from @fence_owner
//
execute fence_owner
//
deallocate prepare fence_owner
//
-- Lets fence_owner end the connections of stale writers, and list connections, lock waits and
-- privileges. The account cannot log in.
grant process, /*M! connection admin */ /*!80000 connection_admin */ on *.* to fence_owner@localhost
//
grant select on mysql.* to fence_owner@localhost
//
/*M! do 0 */ /*!80000 grant select on performance_schema.* to fence_owner@localhost */
//
grant select, insert, update, delete, execute on fence.* to fence_owner@localhost
//

-- One mark per lock. token: the highest admitted or closing. drained: no writer below it is left.
-- seen_era: the era in which the mark was last known to be whole. The row of no lock is about the
-- table itself: TRUNCATE takes it away, and drained is the table's number in MariaDB's InnoDB.
create table if not exists fence.hw (
  lck varbinary(256) not null primary key,
  token bigint not null,
  drained bigint not null,
  seen_era bigint not null
) engine = InnoDB
//
-- What each connection carries. One row per connection, found by its whole primary key, because
-- each of its writes locks it to the end of the transaction, and a range would lock the gaps beside
-- it as well. A transaction that changes a row here has waited for those writes. carried: the names
-- of the locks, each between line ends. boot: connection numbers begin again after a restart, and a
-- row of another start of the server counts for nothing.
create table if not exists fence.session (
  connection bigint unsigned not null primary key,
  boot bigint not null,
  stale boolean not null default false,
  carried varbinary(8192) not null,
  number bigint not null,
  at_lock varbinary(256),
  at_shown bigint,
  at_needed bigint
) engine = InnoDB
//
-- The same, ticket by ticket, for finding the connections below a token. Never touched by a write.
-- TRUNCATE is noticed because the row of connection 0 is gone.
create table if not exists fence.held (
  connection bigint unsigned not null,
  lck varbinary(256) not null,
  token bigint not null,
  primary key (connection, lck),
  key held_lock (lck, token)
) engine = InnoDB
//
-- In memory: empty after a restart. The last row counts. Rows are only ever added: a replica that
-- was restarted has none of the earlier ones, and would stop at a change of what it does not have.
-- server: a replica that has been promoted got the row of another server. marks: when the table of
-- the marks was made, in UTC; a later one was installed anew, or comes from a dump. era and horizon
-- are those of version 2, whose procedures go on while it is upgraded.
create table if not exists fence.boot (
  one int not null,
  nonce bigint not null,
  server varbinary(300) not null,
  era bigint not null,
  horizon bigint not null,
  marks datetime,
  primary key using btree (one)
) engine = MEMORY
//
/*M! alter table fence.boot add column if not exists marks datetime */ /*!80000 do 0 */
//
-- The eras of each start, in memory as well; the last row counts. Until a gateway has begun one,
-- marks may have been forgotten, and the lock service has to be asked. horizon: tokens above it
-- were granted after the era began, so nothing that was forgotten can be newer than they. Not in
-- fence.boot, which triggers read: LOCK TABLES on a guarded table keeps others from changing that.
create table if not exists fence.era (
  one int not null auto_increment,
  boot bigint not null,
  era bigint not null,
  horizon bigint not null,
  primary key using btree (one)
) engine = MEMORY
//
-- No token below it is admitted any more; marks below it may have been removed.
create table if not exists fence.floor (
  one tinyint not null primary key,
  floor bigint not null
) engine = InnoDB
//
alter table fence.floor comment = 'lockd fence, version 3'
//
insert into fence.floor values (1, 0) on duplicate key update floor = floor
//

-- What an administrator does once: brings the table in memory of version 2 up to date, which had one
-- row that was changed, and the time in the server's time zone. What is registered stays so. And
-- lets the fence end the connections of MySQL's system users, where the administrator may grant that.
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
begin
  declare zone varchar(64) default @@session.time_zone;
  declare before_it, made datetime;
  /*!80000 begin
    declare exit handler for sqlexception begin end;
    grant system_user on *.* to fence_owner@localhost;
  end; */
  if exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'boot' and c.column_name = 'one' and c.data_type = 'tinyint') then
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
    replace into fence.held values (0, '', 0);
    insert into fence.era (boot, era, horizon) select b.nonce, b.era, b.horizon
      from fence.boot b where b.marks = before_it and b.era <> 0;
    insert into fence.boot select b.one + 1, b.nonce, b.server, b.era, b.horizon, made
      from fence.boot b where b.marks = before_it;
  end if;
end
//
call fence.upgrade()
//
drop procedure fence.upgrade
//

-- Which server this is.
/* b8f79302aa36dd97b9180dc088fab07b */ /*M! do 0 */ /*!80000 drop function if exists fence.here */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.here() returns varbinary(300)
  reads sql data sql security definer comment 'b8f79302aa36dd97b9180dc088fab07b'
  return concat(@@hostname, ':', @@port, '/', @@global.server_id)
//

-- 60 random bits, not 0.
/* f242d6a6d11a7a78250ce0e77b5648fe */ /*M! do 0 */ /*!80000 drop function if exists fence.fresh */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.fresh() returns bigint
  not deterministic no sql sql security definer comment 'f242d6a6d11a7a78250ce0e77b5648fe'
  return 1 + cast(conv(left(sha2(concat(uuid(), rand(), now(6), connection_id()), 256), 15), 16, 10)
    as unsigned)
//

-- One of the values of a list, counted from 1.
/* b20de639356bb306362447a153cb02f1 */ /*M! do 0 */ /*!80000 drop function if exists fence.nth */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.nth(
    list varbinary(8192), at int, separated_by varbinary(1)) returns varbinary(8192)
  deterministic no sql sql security definer comment 'b20de639356bb306362447a153cb02f1'
  return substring_index(substring_index(list, separated_by, at), separated_by, -1)
//
-- The same as a number: compared as text, tokens would be rounded.
/* 4be535e52a3d39bdee80870f33dd002e */ /*M! do 0 */ /*!80000 drop function if exists fence.nth_token */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.nth_token(
    list varbinary(8192), at int) returns bigint
  deterministic no sql sql security definer comment '4be535e52a3d39bdee80870f33dd002e'
  return cast(fence.nth(list, at, ',') as signed)
//

-- The row of the table in memory that counts.
/* 3ac63a7565623fed4e5868669653aeff */ /*M! do 0 */ /*!80000 drop function if exists fence.latest */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.latest() returns int
  reads sql data sql security definer comment '3ac63a7565623fed4e5868669653aeff'
  return (select max(b.one) from fence.boot b)
//

-- When the table of the marks was made, in the time zone of the session: UTC where it is asked.
/* 1021bafac8d1aa877bb5a8d92828206e */ /*M! do 0 */ /*!80000 drop function if exists fence.made */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.made() returns datetime
  reads sql data sql security definer comment '1021bafac8d1aa877bb5a8d92828206e'
  return (select t.create_time from information_schema.tables t
    where t.table_schema = 'fence' and t.table_name = 'hw')
//

-- The row of the table in memory that counts. NULL: there is none, or marks may have been forgotten
-- since its era began. In MariaDB a hard link to the file of the marks changes when they were made.
-- Then the number of their table decides. To find it, the server reads through all tables, so it is
-- not asked for each time.
/* fbad3527d40fd43419833940f06b7cd1 */ /*M! do 0 */ /*!80000 drop function if exists fence.whole */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.whole() returns int
  reads sql data sql security definer comment 'fbad3527d40fd43419833940f06b7cd1'
begin
  declare v_one int;
  declare v_nonce, v_era bigint;
  declare v_marks datetime;
  declare exit handler for 1146 return null;
  select b.one, b.nonce, b.marks into v_one, v_nonce, v_marks
    from fence.boot b where b.one = fence.latest() and b.server = fence.here();
  select e.era into v_era from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
  if v_era is null then
    return v_one;
  elseif v_marks = fence.made() then
    return (select v_one from fence.hw h join fence.held d on d.connection = 0
      where h.lck = '' and h.seen_era = v_era);
  end if;
  return /*M! (select v_one from fence.hw h join fence.held d on d.connection = 0
      join information_schema.innodb_sys_tables t on t.name = 'fence/hw' and t.table_id = h.drained
    where h.lck = '' and h.seen_era = v_era) */ /*!80000 null */;
end
//

-- The rights of an account, or of a role that was granted to it, with which it could switch the fence
-- off: some rights on everything, and any on the fence. NULL: it has none. CREATE TEMPORARY TABLES is one:
-- a trigger finds a temporary table of its writer before the fence's. Of roles, MariaDB tells less.
/* cf8425a446c85fe436ed5e3d111094e7 */ /*M! do 0 */ /*!80000 drop function if exists fence.excess */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.excess(account varchar(128))
  returns varchar(2000) reads sql data sql security definer comment 'cf8425a446c85fe436ed5e3d111094e7'
  return coalesce(
    (select group_concat(distinct u.privilege_type order by u.privilege_type separator ', ')
       from information_schema.user_privileges u
      where left(u.grantee, char_length(account) + 3) = concat('''', account, '''@')
        and u.privilege_type in ('SUPER', 'SET USER', 'BINLOG REPLAY', 'CREATE USER',
          'SET_ANY_DEFINER', 'SET_USER_ID', 'BINLOG_ADMIN', 'REPLICATION_APPLIER', 'ROLE_ADMIN',
          'SESSION_VARIABLES_ADMIN', 'SYSTEM_VARIABLES_ADMIN', 'CREATE TEMPORARY TABLES',
          'INSERT', 'UPDATE', 'DELETE', 'DROP', 'ALTER', 'TRIGGER', 'EXECUTE',
          'ALTER ROUTINE')),
    (with recursive granted (name) as (
        select cast(account as char(128))
        /*M! union select 'PUBLIC'
        union select m.role from mysql.roles_mapping m join granted g on m.user = g.name */
        /*!80000 union select e.from_user from mysql.role_edges e
          join granted g on e.to_user = g.name */)
      select 'rights on the schema fence' from granted g join (
        select d.user from mysql.db d where d.db = 'fence' or 'fence' like d.db and 'Y' in (
          d.create_tmp_table_priv, d.insert_priv, d.update_priv, d.delete_priv, d.drop_priv,
          d.alter_priv, d.trigger_priv, d.execute_priv, d.alter_routine_priv)
        union select t.user from mysql.tables_priv t where t.db = 'fence'
        union select r.user from mysql.procs_priv r where r.db = 'fence') o on o.user = g.name
      limit 1),
    /*M! (with recursive granted (name) as (
        select cast(account as char(128)) union select 'PUBLIC'
        union select m.role from mysql.roles_mapping m join granted g on m.user = g.name)
      select concat('rights of the role ', g.name)
        from granted g join mysql.user r on r.user = g.name and r.is_role = 'Y'
       where 'Y' in (r.super_priv, r.create_user_priv, r.create_tmp_table_priv, r.insert_priv,
         r.update_priv, r.delete_priv, r.drop_priv, r.alter_priv, r.trigger_priv, r.execute_priv,
         r.alter_routine_priv) limit 1) */
    /*!80000 (with recursive granted (name) as (
        select cast(account as char(128))
        union select e.from_user from mysql.role_edges e join granted g on e.to_user = g.name)
      select concat(u.privilege_type, ' of the role ', g.name)
        from granted g join information_schema.user_privileges u
          on left(u.grantee, char_length(g.name) + 3) = concat('''', g.name, '''@')
       where u.privilege_type in ('SUPER', 'CREATE USER', 'SET_ANY_DEFINER', 'SET_USER_ID',
         'BINLOG_ADMIN', 'REPLICATION_APPLIER', 'ROLE_ADMIN', 'SESSION_VARIABLES_ADMIN',
         'SYSTEM_VARIABLES_ADMIN', 'CREATE TEMPORARY TABLES', 'INSERT', 'UPDATE', 'DELETE', 'DROP',
         'ALTER', 'TRIGGER', 'EXECUTE', 'ALTER ROUTINE') limit 1) */)
//

-- Once per client connection: where does it come from, may its account switch the fence off, and
-- which start of the server is this? Rows of an earlier connection of that number go.
/* 369685fb66859aae541c8945384b8aab */ /*M! do 0 */ /*!80000 drop procedure if exists fence.identify */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.identify(p bigint unsigned)
  modifies sql data sql security definer comment '369685fb66859aae541c8945384b8aab'
begin
  declare lowest, found, latest bigint;
  declare excess varchar(2000);
  set session innodb_lock_wait_timeout = 1, session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  if fence.whole() is null then
    select f.floor into lowest from fence.floor f where f.one = 1 for update;
    if fence.whole() is null then
      set latest = fence.latest();
      insert into fence.boot values (coalesce(latest, 0) + 1, fence.fresh(), fence.here(), 0,
        9223372036854775807, fence.made());
    end if;
  end if;
  -- Looked for first, and not in fence.session: a DELETE would wait for a lock on the place where
  -- none is, and in MySQL everything there for a lock on a guarded table.
  select count(*) into found from fence.held h where h.connection = p;
  if found > 0 then
    delete from fence.session where connection = p;
    delete from fence.held where connection = p;
  end if;
  commit;
  select fence.excess(pr.user) into excess from information_schema.processlist pr where pr.id = p;
  select pr.host, excess is not null as superuser,
         (select b.nonce from fence.boot b where b.one = fence.latest()) as boot, excess
    from information_schema.processlist pr where pr.id = p;
end
//

-- Close, drain what can be drained within wait_s seconds, and register, for a whole set of tickets
-- in order of lock. With number 0, only close, drain and
-- wait for room. One transaction; may be repeated; any
-- gateway may do it.
/* 60f37b59a65797fdcc6d3a102fa752f9 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.admit */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.admit(
    locks varbinary(8192), tokens varbinary(400), n int, p bigint unsigned, p_boot bigint,
    p_number bigint, wait_s int)
  modifies sql data sql security definer comment '60f37b59a65797fdcc6d3a102fa752f9'
proc: begin
  declare i int default 1;
  declare latest, v_nonce, v_era, v_horizon, v_lowest, m_token, m_drained, m_seen bigint;
  declare v_lock varbinary(256);
  declare v_token bigint;
  declare v_needed bigint;
  declare advances, closes, checked boolean default false;
  /*!80000 declare writers int; */
  declare answer varchar(10) default null;
  -- Locking first and looking afterwards only works if each statement sees what was committed
  -- while it waited.
  set session innodb_lock_wait_timeout = /*M! wait_s */ /*!80000 greatest(wait_s, 1) */,
    /*!80000 session lock_wait_timeout = greatest(wait_s, 1), */ session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  work: begin
    declare exit handler for 1205 /*!80000 , 3572 */ begin
      if checked then
        -- Closed all the same: no session can register below any more.
        set i = 1;
        while i <= n do
          update fence.hw h set h.token = fence.nth_token(tokens, i), h.seen_era = v_era
           where h.lck = fence.nth(locks, i, '\n') and h.token < fence.nth_token(tokens, i);
          set i = i + 1;
        end while;
      end if;
      set answer = 'busy';
    end;
    declare exit handler for 1213 set answer = 'busy';

    select fence.whole() into latest;
    select b.nonce into v_nonce from fence.boot b where b.one = latest;
    select e.era, e.horizon into v_era, v_horizon
      from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
    if v_nonce is null or v_nonce <> p_boot then set answer = 'gone'; leave work; end if;
    if v_era is null then set answer = 'unseeded'; leave work; end if;

    -- Lock the marks, in order of lock: everything about a lock happens in this order. The whole
    -- set is checked before anything is closed.
    while i <= n and answer is null do
      set v_lock = fence.nth(locks, i, '\n'), v_token = fence.nth_token(tokens, i);
      set m_token = null;
      select h.token, h.drained, h.seen_era into m_token, m_drained, m_seen
        from fence.hw h where h.lck = v_lock for update;
      if m_token is null then
        -- seen_era 0 is no era: until it is closed, the row counts as missing.
        insert into fence.hw values (v_lock, 0, 0, 0) on duplicate key update lck = v_lock;
        select h.token, h.drained, h.seen_era into m_token, m_drained, m_seen
          from fence.hw h where h.lck = v_lock for update;
      end if;
      set v_lowest = null;
      select f.floor into v_lowest from fence.floor f where f.one = 1;
      if v_lowest is null then
        signal sqlstate '45000' set mysql_errno = 30001,
          message_text = 'fence.floor is empty: the tables of the fence have been tampered with';
      end if;
      set v_needed = greatest(m_token, v_lowest);
      if v_needed > v_token then set answer = 'stale';
      elseif m_seen <> v_era and v_token <= v_horizon then set answer = 'unknown';
      elseif m_token <> v_token or m_drained <> v_token or m_seen <> v_era then
        set advances = true;
        set closes = closes or (m_token > 0 and m_token < v_token);
      end if;
      set i = i + 1;
    end while;
    if answer = 'stale' then
      -- What was shown before is not what the client believes to write under now.
      delete from fence.session where connection = p;
      delete from fence.held where connection = p;
    end if;
    if answer is not null then leave work; end if;
    set checked = true;

    set i = 1;
    while i <= n and advances do
      set v_lock = fence.nth(locks, i, '\n'), v_token = fence.nth_token(tokens, i);
      -- MySQL waits for a second at least, unless it is told not to.
      /*!80000 if wait_s = 0 then
        select count(*) into writers from fence.held h straight_join fence.session s
            on h.connection = s.connection and h.lck = v_lock and h.token < v_token
         where not s.stale and s.connection <> p for update of s nowait;
      end if; */
      -- Waits for every writer below that is in flight. What a connection carries goes stale as a
      -- whole. The one to be admitted is idle. In this order, or writers under other locks would be
      -- waited for as well.
      update fence.held h straight_join fence.session s
          on h.connection = s.connection and h.lck = v_lock and h.token < v_token
         set s.stale = true, s.at_lock = v_lock, s.at_shown = h.token, s.at_needed = v_token
       where not s.stale and s.connection <> p;
      if row_count() > 0 then
        delete s, h from fence.held below
          straight_join fence.session s on s.connection = below.connection
          straight_join fence.held h on h.connection = s.connection
         where below.lck = v_lock and s.stale
           and s.connection not in (select pr.id from information_schema.processlist pr);
      end if;
      update fence.hw h set h.token = v_token, h.drained = v_token, h.seen_era = v_era
       where h.lck = v_lock;
      set i = i + 1;
    end while;

    if p_number = 0 then
      -- Waits for any lock on the place where the registration is to go.
      insert into fence.session (connection, boot, stale, carried, number)
        values (p, 0, true, '', 0) on duplicate key update connection = p;
      delete from fence.session where connection = p and number = 0;
    else
      delete from fence.held where connection = p;
      insert into fence.session (connection, boot, stale, carried, number)
        values (p, p_boot, false, concat('\n', locks, '\n'), p_number)
        on duplicate key update boot = p_boot, stale = false, carried = values(carried),
          number = p_number, at_lock = null, at_shown = null, at_needed = null;
      set i = 1;
      while i <= n do
        insert into fence.held values (p, fence.nth(locks, i, '\n'), fence.nth_token(tokens, i));
        set i = i + 1;
      end while;
    end if;
    set answer = if(closes, 'advanced', 'ok');
  end work;
  commit;
  select answer, v_lock as at_lock, v_token as at_shown, v_needed as at_needed, v_era as era;
end
//

-- Ends the connections that hold up the gateway's connection `waiter`, which is waiting in an
-- admission of these tickets, or without any to begin an era: writers below them, and connections
-- without a registration that counts, which have no business with a lock here. Those all of whose
-- tickets are current are left alone. Where MySQL runs without its performance schema, it does not
-- report lock waits: then any writer counts as a blocker.
/* ce7257c088449e55e92add4d73726e60 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.evict */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.evict(
    locks varbinary(8192), tokens varbinary(400), n int, waiter bigint unsigned)
  modifies sql data sql security definer comment 'ce7257c088449e55e92add4d73726e60'
begin
  declare ended int default 0;
  declare i, found int;
  declare no_more, spared boolean default false;
  declare v bigint unsigned;
  declare own varchar(128) default substring_index(user(), '@', 1);
  /*!80000 declare lockers cursor for
    select distinct t.processlist_id
      from performance_schema.metadata_locks m
      join performance_schema.threads t on t.thread_id = m.owner_thread_id
     where m.object_schema = 'fence' and m.object_name = 'session'
       and m.lock_status = 'GRANTED' and m.lock_type = 'SHARED_NO_READ_WRITE'; */
  declare blockers cursor for
    select distinct b.trx_mysql_thread_id
      from /*M! information_schema.innodb_lock_waits w */
           /*!80000 (select l.requesting_engine_transaction_id as requesting_trx_id,
             l.blocking_engine_transaction_id as blocking_trx_id
             from performance_schema.data_lock_waits l
             union select r.trx_id, b.trx_id from information_schema.innodb_trx r
             join information_schema.innodb_trx b on b.trx_lock_structs > 0
             join fence.held h on h.connection = b.trx_mysql_thread_id
            where not @@performance_schema) w */
      join information_schema.innodb_trx r on r.trx_id = w.requesting_trx_id
      join information_schema.innodb_trx b on b.trx_id = w.blocking_trx_id
      join information_schema.processlist pr on pr.id = b.trx_mysql_thread_id
     where r.trx_mysql_thread_id = waiter and pr.user <> own
       -- The list of processes names the definer of the routine that is running: this is another
       -- connection of a gateway, unless it writes under a registration.
       and (pr.user <> 'fence_owner'
         or exists (select 1 from fence.session s where s.connection = pr.id));
  declare continue handler for not found set no_more = true;
  declare continue handler for 1094 begin end;
  set transaction isolation level read committed;
  start transaction;
  -- In MySQL, LOCK TABLES .. WRITE on a guarded table locks fence.session as well, for readers too.
  /*!80000 open lockers;
  each_locker: loop
    fetch lockers into v;
    if no_more then leave each_locker; end if;
    select count(*) into found from fence.held h where h.connection = v;
    set i = 1, spared = found > 0;
    while i <= n and spared do
      select count(*) into found from fence.held h where h.connection = v
        and h.lck = fence.nth(locks, i, '\n') and h.token < fence.nth_token(tokens, i);
      set i = i + 1, spared = found = 0;
    end while;
    if not spared then kill connection v; set ended = ended + 1; end if;
  end loop;
  close lockers;
  set no_more = false; */
  open blockers;
  each_one: loop
    fetch blockers into v;
    if no_more then leave each_one; end if;
    -- Counted by SELECTs of their own: within SET they would lock what they read.
    select count(*) into found from fence.session s
      join fence.boot b on b.one = fence.latest() and b.nonce = s.boot
     where s.connection = v and not s.stale and b.server = fence.here();
    set i = 1, spared = found > 0;
    while i <= n and spared do
      select count(*) into found from fence.held h where h.connection = v
        and h.lck = fence.nth(locks, i, '\n') and h.token < fence.nth_token(tokens, i);
      set i = i + 1, spared = found = 0;
    end while;
    if not spared then kill connection v; set ended = ended + 1; end if;
  end loop;
  close blockers;
  commit;
  select ended;
end
//

-- A statement of `waiter`, which carries tickets, waits for a lock, or gave up waiting: ends the
-- connections that carry a lower token of one of its locks and have locks in the database. Reads
-- need no ticket, so a holder that was paused behind SELECT .. FOR UPDATE has locked nothing of the
-- fence. No server reports which connection holds LOCK TABLES, so if the wait is for a table, any
-- connection with a lower token may be the blocker.
/* e14ff61c59e6a777978acf0f04c9e1a6 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.clear_way */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.clear_way(
    waiter bigint unsigned, gave_up boolean)
  modifies sql data sql security definer comment 'e14ff61c59e6a777978acf0f04c9e1a6'
begin
  declare ended, found int default 0;
  declare for_table, for_row, no_more boolean default false;
  declare v bigint unsigned;
  declare older cursor for
    select distinct o.connection
      from fence.held mine
      join fence.held o on o.lck = mine.lck and o.token < mine.token
      join fence.session s on s.connection = o.connection
      join fence.boot b on b.one = fence.latest() and b.nonce = s.boot
      join information_schema.processlist pr on pr.id = o.connection
     where mine.connection = waiter
       and (for_table or exists (select 1 from information_schema.innodb_trx t
         where t.trx_mysql_thread_id = o.connection and t.trx_lock_structs > 0));
  declare continue handler for not found set no_more = true;
  declare continue handler for 1094 begin end;
  set transaction isolation level read committed;
  start transaction;
  -- Mostly there is no older holder, and InnoDB is left alone.
  select count(*) into found from fence.held mine
    join fence.held o on o.lck = mine.lck and o.token < mine.token where mine.connection = waiter;
  if found > 0 then
    select count(*) > 0 into for_table from information_schema.processlist pr
     where pr.id = waiter and pr.state like 'Waiting for table%';
    select count(*) > 0 into for_row from information_schema.innodb_trx t
     where t.trx_mysql_thread_id = waiter and t.trx_state = 'LOCK WAIT';
  end if;
  if found > 0 and (for_table or for_row or gave_up) then
    open older;
    each_one: loop
      fetch older into v;
      if no_more then leave each_one; end if;
      kill connection v;
      set ended = ended + 1;
    end loop;
    close older;
  end if;
  commit;
  select ended;
end
//

-- Refuses a write that has been done already, in a trigger behind it. Within a stored function or
-- another trigger a handler could catch the error and keep the row. It cannot catch anything once the
-- statement is killed, so the guard calls both, in one expression: the error that came first is told.
/* a62db1ca0058bf5d68dab9e4846ba23c */ /*M! do 0 */ /*!80000 drop function if exists fence.refuse */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.refuse(
    code char(5), told varchar(128), in_schema varchar(64), in_table varchar(64)) returns int
  no sql sql security definer comment 'a62db1ca0058bf5d68dab9e4846ba23c'
begin
  case code
    when 'FN001' then signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = in_schema, table_name = in_table;
    when 'FN002' then signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = in_schema, table_name = in_table;
    else signal sqlstate 'FN004' set mysql_errno = 1644, message_text = told,
      schema_name = in_schema, table_name = in_table;
  end case;
  return 1;
end
//
/* 36891483d8c085ee832bc16dbb0c0278 */ /*M! do 0 */ /*!80000 drop function if exists fence.stop */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.stop() returns int
  no sql sql security definer comment '36891483d8c085ee832bc16dbb0c0278'
begin
  kill query connection_id();
  return 1;
end
//

-- Triggers have names in their schema, so a table that was rebuilt and renamed leaves its guard with
-- the old one. Takes the name from there, and says so.
drop procedure if exists fence.take_over
//
create procedure fence.take_over(
    in_schema varchar(64), in_table varchar(64), in_trigger varchar(64))
  modifies sql data sql security invoker
begin
  declare elsewhere varchar(64);
  select max(g.event_object_table) into elsewhere from information_schema.triggers g
   where g.trigger_schema = in_schema and g.trigger_name = in_trigger
     and g.event_object_table <> in_table;
  if elsewhere is not null then
    /*M! execute immediate concat('drop trigger `', replace(in_schema, '`', '``'), '`.`',
      replace(in_trigger, '`', '``'), '`'); */
    select concat(in_schema, '.', elsewhere, ' had the guard of ', in_table,
      ' and has none any more: drop it, or add a guard rule for it') as note;
  end if;
end
//

-- A session gives its tickets back. Names the registration, so that a command that arrives late
-- does not hit a newer one. With skip, does not wait for what the connection still does.
/* 74fd1a0e4af0b5e3ace84d9d24a3773f */ /*M! do 0 */ /*!80000 drop procedure if exists fence.give_back */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.give_back(
    p bigint unsigned, p_boot bigint, p_number bigint, skip boolean)
  modifies sql data sql security definer comment '74fd1a0e4af0b5e3ace84d9d24a3773f'
begin
  declare v bigint unsigned;
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  if skip then
    select s.connection into v from fence.session s
     where s.connection = p and s.boot = p_boot and s.number <= p_number for update skip locked;
  else
    select s.connection into v from fence.session s
     where s.connection = p and s.boot = p_boot and s.number <= p_number for update;
  end if;
  if v is not null then
    delete from fence.session where connection = p;
    delete from fence.held where connection = p;
  end if;
  commit;
  select 1;
end
//

-- Begins to remember marks anew, or tells what another gateway has begun. Nothing that was
-- registered before counts any more.
/* 78431ec605e3e5b5f30781cb0ae42742 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.begin_era */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.begin_era()
  modifies sql data sql security definer comment '78431ec605e3e5b5f30781cb0ae42742'
begin
  declare lowest, v_nonce, v_era bigint;
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  select f.floor into lowest from fence.floor f where f.one = 1 for update;
  select b.nonce into v_nonce
    from fence.boot b where b.one = fence.latest() and b.server = fence.here();
  select e.era into v_era from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
  if v_era is null then
    -- In a transaction of its own: with GTIDs, MySQL does not let one change tables of both kinds.
    delete from fence.session;
    delete from fence.held;
    insert into fence.held values (0, '', 0);
    replace into fence.hw
      values ('', 0, /*M! (select t.table_id from information_schema.innodb_sys_tables t
        where t.name = 'fence/hw') */ /*!80000 0 */, fence.fresh());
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

-- The first to tell it is right, and no other may write it: admissions have begun.
/* 786a4683b29cfc009a36b26faf960539 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.set_horizon */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.set_horizon(
    in_era bigint, p_token bigint)
  modifies sql data sql security definer comment '786a4683b29cfc009a36b26faf960539'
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

-- The lock service grants this token now, and was asked after the era began.
/* 631ca13be78819dfb7917575193f3818 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.seed */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.seed(
    in_era bigint, p_lock varbinary(256), p_token bigint)
  modifies sql data sql security definer comment '631ca13be78819dfb7917575193f3818'
begin
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  if in_era = (select e.era from fence.era e join fence.boot b on b.nonce = e.boot
      where b.one = fence.latest() and b.server = fence.here() order by e.one desc limit 1) then
    insert into fence.hw values (p_lock, p_token, 0, in_era)
      on duplicate key update token = greatest(token, p_token), seen_era = in_era;
  end if;
  commit;
  select 1;
end
//

-- Raises the floor and removes the marks below it: one transaction, so that no mark is missed
-- without the floor that stands in for it.
/* 9a571de3505dcd65ce4aa999f2b4ff40 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.raise_floor */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.raise_floor(to_token bigint)
  modifies sql data sql security definer comment '9a571de3505dcd65ce4aa999f2b4ff40'
begin
  declare removed bigint;
  set transaction isolation level read committed;
  start transaction;
  update fence.floor set floor = greatest(floor, to_token) where one = 1;
  delete from fence.hw
   where token < (select f.floor from fence.floor f where f.one = 1) and lck <> '';
  set removed = row_count();
  commit;
  select removed;
end
//

-- A connection of the gateway broke: what it may still have on its way must not be done later.
/* 84c592adfecd1ac1bbb9ce612b3c43b7 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.retire */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.retire(
    p bigint unsigned, p_boot bigint)
  modifies sql data sql security definer comment '84c592adfecd1ac1bbb9ce612b3c43b7'
begin
  declare i int default 0;
  declare own varchar(128) default substring_index(user(), '@', 1);
  declare continue handler for 1094 begin end;
  if exists (select 1 from fence.boot b where b.one = fence.latest() and b.nonce = p_boot) then
    while i < 2000 and exists (select 1 from information_schema.processlist pr
        where pr.id = p and pr.user in (own, 'fence_owner')) do
      if i = 0 then kill connection p; end if;
      do sleep(0.001);
      set i = i + 1;
    end while;
  end if;
  select i < 2000;
end
//

-- Whether a lower token of this lock may still be written under.
/* 56f34ebe66132803cae1858c47b12932 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.is_behind */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.is_behind(
    p_lock varbinary(256), p_token bigint)
  reads sql data sql security definer comment '56f34ebe66132803cae1858c47b12932'
begin
  set transaction isolation level read committed;
  select exists (select 1 from fence.hw h where h.lck = p_lock and h.drained < p_token);
end
//

-- MariaDB's clients trust a certificate that no authority has signed if the server proves that it
-- knows their password: by a digest of the password's hash, of the number that the login was made with,
-- and of the certificate. The gateway has a certificate of its own, and does not know the hash. NULL: the
-- account has no such password.
/* 3445b8c26ef723c919f9b7661d6339f4 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.vouch */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.vouch(
    p bigint unsigned, scramble varbinary(64), certificate blob)
  reads sql data sql security definer comment '3445b8c26ef723c919f9b7661d6339f4'
begin
  /*M! declare hash varbinary(100);
  select if(u.plugin = 'mysql_native_password', unhex(substring(u.authentication_string, 2)), null)
    into hash
    from information_schema.processlist pr
    join mysql.user u on u.user = pr.user and substring_index(pr.host, ':', 1) like u.host
   where pr.id = p and u.is_role = 'N'
   order by u.host like '%\%%', length(u.host) desc limit 1;
  select upper(sha2(concat(hash, scramble, unhex(sha2(certificate, 256))), 256)); */
  /*!80000 select null; */
end
//

-- The highest token that was ever admitted here.
/* 98aa6dfbf183ca61b2cb63f5d983baaf */ /*M! do 0 */ /*!80000 drop procedure if exists fence.highest */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.highest()
  reads sql data sql security definer comment '98aa6dfbf183ca61b2cb63f5d983baaf'
begin
  select greatest(f.floor, coalesce((select max(h.token) from fence.hw h), 0))
    from fence.floor f where f.one = 1;
end
//

-- What an operator wants to see.
/* 6dd58739bdb45dcbafa803794f3c133c */ /*M! do 0 */ /*!80000 drop procedure if exists fence.marks */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.marks(most int)
  reads sql data sql security definer comment '6dd58739bdb45dcbafa803794f3c133c'
begin
  select cast(h.lck as char character set utf8mb4) as lck, h.token, h.drained,
         count(case when not s.stale then s.connection end) as sessions,
         count(case when s.stale then s.connection end) as stale_sessions
    from fence.hw h
    left join fence.held d on d.lck = h.lck
    left join (fence.session s join fence.boot b on b.one = fence.latest() and b.nonce = s.boot
      join information_schema.processlist pr on pr.id = s.connection)
      on s.connection = d.connection
   where h.token > 0
   group by h.lck, h.token, h.drained order by h.lck limit most;
end
//

-- For `gateway check`: the server as a whole.
/* 3ffaf3abd499c1446a28d93c819782e0 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_server */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_server()
  reads sql data sql security definer comment '3ffaf3abd499c1446a28d93c819782e0'
begin
  select version(), @@port,
         (select t.table_comment from information_schema.tables t
           where t.table_schema = 'fence' and t.table_name = 'floor'),
         (select group_concat(concat(t.table_name, ' ', t.engine) order by t.table_name)
            from information_schema.tables t where t.table_schema = 'fence'),
         /*M! (select count(*) from information_schema.processlist pr
           where pr.user = 'system user' and pr.command like 'Slave%') */
         /*!80000 (select count(*) from performance_schema.replication_connection_status c
           where c.service_state = 'ON') */,
         /*M! (select count(*) from information_schema.global_variables g
           where g.variable_name = 'WSREP_ON' and g.variable_value = 'ON') */
         /*!80000 (select count(*) from performance_schema.replication_group_members m
           where m.member_state <> 'OFFLINE') */,
         @@log_bin and @@global.binlog_format = 'STATEMENT';
end
//

-- The same: the accounts that may change a table, or the fence, without firing a trigger.
/* a0114af10280335da71e376fc9adeb63 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_rights */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_rights(
    in_schema varchar(64), in_table varchar(64), wanted varchar(400))
  reads sql data sql security definer comment 'a0114af10280335da71e376fc9adeb63'
begin
  select held.grantee, held.scope,
         group_concat(distinct held.privilege_type order by held.privilege_type separator ', ')
    from (
      select u.grantee, '*.*' as scope, u.privilege_type from information_schema.user_privileges u
      union all
      select s.grantee, concat('`', s.table_schema, '`.*'), s.privilege_type
        from information_schema.schema_privileges s
       where in_schema like s.table_schema
      union all
      select t.grantee, concat('`', t.table_schema, '`.`', t.table_name, '`'), t.privilege_type
        from information_schema.table_privileges t
       where t.table_schema = in_schema and (t.table_name = in_table or in_table = '')
    ) held
   where find_in_set(held.privilege_type, wanted)
     and held.grantee <> '''fence_owner''@''localhost'''
   group by held.grantee, held.scope order by held.grantee, held.scope;
end
//

-- The same: tables that were put under guard. The server finds triggers by reading through all tables,
-- and the right to have one there quickly.
/* 4161f727c4fb736eae444c756f6b1f95 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_guarded */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_guarded()
  reads sql data sql security definer comment '4161f727c4fb736eae444c756f6b1f95'
begin
  select t.db, t.table_name from mysql.tables_priv t
   where t.user = 'fence_owner' and find_in_set('Trigger', t.table_priv) order by t.db, t.table_name;
end
//

-- The same: the triggers of a table, and its engine.
/* 1d8abfa51417070730e93073c32a7438 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_table */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_table(
    in_schema varchar(64), in_table varchar(64))
  reads sql data sql security definer comment '1d8abfa51417070730e93073c32a7438'
begin
  select t.engine, g.event_manipulation, g.action_statement, g.definer, g.action_timing
    from information_schema.tables t
    left join information_schema.triggers g
      on g.event_object_schema = in_schema and g.event_object_table = in_table
     and g.trigger_name like 'fence\\_%'
   where t.table_schema = in_schema and t.table_name = in_table
     and t.table_type in ('BASE TABLE', 'SYSTEM VERSIONED');
end
//

-- The same: foreign keys by which rows of a table change without its triggers, and their columns,
-- each with the one that it refers to. What a key does is asked of InnoDB in MariaDB, where the view of
-- referential constraints shows some versions' accounts nothing; 15 is any way of DELETE or UPDATE but
-- to refuse. Until 12.0 its names of constraints begin with the schema. MySQL shows only the columns that name the lock of a row, which are all that is needed.
/* 5055ade77dbcd1b9c2909998ae251f97 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_cascades */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_cascades(
    in_schema varchar(64), in_table varchar(64))
  reads sql data sql security definer comment '5055ade77dbcd1b9c2909998ae251f97'
begin
  /*M! select k.constraint_name, k.referenced_table_schema, k.referenced_table_name,
         group_concat(k.column_name, char(10), k.referenced_column_name separator '\n')
    from information_schema.key_column_usage k
    join information_schema.innodb_sys_foreign f
      on k.constraint_name in (f.id, substring(f.id, locate('/', f.id) + 1))
     and convert(cast(cast(substring_index(f.for_name, '/', 1) as binary) as char character set
           filename) using utf8mb4) = in_schema
     and convert(cast(cast(substring_index(f.for_name, '/', -1) as binary) as char character set
           filename) using utf8mb4) = in_table
   where k.constraint_schema = in_schema and k.table_name = in_table
     and k.referenced_table_name is not null and f.type & 15 <> 0
   group by k.constraint_name, k.referenced_table_schema, k.referenced_table_name; */
  /*!80000 select r.constraint_name, r.unique_constraint_schema, r.referenced_table_name,
         group_concat(k.column_name, char(10), k.referenced_column_name separator '\n')
    from information_schema.referential_constraints r
    left join information_schema.key_column_usage k
      on k.constraint_schema = r.constraint_schema and k.constraint_name = r.constraint_name
     and k.table_name = r.table_name
   where r.constraint_schema = in_schema and r.table_name = in_table
     and not (r.delete_rule in ('RESTRICT', 'NO ACTION')
       and r.update_rule in ('RESTRICT', 'NO ACTION'))
   group by r.constraint_name, r.unique_constraint_schema, r.referenced_table_name; */
end
//

-- Whether a column can name the lock of a row: each value has to have one text form, whatever the
-- settings are, or the lock name would be ambiguous.
/* 42bd74a9b3f32369250d7dc5ff00eeaa */ /*M! do 0 */ /*!80000 drop procedure if exists fence.check_column */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.check_column(
    in_schema varchar(64), in_table varchar(64), in_column varchar(64))
  reads sql data sql security definer comment '42bd74a9b3f32369250d7dc5ff00eeaa'
begin
  declare found, told varchar(300);
  select c.column_type into found from information_schema.columns c
   where c.table_schema = in_schema and c.table_name = in_table and c.column_name = in_column;
  if found is null or found like '%zerofill%' or substring_index(found, '(', 1) not regexp
      '^((tiny|small|medium|big)?int|decimal|uuid|(var)?char|(tiny|medium|long)?text)( unsigned)?$' then
    set told = left(concat('the lock of a row cannot be named by ', in_table, '.', in_column, ' (',
      coalesce(found, 'no column'), '): integers, decimal, uuid, char and text can name it'), 128);
    signal sqlstate '45000' set message_text = told;
  end if;
end
//
-- The account that the gateway logs in as.
create user if not exists `fence_gateway`@'%'
//
grant execute on procedure fence.identify to `fence_gateway`@'%'
//
grant execute on procedure fence.admit to `fence_gateway`@'%'
//
grant execute on procedure fence.evict to `fence_gateway`@'%'
//
grant execute on procedure fence.clear_way to `fence_gateway`@'%'
//
grant execute on procedure fence.vouch to `fence_gateway`@'%'
//
grant execute on procedure fence.give_back to `fence_gateway`@'%'
//
-- MySQL lists prepared XA transactions only to accounts with this privilege.
/*M! do 0 */ /*!80000 grant xa_recover_admin on *.* to `fence_gateway`@'%' */
//
grant execute on procedure fence.begin_era to `fence_gateway`@'%'
//
grant execute on procedure fence.set_horizon to `fence_gateway`@'%'
//
grant execute on procedure fence.seed to `fence_gateway`@'%'
//
grant execute on procedure fence.retire to `fence_gateway`@'%'
//
grant execute on procedure fence.is_behind to `fence_gateway`@'%'
//
grant execute on procedure fence.marks to `fence_gateway`@'%'
//
grant execute on procedure fence.highest to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_server to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_rights to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_guarded to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_table to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_cascades to `fence_gateway`@'%'
//
grant execute on procedure fence.check_column to `fence_gateway`@'%'
//
-- shop.orders: each row that is inserted needs shop/orders/%. The trigger locks the row of the
-- writer's own connection to the end of its transaction. Exclusively, because XA PREPARE gives up
-- share locks before the transaction takes effect; under LOCK TABLES only sharing is possible
-- (1442), and XA is not. It is written without comments: the command-line client takes them out; and
-- without the schema's name, so that a dump can be loaded into another one.
-- MySQL cannot replace a trigger: there another one refuses every write meanwhile.
use `shop`
//
grant trigger on `shop`.`orders` to fence_owner@localhost
//
call fence.take_over('shop', 'orders', 'fence_i_orders')
//
/*M! do 0 */ /*!80000 drop trigger if exists `fencing_i_orders` */
//
/*M! do 0 */ /*!80000 create definer = fence_owner@localhost trigger `fencing_i_orders`
  before insert on `orders` for each row
  signal sqlstate 'FN004' set mysql_errno = 1644, message_text = 'the guard is being installed' */
//
/*M! do 0 */ /*!80000 drop trigger if exists `fence_i_orders` */
//
create /*M! or replace */ definer = fence_owner@localhost trigger `fence_i_orders`
  before insert on `orders` for each row
begin
  declare is_stale boolean default null;
  declare carried varbinary(8192) default null;
  declare told varchar(500);
  begin
    declare continue handler for 1442
      select s.stale, s.carried into is_stale, carried
        from fence.session s
       where s.connection = connection_id()
         and s.boot = (select b.nonce from fence.boot b
           where b.one = (select max(l.one) from fence.boot l)
             and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
         lock in share mode;
    select s.stale, s.carried into is_stale, carried
      from fence.session s
     where s.connection = connection_id()
       and s.boot = (select b.nonce from fence.boot b
         where b.one = (select max(l.one) from fence.boot l)
           and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
       for update;
  end;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = coalesce(left(told, 128), 'stale ticket');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
  if (instr(carried, x'0a73686f702f6f72646572732f') > 0) is not true then
    set told = left('a write to shop.orders needs a ticket of shop/orders/%, and none was shown', 128);
    signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
end
//
/*M! do 0 */ /*!80000 drop trigger `fencing_i_orders` */
//
-- shop.orders: each row that is updated needs shop/orders/%. The trigger locks the row of the
-- writer's own connection to the end of its transaction. Exclusively, because XA PREPARE gives up
-- share locks before the transaction takes effect; under LOCK TABLES only sharing is possible
-- (1442), and XA is not. It is written without comments: the command-line client takes them out; and
-- without the schema's name, so that a dump can be loaded into another one.
-- MySQL cannot replace a trigger: there another one refuses every write meanwhile.
use `shop`
//
grant trigger on `shop`.`orders` to fence_owner@localhost
//
call fence.take_over('shop', 'orders', 'fence_u_orders')
//
/*M! do 0 */ /*!80000 drop trigger if exists `fencing_u_orders` */
//
/*M! do 0 */ /*!80000 create definer = fence_owner@localhost trigger `fencing_u_orders`
  before update on `orders` for each row
  signal sqlstate 'FN004' set mysql_errno = 1644, message_text = 'the guard is being installed' */
//
/*M! do 0 */ /*!80000 drop trigger if exists `fence_u_orders` */
//
create /*M! or replace */ definer = fence_owner@localhost trigger `fence_u_orders`
  before update on `orders` for each row
begin
  declare is_stale boolean default null;
  declare carried varbinary(8192) default null;
  declare told varchar(500);
  begin
    declare continue handler for 1442
      select s.stale, s.carried into is_stale, carried
        from fence.session s
       where s.connection = connection_id()
         and s.boot = (select b.nonce from fence.boot b
           where b.one = (select max(l.one) from fence.boot l)
             and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
         lock in share mode;
    select s.stale, s.carried into is_stale, carried
      from fence.session s
     where s.connection = connection_id()
       and s.boot = (select b.nonce from fence.boot b
         where b.one = (select max(l.one) from fence.boot l)
           and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
       for update;
  end;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = coalesce(left(told, 128), 'stale ticket');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
  if (instr(carried, x'0a73686f702f6f72646572732f') > 0) is not true then
    set told = left('a write to shop.orders needs a ticket of shop/orders/%, and none was shown', 128);
    signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
end
//
/*M! do 0 */ /*!80000 drop trigger `fencing_u_orders` */
//
-- shop.orders: each row that is deleted needs shop/orders/%. The trigger locks the row of the
-- writer's own connection to the end of its transaction. Exclusively, because XA PREPARE gives up
-- share locks before the transaction takes effect; under LOCK TABLES only sharing is possible
-- (1442), and XA is not. It is written without comments: the command-line client takes them out; and
-- without the schema's name, so that a dump can be loaded into another one.
-- MySQL cannot replace a trigger: there another one refuses every write meanwhile.
use `shop`
//
grant trigger on `shop`.`orders` to fence_owner@localhost
//
call fence.take_over('shop', 'orders', 'fence_d_orders')
//
/*M! do 0 */ /*!80000 drop trigger if exists `fencing_d_orders` */
//
/*M! do 0 */ /*!80000 create definer = fence_owner@localhost trigger `fencing_d_orders`
  before delete on `orders` for each row
  signal sqlstate 'FN004' set mysql_errno = 1644, message_text = 'the guard is being installed' */
//
/*M! do 0 */ /*!80000 drop trigger if exists `fence_d_orders` */
//
create /*M! or replace */ definer = fence_owner@localhost trigger `fence_d_orders`
  before delete on `orders` for each row
begin
  declare is_stale boolean default null;
  declare carried varbinary(8192) default null;
  declare told varchar(500);
  begin
    declare continue handler for 1442
      select s.stale, s.carried into is_stale, carried
        from fence.session s
       where s.connection = connection_id()
         and s.boot = (select b.nonce from fence.boot b
           where b.one = (select max(l.one) from fence.boot l)
             and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
         lock in share mode;
    select s.stale, s.carried into is_stale, carried
      from fence.session s
     where s.connection = connection_id()
       and s.boot = (select b.nonce from fence.boot b
         where b.one = (select max(l.one) from fence.boot l)
           and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
       for update;
  end;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = coalesce(left(told, 128), 'stale ticket');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
  if (instr(carried, x'0a73686f702f6f72646572732f') > 0) is not true then
    set told = left('a write to shop.orders needs a ticket of shop/orders/%, and none was shown', 128);
    signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
end
//
/*M! do 0 */ /*!80000 drop trigger `fencing_d_orders` */
//
-- shop.stock: each row that is inserted needs shop/stock/%. The trigger locks the row of the
-- writer's own connection to the end of its transaction. Exclusively, because XA PREPARE gives up
-- share locks before the transaction takes effect; under LOCK TABLES only sharing is possible
-- (1442), and XA is not. It is written without comments: the command-line client takes them out; and
-- without the schema's name, so that a dump can be loaded into another one.
-- MySQL cannot replace a trigger: there another one refuses every write meanwhile.
use `shop`
//
grant trigger on `shop`.`stock` to fence_owner@localhost
//
call fence.take_over('shop', 'stock', 'fence_i_stock')
//
/*M! do 0 */ /*!80000 drop trigger if exists `fencing_i_stock` */
//
/*M! do 0 */ /*!80000 create definer = fence_owner@localhost trigger `fencing_i_stock`
  before insert on `stock` for each row
  signal sqlstate 'FN004' set mysql_errno = 1644, message_text = 'the guard is being installed' */
//
/*M! do 0 */ /*!80000 drop trigger if exists `fence_i_stock` */
//
create /*M! or replace */ definer = fence_owner@localhost trigger `fence_i_stock`
  before insert on `stock` for each row
begin
  declare is_stale boolean default null;
  declare carried varbinary(8192) default null;
  declare told varchar(500);
  begin
    declare continue handler for 1442
      select s.stale, s.carried into is_stale, carried
        from fence.session s
       where s.connection = connection_id()
         and s.boot = (select b.nonce from fence.boot b
           where b.one = (select max(l.one) from fence.boot l)
             and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
         lock in share mode;
    select s.stale, s.carried into is_stale, carried
      from fence.session s
     where s.connection = connection_id()
       and s.boot = (select b.nonce from fence.boot b
         where b.one = (select max(l.one) from fence.boot l)
           and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
       for update;
  end;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = coalesce(left(told, 128), 'stale ticket');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
  if (instr(carried, x'0a73686f702f73746f636b2f') > 0) is not true then
    set told = left('a write to shop.stock needs a ticket of shop/stock/%, and none was shown', 128);
    signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
end
//
/*M! do 0 */ /*!80000 drop trigger `fencing_i_stock` */
//
-- shop.stock: each row that is updated needs shop/stock/%. The trigger locks the row of the
-- writer's own connection to the end of its transaction. Exclusively, because XA PREPARE gives up
-- share locks before the transaction takes effect; under LOCK TABLES only sharing is possible
-- (1442), and XA is not. It is written without comments: the command-line client takes them out; and
-- without the schema's name, so that a dump can be loaded into another one.
-- MySQL cannot replace a trigger: there another one refuses every write meanwhile.
use `shop`
//
grant trigger on `shop`.`stock` to fence_owner@localhost
//
call fence.take_over('shop', 'stock', 'fence_u_stock')
//
/*M! do 0 */ /*!80000 drop trigger if exists `fencing_u_stock` */
//
/*M! do 0 */ /*!80000 create definer = fence_owner@localhost trigger `fencing_u_stock`
  before update on `stock` for each row
  signal sqlstate 'FN004' set mysql_errno = 1644, message_text = 'the guard is being installed' */
//
/*M! do 0 */ /*!80000 drop trigger if exists `fence_u_stock` */
//
create /*M! or replace */ definer = fence_owner@localhost trigger `fence_u_stock`
  before update on `stock` for each row
begin
  declare is_stale boolean default null;
  declare carried varbinary(8192) default null;
  declare told varchar(500);
  begin
    declare continue handler for 1442
      select s.stale, s.carried into is_stale, carried
        from fence.session s
       where s.connection = connection_id()
         and s.boot = (select b.nonce from fence.boot b
           where b.one = (select max(l.one) from fence.boot l)
             and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
         lock in share mode;
    select s.stale, s.carried into is_stale, carried
      from fence.session s
     where s.connection = connection_id()
       and s.boot = (select b.nonce from fence.boot b
         where b.one = (select max(l.one) from fence.boot l)
           and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
       for update;
  end;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = coalesce(left(told, 128), 'stale ticket');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
  if (instr(carried, x'0a73686f702f73746f636b2f') > 0) is not true then
    set told = left('a write to shop.stock needs a ticket of shop/stock/%, and none was shown', 128);
    signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
end
//
/*M! do 0 */ /*!80000 drop trigger `fencing_u_stock` */
//
-- shop.stock: each row that is deleted needs shop/stock/%. The trigger locks the row of the
-- writer's own connection to the end of its transaction. Exclusively, because XA PREPARE gives up
-- share locks before the transaction takes effect; under LOCK TABLES only sharing is possible
-- (1442), and XA is not. It is written without comments: the command-line client takes them out; and
-- without the schema's name, so that a dump can be loaded into another one.
-- MySQL cannot replace a trigger: there another one refuses every write meanwhile.
use `shop`
//
grant trigger on `shop`.`stock` to fence_owner@localhost
//
call fence.take_over('shop', 'stock', 'fence_d_stock')
//
/*M! do 0 */ /*!80000 drop trigger if exists `fencing_d_stock` */
//
/*M! do 0 */ /*!80000 create definer = fence_owner@localhost trigger `fencing_d_stock`
  before delete on `stock` for each row
  signal sqlstate 'FN004' set mysql_errno = 1644, message_text = 'the guard is being installed' */
//
/*M! do 0 */ /*!80000 drop trigger if exists `fence_d_stock` */
//
create /*M! or replace */ definer = fence_owner@localhost trigger `fence_d_stock`
  before delete on `stock` for each row
begin
  declare is_stale boolean default null;
  declare carried varbinary(8192) default null;
  declare told varchar(500);
  begin
    declare continue handler for 1442
      select s.stale, s.carried into is_stale, carried
        from fence.session s
       where s.connection = connection_id()
         and s.boot = (select b.nonce from fence.boot b
           where b.one = (select max(l.one) from fence.boot l)
             and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
         lock in share mode;
    select s.stale, s.carried into is_stale, carried
      from fence.session s
     where s.connection = connection_id()
       and s.boot = (select b.nonce from fence.boot b
         where b.one = (select max(l.one) from fence.boot l)
           and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id))
       for update;
  end;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = coalesce(left(told, 128), 'stale ticket');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
  if (instr(carried, x'0a73686f702f73746f636b2f') > 0) is not true then
    set told = left('a write to shop.stock needs a ticket of shop/stock/%, and none was shown', 128);
    signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
end
//
/*M! do 0 */ /*!80000 drop trigger `fencing_d_stock` */
//
