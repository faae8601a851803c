//! Sends the check's queries, each with its own time limit, and batches the lookups in the catalog.

use gateway_core::net::query_timeout::in_time;
use gateway_core::net::topology::Call;
use gateway_core::net::upstream::CallError;
use mysql_async::{Params, Row};

use super::{Checked, Outcome};
use crate::limits::MYSQL_CHECK_BATCH_MAX;
use crate::wire::connection::{ask, ask_all, server_error};

impl Checked {
    pub(super) fn rows<'a>(
        &'a mut self,
        sql: &'a str,
        parameters: impl Into<Params>,
    ) -> Call<'a, Vec<Row>> {
        self.query(sql, parameters.into())
    }

    /// Returns `None` if the fence lacks the procedure, or the account may not call it.
    pub(super) async fn rows_if_installed(
        &mut self,
        sql: &str,
        parameters: impl Into<Params> + Send,
    ) -> Outcome<Option<Vec<Row>>> {
        match self.rows(sql, parameters).await {
            Err(CallError::NotInstalled { .. }) => Ok(None),
            rows => rows.map(Some),
        }
    }

    /// Returns the rows of a procedure for each list of arguments. `fence.look_at_many` must know
    /// the procedure.
    pub(super) async fn rows_of_each(
        &mut self,
        procedure: &str,
        requests: &[Vec<&str>],
    ) -> Outcome<Vec<Vec<Row>>> {
        let mut sets = Vec::new();
        for batch in requests.chunks(MYSQL_CHECK_BATCH_MAX) {
            sets.extend(self.batch(procedure, batch).await?);
        }
        Ok(sets)
    }

    async fn batch(&mut self, procedure: &str, requests: &[Vec<&str>]) -> Outcome<Vec<Vec<Row>>> {
        let parameters = Params::from((procedure, serde_json::json!(requests).to_string()));
        let query = Box::pin(async {
            let sets = ask_all(&mut self.conn, "call fence.look_at_many(?, ?)", parameters).await;
            sets.map_err(|error| server_error(&error))
        });
        let sets = in_time(&self.address, query).await?;
        // Results are matched by position, so a short answer would leave tables unchecked.
        if sets.len() != requests.len() {
            return Err(CallError::Failed(format!(
                "fence.look_at_many returned {} results for {} requests; drop that procedure, and \
                 run `gateway install`",
                sets.len(),
                requests.len()
            )));
        }
        Ok(sets)
    }

    fn query<'a>(&'a mut self, sql: &'a str, parameters: Params) -> Call<'a, Vec<Row>> {
        let conn = &mut self.conn;
        let query = Box::pin(async move {
            let rows = ask(conn, sql, parameters).await;
            rows.map_err(|error| server_error(&error))
        });
        Box::pin(in_time(&self.address, query))
    }
}
