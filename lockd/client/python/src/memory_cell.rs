//! A cell in memory for `lockd.testing`: the test kit, with a clock that follows real time.

use std::sync::{Arc, Weak};
use std::time::Duration;

use lockd_testkit::{KitError, TestCell};
use pyo3::prelude::*;
use tokio::runtime::Handle;

use crate::config::Settings;
use crate::connected::Connected;
use crate::connector::Connector;
use crate::errors::Exception;
use crate::operation::Operation;
use crate::process::ProcessLocal;

/// The in-memory cell's clock advances in steps of this length.
const TICK: Duration = Duration::from_millis(10);

/// An in-memory cell for tests, which stops when this object is dropped.
#[pyclass(frozen)]
pub(crate) struct MemoryCell(ProcessLocal<(Arc<TestCell>, Handle)>);

#[pymethods]
impl MemoryCell {
    /// Starts a cell and elects its leader, which involves no I/O and no real time.
    #[new]
    fn start() -> Result<MemoryCell, Exception> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().build().map_err(PyErr::from)?;
        let cell = Arc::new(runtime.block_on(TestCell::start())?);
        let (clock, handle) = (keep_time(Arc::downgrade(&cell)), runtime.handle().clone());
        let thread = std::thread::Builder::new().name("lockd-test-clock".to_owned());
        let started = thread.spawn(move || runtime.block_on(clock));
        started.map_err(PyErr::from)?;
        Ok(MemoryCell(ProcessLocal::new((cell, handle))))
    }

    fn connect(
        &self,
        connector: &Connector,
        settings: &Settings,
        program: String,
    ) -> Result<Operation, Exception> {
        let (cell, runtime) = self.0.get()?.clone();
        let settings = settings.clone();
        connector.join(Some(runtime.clone()), async move {
            let client = cell.client_with(|builder| settings.apply(builder, program));
            let client = client.await?.client();
            Ok(Connected { client, runtime })
        })
    }

    /// Takes a lock from its holders at once.
    fn break_lock(&self, name: String, reason: String) -> Result<Operation, Exception> {
        let (cell, runtime) = self.0.get()?.clone();
        Ok(Operation::new(Some(runtime), async move {
            let operator = cell.client().await?;
            let broken = operator.break_lock(name, &reason, true).await;
            broken.map_err(KitError::from)?;
            Ok(None::<bool>)
        }))
    }
}

/// Advances the in-memory cell's clock by ticks rather than by elapsed time, so that no lease ends
/// while a debugger has stopped the process.
async fn keep_time(cell: Weak<TestCell>) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(cell) = cell.upgrade() else { return };
        cell.advance(TICK).await;
    }
}
