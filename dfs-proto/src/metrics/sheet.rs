//! Figures that are read when the page is requested.

use std::fmt;

use prometheus_client::{
    collector::Collector,
    encoding::{
        DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, EncodeLabelSet, EncodeMetric as _,
        MetricEncoder, NoLabelSet,
    },
    metrics::{MetricType, histogram::Histogram},
    registry::Registry,
};

/// Receives the current figures of a process.
pub struct Sheet<'a> {
    encoder: DescriptorEncoder<'a>,
    /// The first error, so that the callers need not handle each.
    result: fmt::Result,
}

/// Makes `write` report its figures whenever the page is requested. It must be fast, whatever the cluster stores.
pub fn figures(registry: &mut Registry, write: impl Fn(&mut Sheet<'_>) + Send + Sync + 'static) {
    registry.register_collector(Box::new(Figures(write)));
}

struct Figures<F>(F);

impl<F> fmt::Debug for Figures<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Figures")
    }
}

impl<F: Fn(&mut Sheet<'_>) + Send + Sync + 'static> Collector for Figures<F> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut sheet = Sheet {
            encoder,
            result: Ok(()),
        };
        (self.0)(&mut sheet);
        sheet.result
    }
}

impl Sheet<'_> {
    /// A value that goes up and down.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) {
        self.write(name, help, MetricType::Gauge, |mut encoder| {
            encoder.encode_gauge(&value)
        });
    }

    /// The same for several things, which the labels tell apart.
    pub fn gauges<L: EncodeLabelSet, V: EncodeGaugeValue>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, V)>,
    ) {
        self.write(name, help, MetricType::Gauge, |mut encoder| {
            values.into_iter().try_for_each(|(labels, value)| {
                encoder.encode_family(&labels)?.encode_gauge(&value)
            })
        });
    }

    /// A value that only grows while the process runs. `_total` is added to `name`.
    pub fn counter(&mut self, name: &str, help: &str, value: impl EncodeCounterValue) {
        self.write(name, help, MetricType::Counter, |mut encoder| {
            encoder.encode_counter::<NoLabelSet, _, f64>(&value, None)
        });
    }

    /// Latencies of several things, which the labels tell apart.
    pub fn histograms<'h, L: EncodeLabelSet>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, &'h Histogram)>,
    ) {
        self.write(name, help, MetricType::Histogram, |mut encoder| {
            values
                .into_iter()
                .try_for_each(|(labels, value)| value.encode(encoder.encode_family(&labels)?))
        });
    }

    fn write(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        f: impl FnOnce(MetricEncoder<'_>) -> fmt::Result,
    ) {
        let written = self
            .encoder
            .encode_descriptor(name, help, None, kind)
            .and_then(f);
        self.result = self.result.and(written);
    }
}
