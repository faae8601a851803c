//! Records the variables and files that completed an administrator's URL. The command line does
//! not show them, so the error of a failed login has to.

use std::fmt;

/// Names of variables and files, never their values. Displays as the end of an error message.
#[derive(Debug, Default)]
pub struct Sources(Vec<String>);

impl Sources {
    pub fn of(source: &str) -> Sources {
        Sources(vec![source.to_owned()])
    }

    pub fn add(&mut self, source: impl Into<String>) {
        self.0.push(source.into());
    }
}

impl fmt::Display for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.is_empty() {
            true => Ok(()),
            false => write!(f, "; this login used {}", self.0.join(", ")),
        }
    }
}
