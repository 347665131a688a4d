//! Collects the series of one scrape, and writes them in Prometheus's text format.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use proto_cluster::stats::Histogram;

/// The labels of a series, besides `cluster`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Labels(Vec<(&'static str, String)>);

impl Labels {
    pub fn and(&self, key: &'static str, value: impl ToString) -> Self {
        Self([&self.0[..], &[(key, value.to_string())]].concat())
    }
}

/// The value of a series.
#[derive(Debug)]
pub(super) enum Value {
    Whole(u64),
    Real(f64),
    /// Each bucket has its upper bound and its own count.
    Histogram {
        sum: f64,
        count: u64,
        buckets: Vec<(f64, u64)>,
    },
}

impl From<u64> for Value {
    fn from(value: u64) -> Self {
        Self::Whole(value)
    }
}
impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Whole(value.into())
    }
}

/// Microseconds as seconds.
pub(super) fn seconds(us: u64) -> Value {
    Value::Real(us as f64 / 1e6)
}

/// The buckets that a histogram is published with.
pub(super) struct Scale {
    /// The upper bounds are the powers of two with these exponents.
    exponents: Option<RangeInclusive<usize>>,
    /// Recorded units in one published unit.
    divisor: f64,
}

impl Scale {
    /// From 16 µs to 17 s.
    pub const LATENCY: Self = Self {
        exponents: Some(4..=24),
        divisor: 1e6,
    };
    /// Only the sum and the count, where there are too many series for buckets.
    pub const MEAN_LATENCY: Self = Self {
        exponents: None,
        divisor: 1e6,
    };
    /// From 512 bytes to 8 MiB.
    pub const SIZE: Self = Self {
        exponents: Some(9..=23),
        divisor: 1.0,
    };
}

#[derive(Debug)]
struct Family {
    help: &'static str,
    kind: MetricType,
    series: BTreeMap<Labels, Value>,
}

/// The series of one scrape. Names are given without the prefix `md99_`.
#[derive(Debug)]
pub(super) struct Page {
    cluster: String,
    families: BTreeMap<String, Family>,
}

impl Page {
    pub fn new(cluster: &str) -> Self {
        Self {
            cluster: cluster.into(),
            families: BTreeMap::new(),
        }
    }

    pub fn gauge(
        &mut self,
        name: &str,
        help: &'static str,
        labels: &Labels,
        value: impl Into<Value>,
    ) {
        self.add(name, help, MetricType::Gauge, labels, value.into());
    }

    /// `name` ends in `_total`.
    pub fn counter(
        &mut self,
        name: &str,
        help: &'static str,
        labels: &Labels,
        value: impl Into<Value>,
    ) {
        self.add(name, help, MetricType::Counter, labels, value.into());
    }

    pub fn histogram(
        &mut self,
        name: &str,
        help: &'static str,
        labels: &Labels,
        values: &Histogram,
        scale: &Scale,
    ) {
        let bound = |exponent: usize| {
            (
                (1_u64 << exponent) as f64 / scale.divisor,
                values.up_to(exponent),
            )
        };
        let count = values.count();
        let mut below = 0;
        let cumulative = scale
            .exponents
            .clone()
            .into_iter()
            .flatten()
            .map(bound)
            .chain([(f64::INFINITY, count)]);
        let buckets = cumulative
            .map(|(bound, up_to)| (bound, up_to - std::mem::replace(&mut below, up_to)))
            .collect();
        let value = Value::Histogram {
            sum: values.sum as f64 / scale.divisor,
            count,
            buckets,
        };
        self.add(name, help, MetricType::Histogram, labels, value);
    }

    fn add(
        &mut self,
        name: &str,
        help: &'static str,
        kind: MetricType,
        labels: &Labels,
        value: Value,
    ) {
        let family = self.families.entry(name.into()).or_insert_with(|| Family {
            help,
            kind,
            series: BTreeMap::new(),
        });
        family
            .series
            .insert(labels.and("cluster", &self.cluster), value);
    }

    /// Version 0.0.4 of the text format, which every Prometheus and `promtool` reads.
    pub fn render(self) -> String {
        let mut registry = Registry::with_prefix("md99");
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        text::encode_registry(&mut text, &registry).expect("a string takes any text");
        text
    }
}

impl Collector for Page {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for (name, family) in &self.families {
            let mut encoder = encoder.encode_descriptor(name, family.help, None, family.kind)?;
            for (labels, value) in &family.series {
                let mut series = encoder.encode_family(&labels.0)?;
                // A counter is written like a gauge. Unlike OpenMetrics, this format has `_total`
                // in the family's name.
                match value {
                    Value::Whole(value) => {
                        series.encode_gauge(&i64::try_from(*value).unwrap_or(i64::MAX))?
                    }
                    Value::Real(value) => series.encode_gauge(value)?,
                    Value::Histogram {
                        sum,
                        count,
                        buckets,
                    } => {
                        series.encode_histogram::<NoLabelSet>(*sum, *count, buckets, None)?;
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::stats::Buckets;

    use super::*;

    #[test]
    fn labels_are_escaped_and_buckets_are_cumulative() {
        let mut page = Page::new("a\"b\n");
        let mut sizes = Buckets::default();
        for size in [1, 512, 4096, 1 << 30] {
            sizes.record(size);
        }
        page.histogram(
            "size_bytes",
            "Sizes.",
            &Labels::default(),
            &sizes.sample(),
            &Scale::SIZE,
        );
        page.counter("reads_total", "Reads.", &Labels::default(), 7);
        let text = page.render();
        assert!(
            text.contains(
                "# TYPE md99_reads_total counter\nmd99_reads_total{cluster=\"a\\\"b\\n\"} 7\n"
            ),
            "{text}"
        );
        let count = |bound| {
            text.lines()
                .find(|line| line.contains(bound))
                .and_then(|line| line.rsplit(' ').next())
        };
        assert_eq!(
            ["\"512.0\"", "\"4096.0\"", "\"8388608.0\"", "+Inf"].map(count),
            ["2", "3", "3", "4"].map(Some)
        );
    }
}
