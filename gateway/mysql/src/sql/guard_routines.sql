-- The routines that the guards' triggers and their installation call.

-- Refuses a write from an AFTER trigger, when the row is already written. Within a stored function
-- or another trigger, a handler could catch the error and keep the row. No handler runs once the
-- statement is killed, so the trigger calls this function and fence.stop in one expression; the
-- client gets the first error.
create or replace definer = fence_owner@localhost function fence.refuse(
    code char(5), told varchar(128) character set utf8mb4, in_schema varchar(64),
    in_table varchar(64)) returns int
  no sql sql security definer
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
create or replace definer = fence_owner@localhost function fence.stop() returns int
  no sql sql security definer
begin
  kill query connection_id();
  return 1;
end
//

-- Whether a refused row could survive the failure of its statement. With unique and foreign key
-- checks off, MariaDB inserts into an empty table or partition without undo for the single
-- statement. Only a rollback of the whole transaction removes the row then.
create or replace definer = fence_owner@localhost function fence.may_keep_row() returns boolean
  no sql sql security definer
  return /*M! @@in_transaction and not @@unique_checks and not @@foreign_key_checks */
    /*!80000 false */
//
create or replace definer = fence_owner@localhost function fence.disconnect() returns int
  no sql sql security definer
begin
  kill connection connection_id();
  return 1;
end
//

-- Frees a trigger's name for this table. Trigger names are unique in a schema, and after a table
-- was rebuilt and renamed its triggers stay with the old copy. Drops the trigger there, and returns
-- a note for the administrator.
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
