//! A client of any lock service. Code that uses it is compiled once instead of once per service,
//! and calls are still dispatched without an allocation.

use std::time::Duration;

use super::etcd::EtcdDriver;
use super::lockd::LockdDriver;
use super::mariadb::MariadbDriver;
use super::postgres::PostgresDriver;
use super::redis::RedisDriver;
use super::redlock::RedlockDriver;
use super::zookeeper::ZookeeperDriver;
use super::{Driver, DriverError, Guard, Released, Scope, Told, Want};

macro_rules! any_of {
    ($($service:ident($driver:ty)),* $(,)?) => {
        /// A client of any supported lock service.
        pub enum AnyDriver {
            $(#[doc = concat!("Of ", stringify!($service), ".")] $service($driver),)*
        }

        /// A lock held by an [`AnyDriver`].
        pub enum AnyGuard {
            $(
                #[doc = concat!("Of ", stringify!($service), ".")]
                $service(<$driver as Driver>::Guard),
            )*
        }

        $(impl From<$driver> for AnyDriver {
            fn from(driver: $driver) -> AnyDriver {
                AnyDriver::$service(driver)
            }
        })*

        impl Driver for AnyDriver {
            type Guard = AnyGuard;

            fn renewals_per_ttl(&self) -> f64 {
                match self {
                    $(AnyDriver::$service(driver) => driver.renewals_per_ttl(),)*
                }
            }

            async fn acquire(&mut self, lock: &str) -> Result<AnyGuard, DriverError> {
                match self {
                    $(AnyDriver::$service(driver) => {
                        driver.acquire(lock).await.map(AnyGuard::$service)
                    })*
                }
            }

            async fn take(&mut self, want: Want<'_>) -> Result<AnyGuard, DriverError> {
                match self {
                    $(AnyDriver::$service(driver) => {
                        driver.take(want).await.map(AnyGuard::$service)
                    })*
                }
            }

            async fn release(&mut self, guard: AnyGuard) -> Result<Released, DriverError> {
                match (self, guard) {
                    $((AnyDriver::$service(driver), AnyGuard::$service(guard)) => {
                        driver.release(guard).await
                    })*
                    _ => Err(DriverError::new("cannot release another service's lock")),
                }
            }

            async fn watch(
                &mut self,
                scope: Scope,
                name: &str,
                told: impl FnMut(Told),
            ) -> DriverError {
                match self {
                    $(AnyDriver::$service(driver) => driver.watch(scope, name, told).await,)*
                }
            }

            async fn close(self) {
                match self {
                    $(AnyDriver::$service(driver) => driver.close().await,)*
                }
            }
        }

        impl AnyGuard {
            fn inner(&self) -> &dyn Guard {
                match self {
                    $(AnyGuard::$service(guard) => guard,)*
                }
            }
        }
    };
}

any_of! {
    Lockd(LockdDriver),
    Etcd(EtcdDriver),
    Zookeeper(ZookeeperDriver),
    Redlock(RedlockDriver),
    Redis(RedisDriver),
    Postgres(PostgresDriver),
    Mariadb(MariadbDriver),
}

impl Guard for AnyGuard {
    fn token(&self) -> Option<u64> {
        self.inner().token()
    }

    fn token_of(&self, lock: usize) -> Option<u64> {
        self.inner().token_of(lock)
    }

    fn slot(&self) -> usize {
        self.inner().slot()
    }

    fn valid_for(&self) -> Duration {
        self.inner().valid_for()
    }

    fn ticket(&self) -> Option<String> {
        self.inner().ticket()
    }
}
