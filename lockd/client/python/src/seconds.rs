//! Converts Python's seconds to a `Duration`.

use std::time::Duration;

use pyo3::prelude::*;

use crate::errors::InvalidArgument;

#[derive(Clone, Copy)]
pub(crate) struct Seconds(pub(crate) Duration);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Seconds> {
        let seconds: f64 = value.extract()?;
        let span = Duration::try_from_secs_f64(seconds);
        span.map(Seconds)
            .map_err(|error| InvalidArgument::new_err(format!("{seconds} seconds: {error}")))
    }
}
