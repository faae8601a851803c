begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
{when_it_fails}  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    {refuse_stale};
  end if;
{covers}
end
