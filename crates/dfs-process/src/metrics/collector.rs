//! Metrics that are read at scrape time.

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

/// Encodes the current values of a collector's metrics.
pub struct MetricWriter<'a> {
    encoder: DescriptorEncoder<'a>,
    /// The first error, so that collectors need not check each call.
    result: fmt::Result,
}

/// Registers `write` to be called on every scrape. Its cost must not grow with the amount of stored
/// data.
pub fn register_collector(
    registry: &mut Registry,
    write: impl Fn(&mut MetricWriter<'_>) + Send + Sync + 'static,
) {
    registry.register_collector(Box::new(FnCollector(write)));
}

struct FnCollector<F>(F);

impl<F> fmt::Debug for FnCollector<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FnCollector")
    }
}

impl<F: Fn(&mut MetricWriter<'_>) + Send + Sync + 'static> Collector for FnCollector<F> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut writer = MetricWriter {
            encoder,
            result: Ok(()),
        };
        (self.0)(&mut writer);
        writer.result
    }
}

impl MetricWriter<'_> {
    /// Writes a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) {
        self.write(name, help, MetricType::Gauge, |mut encoder| {
            encoder.encode_gauge(&value)
        });
    }

    /// Writes a family of gauges.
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

    /// Writes a counter. `_total` is appended to `name`.
    pub fn counter(&mut self, name: &str, help: &str, value: impl EncodeCounterValue) {
        self.write(name, help, MetricType::Counter, |mut encoder| {
            encoder.encode_counter::<NoLabelSet, _, f64>(&value, None)
        });
    }

    /// Writes a family of counters. `_total` is appended to `name`.
    pub fn counters<L: EncodeLabelSet, V: EncodeCounterValue>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, V)>,
    ) {
        self.write(name, help, MetricType::Counter, |mut encoder| {
            values.into_iter().try_for_each(|(labels, value)| {
                let mut encoder = encoder.encode_family(&labels)?;
                encoder.encode_counter::<NoLabelSet, _, f64>(&value, None)
            })
        });
    }

    /// Writes a family of histograms.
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
