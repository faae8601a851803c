-- One statement again and again, each time for another row: what sysbench runs for `loadtest overhead`.

sysbench.cmdline.options = {
  statement = {"The statement, with %s for the table and %d for the row", ""},
  table = {"The table", ""},
  rows = {"Its rows, by the numbers from 1", 1},
}

function thread_init()
  connection = sysbench.sql.driver():connect()
end

function event()
  local row = sysbench.rand.uniform(1, sysbench.opt.rows)
  connection:query(string.format(sysbench.opt.statement, sysbench.opt.table, row))
end

function thread_done()
  connection:disconnect()
end
