//! Has a server save its users to a file. They are only in its memory otherwise, so a restart would
//! undo `install` or `uninstall`.

use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::findings::Finding;

use crate::wire::link::{Link, field};
use crate::wire::resp::Value;

/// The file in which a server keeps its users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UserFile {
    Acl,
    Configuration,
    None,
    /// The server does not answer `CONFIG GET`.
    Unknown,
}

/// The result of an attempt to save the users.
pub(crate) struct Saving {
    pub(crate) file: UserFile,
    /// The reason why the users are not saved.
    pub(crate) failure: Option<String>,
}

impl UserFile {
    pub(crate) async fn find(link: &mut Link) -> Result<UserFile, CallError> {
        match link.setting("aclfile").await?.as_deref() {
            None => return Ok(UserFile::Unknown),
            Some("") => {}
            Some(_) => return Ok(UserFile::Acl),
        }
        let info = link.ask(&["INFO", "server"]).await?;
        Ok(
            match field(info.text().unwrap_or_default(), "config_file") {
                Some("") | None => UserFile::None,
                Some(_) => UserFile::Configuration,
            },
        )
    }

    /// Returns the steps with which an operator saves the users.
    pub(crate) fn how_to_save(self) -> &'static str {
        match self {
            UserFile::Acl => "run `ACL SAVE` as an administrator",
            UserFile::Configuration => "run `CONFIG REWRITE` as an administrator",
            UserFile::None => {
                "start the server with an `aclfile` or a configuration file, and run `gateway \
                 install` again; or run it after each start"
            }
            UserFile::Unknown => "set `aclfile`, and run `ACL SAVE` as an administrator",
        }
    }
}

/// Saves the users. A refusal by the server is no error, because the users are in effect anyway.
pub(crate) async fn save(link: &mut Link) -> Result<Saving, CallError> {
    let file = UserFile::find(link).await?;
    let reply = match file {
        UserFile::Acl | UserFile::Unknown => link.try_ask(&["ACL", "SAVE"]).await?,
        UserFile::Configuration => link.try_ask(&["CONFIG", "REWRITE"]).await?,
        UserFile::None => Value::Error("the server has no file for them".into()),
    };
    let failure = match reply {
        Value::Error(reason) => Some(reason),
        _ => None,
    };
    Ok(Saving { file, failure })
}

impl Saving {
    /// Returns the note for the operator, if anything is left to do.
    pub(crate) fn note(&self) -> Option<Finding> {
        let (what, remedy) = match (&self.failure, self.file) {
            (Some(reason), file) => (
                format!("the users are not saved ({reason}), so a restart undoes this change"),
                file.how_to_save(),
            ),
            // The server does not tell where a user was defined.
            (None, UserFile::Configuration) => (
                "`CONFIG REWRITE` has saved all users in the server's configuration file, and the \
                 server does not start if a user is defined twice"
                    .into(),
                "remove any `user` from the server's command line and from included files",
            ),
            (None, _) => return None,
        };
        Some(Finding::note(what, Some(remedy.into())))
    }
}
