//! Names the metrics that have a client identity as a label.

use std::fmt;

use lockd_core::node::metrics::{IdentityMetrics, Usage};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

#[derive(Debug)]
pub(super) struct ByIdentity(pub(super) Usage);

impl Collector for ByIdentity {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> fmt::Result {
        let mut family = |name, help, kind, value: fn(&IdentityMetrics) -> u64| {
            let mut family = out.encode_descriptor(name, help, None, kind)?;
            self.0.identities.iter().try_for_each(|row| {
                let labels = [("identity", row.identity.as_str())];
                let series = family.encode_family(&labels)?;
                match kind {
                    MetricType::Counter => ConstCounter::new(value(row)).encode(series),
                    _ => ConstGauge::new(value(row)).encode(series),
                }
            })
        };
        let (gauge, counter) = (MetricType::Gauge, MetricType::Counter);
        let help = "Estimated memory of an identity's sessions, locks and waits";
        family("identity_bytes", help, gauge, |it| it.bytes)?;
        let help = "Sessions of an identity";
        family("identity_sessions", help, gauge, |it| it.sessions)?;
        let help = "Connections of an identity to this node";
        family("identity_connections", help, gauge, |it| it.connections)?;
        let help = "Requests of an identity to this node, without renewals";
        family("identity_requests", help, counter, |it| it.requests)?;
        let help = "Requests and connections of an identity that this node refused";
        family("identity_refusals", help, counter, |it| it.refusals)?;

        let help = "Used part of a quota; requests or connections are refused at 1";
        let mut ratios = out.encode_descriptor("quota_usage_ratio", help, None, gauge)?;
        for used in &self.0.quotas {
            let labels = [("quota", used.quota.name()), ("identity", &used.identity)];
            ratios.encode_family(&labels)?.encode_gauge(&used.ratio)?;
        }
        Ok(())
    }
}
