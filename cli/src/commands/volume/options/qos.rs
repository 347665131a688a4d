//! A volume's limits on IOPS and bandwidth, in the volume verbs.

use std::time::Duration;

use clap::Args;
use jiff::{Span, SpanRelativeTo};
use proto_cluster::cluster::*;

use crate::failure::{Failure, Outcome};
use crate::{render, size};

/// Declares the flags. As in a [`QosChange`], 0 stands for `none`. Hyphens are allowed so that a
/// negative value gets the same advice as any other bad one.
macro_rules! flags {
    ($name:ident $(, $group:literal)?) => {
        #[derive(Debug, Args)]
        #[group(skip)]
        pub struct $name {
            /// Most reads and writes per second, or `none`
            #[arg(long, value_name = "N", value_parser = iops, allow_hyphen_values = true $(, group = $group)?)]
            iops_limit: Option<u64>,
            /// Most reads per second, or `none`
            #[arg(long, value_name = "N", value_parser = iops, allow_hyphen_values = true $(, group = $group)?)]
            read_iops_limit: Option<u64>,
            /// Most writes per second, or `none`
            #[arg(long, value_name = "N", value_parser = iops, allow_hyphen_values = true $(, group = $group)?)]
            write_iops_limit: Option<u64>,
            /// Most bytes read and written per second, such as 100MiB, or `none`; a request counts
            /// as at least 4KiB
            #[arg(long, value_name = "SIZE", value_parser = bandwidth, allow_hyphen_values = true $(, group = $group)?)]
            bandwidth_limit: Option<u64>,
            /// Most bytes read per second, or `none`
            #[arg(long, value_name = "SIZE", value_parser = bandwidth, allow_hyphen_values = true $(, group = $group)?)]
            read_bandwidth_limit: Option<u64>,
            /// Most bytes written per second, or `none`
            #[arg(long, value_name = "SIZE", value_parser = bandwidth, allow_hyphen_values = true $(, group = $group)?)]
            write_bandwidth_limit: Option<u64>,
            /// How long a rested volume may run at twice its limits, such as 30s, or `none`
            #[arg(long, value_name = "DURATION", value_parser = burst, allow_hyphen_values = true $(, group = $group)?)]
            burst: Option<u64>,
        }

        impl $name {
            fn change_of(&self, options: &QosOptions) -> Outcome<QosChange> {
                let rates = [
                    self.iops_limit,
                    self.read_iops_limit,
                    self.write_iops_limit,
                    self.bandwidth_limit,
                    self.read_bandwidth_limit,
                    self.write_bandwidth_limit,
                ];
                checked_change(options, rates, self.burst)
            }
        }
    };
}

flags!(Create);
flags!(Set, "setting");

impl Create {
    pub fn options(&self) -> Outcome<QosOptions> {
        let none = QosOptions::default();
        Ok(none.changed(&self.change_of(&none)?))
    }
}

impl Set {
    pub fn change(&self, volume: &VolumeInfo) -> Outcome<QosChange> {
        self.change_of(&volume.options.qos)
    }
}

/// `rates` are in the order of [`LimitKind::ALL`].
fn checked_change(
    options: &QosOptions,
    rates: [Option<u64>; 6],
    burst_ms: Option<u64>,
) -> Outcome<QosChange> {
    let limits = LimitKind::ALL
        .into_iter()
        .zip(rates)
        .filter_map(|(kind, rate)| Some((kind, rate?)))
        .collect();
    let change = QosChange { limits, burst_ms };
    let changed = options.changed(&change);
    if changed.burst_ms > 0 && changed.limits.is_empty() {
        return Err(
            Failure::usage("--burst applies to limits, and the volume would have none")
                .next("add --iops-limit or --bandwidth-limit"),
        );
    }
    Ok(change)
}

/// 0 for `none`, or else `value` if it is in `range`.
fn within(
    text: &str,
    value: Option<u64>,
    range: std::ops::RangeInclusive<u64>,
    forms: &str,
) -> Result<u64, String> {
    if text.trim().eq_ignore_ascii_case("none") {
        Ok(0)
    } else {
        value
            .filter(|value| range.contains(value))
            .ok_or_else(|| format!("expected {forms}, or `none`"))
    }
}

fn iops(text: &str) -> Result<u64, String> {
    let forms = "a whole number of requests per second from 1 to 100000000, such as 5000";
    within(
        text,
        text.trim().parse().ok(),
        LimitKind::Iops.range(),
        forms,
    )
}

fn bandwidth(text: &str) -> Result<u64, String> {
    let forms = "bytes per second from 4KiB to 1TiB with a unit (KiB, MiB, GiB, or KB, MB, GB), such as 100MiB";
    within(
        text,
        size::parse_rate(text).ok(),
        LimitKind::Bandwidth.range(),
        forms,
    )
}

fn burst(text: &str) -> Result<u64, String> {
    let duration = text
        .trim()
        .parse::<Span>()
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let milliseconds = duration
        .ok()
        .and_then(|duration| u64::try_from(duration.as_millis()).ok());
    within(
        text,
        milliseconds,
        100..=MAX_BURST_MS,
        "a time from 100ms to 24h in ms, s, m or h, such as 30s",
    )
}

/// The options in words, one line each.
pub fn describe(volume: &VolumeInfo) -> Vec<String> {
    let QosOptions { limits, burst_ms } = &volume.options.qos;
    let limit = |(kind, rate): (&LimitKind, &u64)| {
        if kind.is_bandwidth() {
            format!("{} is {}/s", kind.flag(), size::show(*rate))
        } else {
            format!("{} is {rate}", kind.flag())
        }
    };
    let mut lines: Vec<String> = limits.iter().map(limit).collect();
    if *burst_ms > 0 {
        lines.push(format!(
            "burst is {} at twice the limits",
            render::span(Duration::from_millis(*burst_ms))
        ));
    }
    if lines.is_empty() {
        lines.push("no limit on IOPS or bandwidth".into());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_parsed_and_none_removes_them() {
        assert_eq!(
            [iops("5000"), iops("none"), burst("1m30s"), burst("none")],
            [Ok(5_000), Ok(0), Ok(90_000), Ok(0)]
        );
        assert_eq!(
            [bandwidth("100MiB"), bandwidth("1.5G/s"), bandwidth("none")],
            [Ok(100 << 20), Ok(3 << 29), Ok(0)]
        );
    }

    #[test]
    fn bad_limits_are_refused_with_the_accepted_forms() {
        for text in [
            "0",
            "-5",
            "-5M",
            "-5s",
            "0s",
            "0MiB",
            "10XB",
            "1.5",
            "",
            "99999999999999999999",
            "2PiB",
            "25h",
        ] {
            for parsed in [iops(text), bandwidth(text), burst(text)] {
                assert!(
                    parsed.is_err_and(
                        |advice| advice.contains("such as") && advice.contains("`none`")
                    ),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn burst_needs_a_limit_and_ends_with_the_last_one() {
        let only_iops = |rate| [Some(rate), None, None, None, None, None];
        let none = QosOptions::default();
        assert!(checked_change(&none, [None; 6], Some(1_000)).is_err());
        let limited = none.changed(&checked_change(&none, only_iops(10), Some(1_000)).unwrap());
        assert_eq!(
            limited
                .changed(&checked_change(&limited, only_iops(20), None).unwrap())
                .burst_ms,
            1_000
        );
        assert_eq!(
            limited.changed(&checked_change(&limited, only_iops(0), None).unwrap()),
            none
        );
    }
}
