//! Redis with replicas, Sentinel and hosted settings.
