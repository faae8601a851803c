//! Tickets for one transaction, in MariaDB and MySQL.
