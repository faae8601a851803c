-- The procedures through which `gateway check` reads the catalog. They change nothing.

-- Reports the server's version and replication state, and the state of the fence's own tables.
create or replace definer = fence_owner@localhost procedure fence.look_at_server()
  reads sql data sql security definer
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

-- Lists the accounts and roles that may change a table, or the fence, without firing a trigger.
create or replace definer = fence_owner@localhost procedure fence.look_at_rights(
    in_schema varchar(64), in_table varchar(64), wanted varchar(400))
  reads sql data sql security definer
begin
  select held.grantee, held.scope,
         group_concat(distinct held.privilege_type order by held.privilege_type separator ', ')
    from (
      select u.grantee, '*.*' as scope, u.privilege_type from information_schema.user_privileges u
      /*M! union all
      select o.grantee, '*.*', o.privilege_type from ({role_privileges}) o */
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

-- Like fence.look_at_rights for a JSON array of [schema, table], with each table's position. The
-- server lists all grants for any query, so one call serves all tables.
create or replace definer = fence_owner@localhost procedure fence.look_at_table_rights(
    requests mediumtext, wanted varchar(400))
  reads sql data sql security definer
begin
  select granted.grantee, granted.scope, granted.rights, r.position
    from (
      select held.grantee, held.scope, held.pattern, held.in_schema, held.in_table, group_concat(
               distinct held.privilege_type order by held.privilege_type separator ', ') as rights
        from (
          select u.grantee, '*.*' as scope, u.privilege_type, '%' as pattern, null as in_schema,
                 null as in_table
            from information_schema.user_privileges u
          /*M! union all
          select o.grantee, '*.*', o.privilege_type, '%', null, null from ({role_privileges}) o */
          union all
          select s.grantee, concat('`', s.table_schema, '`.*'), s.privilege_type, s.table_schema,
                 null, null
            from information_schema.schema_privileges s
          union all
          select t.grantee, concat('`', t.table_schema, '`.`', t.table_name, '`'),
                 t.privilege_type, null, t.table_schema, t.table_name
            from information_schema.table_privileges t
        ) held
       where find_in_set(held.privilege_type, wanted)
         and held.grantee <> '''fence_owner''@''localhost'''
       group by held.grantee, held.scope, held.pattern, held.in_schema, held.in_table
    ) granted
    join json_table(requests, '$[*]' columns (position for ordinality,
      in_schema varchar(64) character set utf8mb4 collate utf8mb4_bin path '$[0]',
      in_table varchar(64) character set utf8mb4 collate utf8mb4_bin path '$[1]')) r
      on r.in_schema like granted.pattern
      or r.in_schema = granted.in_schema and r.in_table = granted.in_table
   order by r.position, granted.grantee, granted.scope;
end
//

-- Lists the tables on which the fence's triggers were ever installed, including dropped ones. It
-- reads the grants of the fence's owner, which is fast, whereas the server scans all tables to find
-- triggers.
create or replace definer = fence_owner@localhost procedure fence.look_at_guarded()
  reads sql data sql security definer
begin
  select t.db, t.table_name from mysql.tables_priv t
   where t.user = 'fence_owner' and find_in_set('Trigger', t.table_priv) order by t.db, t.table_name;
end
//

-- Describes a table or view, in one row and one more for each trigger of the fence. MariaDB opens
-- all tables of the server unless a WHERE clause names one; a join's ON clause does not count.
create or replace definer = fence_owner@localhost procedure fence.look_at_table(
    in_schema {catalog_name}, in_table {catalog_name})
  reads sql data sql security definer
begin
  declare v_engine, v_type varchar(64);
  select max(t.engine), max(t.table_type) into v_engine, v_type from information_schema.tables t
   where t.table_schema = in_schema and t.table_name = in_table;
  select v_engine, g.event_manipulation, g.action_statement, g.definer, g.action_timing, v_type,
         g.trigger_name
    from information_schema.triggers g
   where g.event_object_schema = in_schema and g.event_object_table = in_table
     and g.trigger_name like 'fenc%'
  union all select v_engine, null, null, null, null, v_type, null from dual
   where v_type is not null;
end
//

-- Lists the schemas that have a table or view of this name, and whether it was ever guarded.
create or replace definer = fence_owner@localhost procedure fence.look_at_schemas(p_table varchar(64))
  reads sql data sql security definer
begin
  select t.table_schema, exists (select 1 from fence.guarded g
      where g.in_schema = convert(t.table_schema using utf8mb4) collate utf8mb4_bin
        and g.in_table = p_table)
    from information_schema.tables t where t.table_name = p_table order by t.table_schema;
end
//

-- Returns the type and the collation of a column, and whether fence.check_column accepts it.
create or replace definer = fence_owner@localhost procedure fence.look_at_column(
    in_schema {catalog_name}, in_table {catalog_name}, in_column varchar(64))
  reads sql data sql security definer
begin
  select c.data_type, c.collation_name, c.column_type regexp '{key_types}'
    from information_schema.columns c
   where c.table_schema = in_schema and c.table_name = in_table and c.column_name = in_column;
end
//

-- Lists the accounts that are restricted to the gateway's address or require TLS. For clients of a
-- gateway, the server checks these conditions on the gateway's connection, not on the client's.
create or replace definer = fence_owner@localhost procedure fence.look_at_logins()
  reads sql data sql security definer
begin
  declare origin varchar(255) default substring_index(user(), '@', -1);
  select a.user, a.host, a.host <> '%' and a.has_no_password, a.by_socket, a.needs_tls,
         fence.excess(a.user) is not null
    from (/*M! select u.user, u.host,
        coalesce(json_value(u.priv, '$.authentication_string'), '') = ''
          and coalesce(json_value(u.priv, '$.plugin'), '')
            in ('', 'mysql_native_password', 'mysql_old_password') as has_no_password,
        u.priv like '%"unix_socket"%' as by_socket,
        u.priv regexp '"ssl_type": ?[1-3]' as needs_tls
        from mysql.global_priv u where u.priv not regexp '"(is_role|account_locked)": ?true' */
      /*!80000 select u.user, u.host,
        u.authentication_string = '' and u.plugin like '%password' as has_no_password,
        u.plugin = 'auth_socket' as by_socket, u.ssl_type <> '' as needs_tls
        from mysql.user u where u.account_locked = 'N' */) a
   where (a.has_no_password or a.by_socket or a.needs_tls)
     and cast(a.user as binary) <> cast(substring_index(user(), '@', 1) as binary)
     and (origin like convert(a.host using utf8mb4) collate utf8mb4_bin
       or origin = 'localhost' and a.host in ('127.0.0.1', '::1')
       or inet_aton(origin) & inet_aton(substring_index(a.host, '/', -1))
         = inet_aton(substring_index(a.host, '/', 1)) and a.host like '%/%')
   order by a.user, a.host;
end
//

-- Returns whether any account has exactly this user name.
create or replace definer = fence_owner@localhost procedure fence.look_at_user(p_user blob)
  reads sql data sql security definer
begin
  select count(*) > 0 from mysql.user u
   where cast(u.user as binary) = p_user /*M! and u.is_role = 'N' */;
end
//

-- Lists the schema, table and name of all cascading foreign keys, which change a table's rows
-- without firing its triggers. In MariaDB the actions are read from InnoDB, because in some
-- versions the view of referential constraints shows accounts nothing; the mask 15 selects every
-- ON DELETE or ON UPDATE action that changes rows. Before 12.0, InnoDB's constraint names begin
-- with the schema.
create or replace definer = fence_owner@localhost procedure fence.look_at_cascading()
  reads sql data sql security definer
begin
  /*M! select convert(cast(cast(substring_index(f.for_name, '/', 1) as binary)
           as char character set filename) using utf8mb4),
         convert(cast(cast(substring_index(f.for_name, '/', -1) as binary)
           as char character set filename) using utf8mb4),
         substring_index(f.id, '/', -1)
    from information_schema.innodb_sys_foreign f where f.type & 15 <> 0; */
  /*!80000 select r.constraint_schema, r.table_name, substring_index(r.constraint_name, '/', -1)
    from information_schema.referential_constraints r
   where not (r.delete_rule in ('RESTRICT', 'NO ACTION')
     and r.update_rule in ('RESTRICT', 'NO ACTION')); */
end
//

-- Describes a table's cascading foreign keys, with each column and the column that it references.
-- MariaDB includes the other keys too. MySQL may show only the columns that form a row's lock name,
-- which is enough.
create or replace definer = fence_owner@localhost procedure fence.look_at_keys(
    in_schema {catalog_name}, in_table {catalog_name})
  reads sql data sql security definer
begin
  /*M! select k.constraint_name, k.referenced_table_schema, k.referenced_table_name,
         group_concat(k.column_name, char(10), k.referenced_column_name separator '\n')
    from information_schema.key_column_usage k
   where k.table_schema = in_schema and k.table_name = in_table
     and k.referenced_table_name is not null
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

-- Calls one of three procedures for each list of arguments in a JSON array, and so returns one
-- result set for each. A join with the array would make MariaDB open all tables of the server.
create or replace definer = fence_owner@localhost procedure fence.look_at_many(
    p_procedure varchar(64), requests mediumtext)
  reads sql data sql security definer
begin
  declare v_done int default 0;
  declare v_request, v_schema, v_table, v_column text;
  while v_done < json_length(requests) do
    set v_request = json_extract(requests, concat('$[', v_done, ']'));
    set v_schema = json_unquote(json_extract(v_request, '$[0]'));
    set v_table = json_unquote(json_extract(v_request, '$[1]'));
    set v_column = json_unquote(json_extract(v_request, '$[2]'));
    if p_procedure = 'look_at_table' then
      call fence.look_at_table(v_schema, v_table);
    elseif p_procedure = 'look_at_column' then
      call fence.look_at_column(v_schema, v_table, v_column);
    elseif p_procedure = 'look_at_keys' then
      call fence.look_at_keys(v_schema, v_table);
    end if;
    set v_done = v_done + 1;
  end while;
end
//

-- Checks that a column can be part of a row's lock name: each value must have one text form,
-- whatever the settings are, or the lock name would be ambiguous.
create or replace definer = fence_owner@localhost procedure fence.check_column(
    in_schema {catalog_name}, in_table {catalog_name}, in_column varchar(64))
  reads sql data sql security definer
begin
  declare found, told varchar(300);
  select c.column_type into found from information_schema.columns c
   where c.table_schema = in_schema and c.table_name = in_table and c.column_name = in_column;
  if found is null or found not regexp '{key_types}' then
    set told = left(concat('the lock of a row cannot be named by ', in_table, '.', in_column, ' (',
      coalesce(found, 'no column'), '): integers, decimal, uuid, char and text can name it'), 128);
    signal sqlstate '45000' set message_text = told;
  end if;
end
//
