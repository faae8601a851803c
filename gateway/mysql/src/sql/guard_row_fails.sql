  declare ended int;
  declare exit handler for sqlexception begin
    declare continue handler for sqlexception begin end;
    get diagnostics condition 1 told = message_text;
    set told = concat(left(concat('the fence cannot decide: ', told), 120), ' (FN004)');
    {refuse_undecided};
    if not @@unique_checks and not @@foreign_key_checks then
      kill connection connection_id();
    end if;
    kill query connection_id();
  end;
