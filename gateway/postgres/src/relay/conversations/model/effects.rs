//! The effect of each statement on the model's transaction, with its tickets, pins and rows.

use super::super::statements::*;
use super::{Model, Outcome, Row, Transaction, require};

impl Model {
    pub(super) fn select(&mut self, sql: &str) -> Outcome<String> {
        require(sql != FAILS_TO_RUN, "22012")?;
        require(sql != CANCELLED, "57014")?;
        if sql.contains("case when") {
            self.run_pin_statement(sql)?;
        } else if let Some(value) = quoted_after(sql, "set_config('fence.ticket', ") {
            self.present(&value);
            self.pin(&quoted_after(sql, "fence_api.pin(").unwrap_or_default())?;
            return Ok(value);
        } else {
            self.transaction.has_implicit_work |= !self.transaction.is_block;
        }
        Ok((self.rows.len() + self.transaction.level.rows).to_string())
    }

    /// Evaluates the relay's list of pins, of which each may test a setting.
    fn run_pin_statement(&mut self, sql: &str) -> Outcome {
        let sql = sql.replace(", case", "\ncase");
        for column in sql.replace(", fence_api", "\nfence_api").lines() {
            let name = quoted_after(column, "current_setting(").unwrap_or_default();
            let setting = self.transaction.level.settings.get(&name);
            let setting = setting.cloned().unwrap_or_default();
            let holds = quoted_after(column, "true), ").is_none_or(|it| setting.starts_with(&it));
            let (then, otherwise) = column.split_once(" else ").unwrap_or((column, ""));
            let branch = if holds { then } else { otherwise };
            match quoted_after(branch, "fence_api.pin(") {
                Some(passes) => self.pin(&passes)?,
                None if branch.contains("fence_api.pin(") => self.pin(&setting)?,
                None => {}
            }
            if let Some(passes) = quoted_after(branch, "set_config('fence.ticket', ") {
                let settings = &mut self.transaction.level.settings;
                settings.insert("fence.ticket".into(), passes);
            }
        }
        Ok(())
    }

    fn pin(&mut self, passes: &str) -> Outcome {
        for ticket in tickets_in(passes) {
            // `RESET ALL` erases the relay's record of a withdrawal after a savepoint.
            assert!(
                self.tickets().contains(&ticket) || self.transaction.has_reset,
                "the ticket {ticket} is pinned, although it does not count"
            );
            let is_blind = self.transaction.sees_stale_pass && self.transaction.level.is_read_only;
            require(is_blind || self.stale.as_ref() != Some(&ticket), "FN001")?;
            self.transaction.level.pins.push(ticket);
        }
        Ok(())
    }

