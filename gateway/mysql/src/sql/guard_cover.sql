  if ({is_carried}) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and ({is_added});
    end if;
    if is_added is not true then
      set told = concat(left({no_ticket}, 120), ' (FN002)');
      {refuse_uncovered};
    end if;
  end if;
