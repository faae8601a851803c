//! PostgreSQL with several hosts, failovers and load balancers.