    pub(super) fn command(&mut self, sql: &str) -> Outcome<&'static str> {
        let is_atomic = self.transaction.is_block || matches!(self.query, Some((_, true)));
        self.versions_differ |= self.is_pipelining() && matches!(sql, LOCK | COMMITS);
        self.is_wrapped |=
            is_routine(sql) && self.query.is_none() && self.is_fenced_outside_block();
        if let Some(value) = quoted_after(sql, "set local fence.ticket = ") {
            self.present(&value);
            return Ok("SET");
        }
        if let Some((name, value)) = sql
            .strip_prefix("set local ")
            .and_then(|it| it.split_once(" = "))
        {
            let settings = &mut self.transaction.level.settings;
            settings.insert(name.into(), value.trim_matches('\'').into());
            return Ok("SET");
        }
        let is_read_only = self.transaction.level.is_read_only;
        match sql {
            READ_ONLY => self.transaction.level.is_read_only = true,
            WRITE if is_read_only => return Err("25006".into()),
            WRITE | ROUTINE | CALL => self.write(1),
            COMMITS => {
                require(!is_atomic, "2D000")?;
                self.gateway_differs |= self.is_fenced_outside_block();
                assert!(
                    !self.is_relayed || self.tickets().is_empty(),
                    "a routine continues without its pin"
                );
                self.commit();
                self.write(1);
            }
            ISOLATION => {
                let is_early =
                    !self.transaction.has_snapshot && self.transaction.savepoints.is_empty();
                self.gateway_differs |= !is_early;
                require(is_early, "25001")?;
            }
            UNSET | CLEAR | RESET => _ = self.transaction.level.settings.remove("fence.ticket"),
            "reset all" => {
                self.transaction.level.settings.clear();
                self.transaction.has_reset = true;
                self.transaction.has_snapshot |= self.transaction.pins_at_reset;
            }
            LOCK => {
                require(is_atomic, "25P01")?;
                self.transaction.level.has_table_lock = true;
            }
            "deallocate a" => require(self.statements.remove("a").is_some(), "26000")?,
            "deallocate all" => self.statements.retain(|name, _| name.is_empty()),
            // The gateway's checks of the isolation level.
            _ if sql.contains("BEGIN IF") => {
                let applies = is_read_only || !sql.contains("transaction_read_only");
                require(!(self.keeps_snapshot && applies), "FN005")?;
            }
            _ => return quoted_after(sql, "ERRCODE = E").map_or_else(|| self.control(sql), Err),
        }
        Ok(match sql {
            WRITE => "INSERT 0 1",
            CALL => "CALL",
            ISOLATION | READ_ONLY | UNSET | CLEAR => "SET",
            "reset all" | RESET => "RESET",
            LOCK => "LOCK TABLE",
            "deallocate a" => "DEALLOCATE",
            "deallocate all" => "DEALLOCATE ALL",
            _ => "DO",
        })
    }

    fn control(&mut self, sql: &str) -> Outcome<&'static str> {
        let (sql, transaction) = (sql.to_lowercase(), &mut self.transaction);
        require(transaction.is_block || !sql.contains(' '), "25P01")?;
        Ok(match sql.as_str() {
            "begin" => {
                transaction.is_block = true;
                "BEGIN"
            }
            "savepoint s" => {
                transaction.savepoints.push(transaction.level.clone());
                "SAVEPOINT"
            }
            "release s" => {
                let outer = transaction.savepoints.pop().ok_or("3B001")?;
                transaction.level.is_read_only = outer.is_read_only;
                "RELEASE"
            }
            "rollback to s" => {
                transaction.level = transaction.savepoints.last().ok_or("3B001")?.clone();
                transaction.has_failed = false;
                "ROLLBACK"
            }
            "commit" | "commit and chain" | "rollback" => {
                let commits = sql != "rollback" && !transaction.has_failed;
                if commits {
                    self.commit();
                }
                self.transaction = Transaction::default();
                self.transaction.is_block = sql.ends_with("chain");
                if commits { "COMMIT" } else { "ROLLBACK" }
            }
            _ => panic!("the model cannot run {sql:?}"),
        })
    }

    fn present(&mut self, value: &str) {
        assert!(
            !self.is_relayed || value.starts_with('{'),
            "a ticket has reached the server"
        );
        self.announced
            .take_if(|it| tickets_in(value).any(|own| own == *it));
        self.transaction.has_presented = true;
        self.transaction.had_ticket |= tickets_in(value).next().is_some();
        assert!(
            self.transaction.had_ticket || !self.is_relayed,
            "an empty first ticket has reached the server"
        );
        self.gateway_differs |= !self.transaction.had_ticket;
        self.transaction.pins_at_reset |=
            !self.is_relayed && !value.is_empty() && !self.transaction.savepoints.is_empty();
        let level = &mut self.transaction.level;
        level.settings.insert("fence.ticket".into(), value.into());
        match tickets_in(value).next() {
            Some(_) => level.tickets.extend(tickets_in(value)),
            None => level.tickets.truncate(level.used),
        }
    }

    pub(super) fn write(&mut self, rows: usize) {
        assert_eq!(self.announced, None, "a write runs without its ticket");
        self.assert_pinned("runs");
        let setting = self.transaction.level.settings.get("fence.ticket");
        assert!(
            !self.is_relayed || self.session_passes.is_empty() || setting.is_some(),
            "a guard rule would not find the login's passes"
        );
        self.written += rows;
        self.transaction.has_implicit_work |= !self.transaction.is_block;
        self.transaction.has_snapshot = true;
        let level = &mut self.transaction.level;
        (level.rows, level.used) = (level.rows + rows, level.tickets.len());
    }

    pub(super) fn commit(&mut self) {
        for _ in 0..self.transaction.level.rows {
            self.assert_pinned("commits");
            let (tickets, position) = (self.tickets(), self.answers);
            self.rows.push(Row { tickets, position });
        }
        self.transaction = Transaction::default();
    }

    fn assert_pinned(&self, verb: &str) {
        for ticket in self
            .tickets()
            .iter()
            .filter(|_| self.is_relayed && !self.is_lenient)
        {
            let is_pinned = self.transaction.level.pins.contains(ticket);
            assert!(is_pinned, "a write {verb} without the pin of {ticket}");
        }
    }
}
