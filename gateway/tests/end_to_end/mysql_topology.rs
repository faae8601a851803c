//! MariaDB and MySQL with replicas, load balancers and hosted settings.
