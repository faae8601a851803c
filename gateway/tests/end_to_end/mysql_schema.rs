//! The MariaDB and MySQL guard while the schema changes.
