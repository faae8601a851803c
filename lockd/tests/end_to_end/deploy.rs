//! Installations with `lockd setup`, systemd, Kubernetes and Helm.

mod helm;
mod kubernetes;
mod setup;
mod units;
