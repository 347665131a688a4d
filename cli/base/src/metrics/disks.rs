//! The metrics of the physical disks under a node's pools.

use proto_cluster::disk_health::DiskHealth;

use super::page::{Labels, Page, Value};

pub(super) fn add(page: &mut Page, labels: &Labels, disks: &[DiskHealth]) {
    for disk in disks {
        let labels = &labels
            .and("pool", &disk.pool)
            .and("device", &disk.device)
            .and("serial", &disk.serial);
        page.gauge(
            "disk_smart_readable",
            "1 if smartctl reports the disk's health.",
            labels,
            disk.has_smart,
        );
        if let Some(percent) = disk.used_percent {
            let used = Value::Real(percent as f64 / 100.0);
            page.gauge(
                "disk_endurance_used_ratio",
                "The share of its rated endurance that is used.",
                labels,
                used,
            );
        }
        if let Some(errors) = disk.uncorrected_errors {
            page.counter(
                "disk_uncorrected_errors_total",
                "The errors in the disk's life that it could not correct.",
                labels,
                errors,
            );
        }
        if let Some(celsius) = disk.celsius {
            page.gauge(
                "disk_temperature_celsius",
                "The disk's temperature.",
                labels,
                Value::Real(celsius as f64),
            );
        }
        for code in &disk.findings {
            page.gauge(
                "disk_finding",
                "1 for each finding about the disk, with its code.",
                &labels.and("code", code),
                1,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::ReasonCode;

    use super::*;

    #[test]
    fn a_finding_is_a_series_with_its_code_and_the_serial_number() {
        let disk = DiskHealth {
            pool: "ssd.1".into(),
            device: "/dev/sdc".into(),
            serial: "Z1".into(),
            has_smart: true,
            used_percent: Some(95),
            findings: vec![ReasonCode::DiskWorn],
            ..DiskHealth::default()
        };
        let mut page = Page::new("dev");
        add(&mut page, &Labels::default(), &[disk]);
        let text = page.render();
        let series = text
            .lines()
            .find(|line| line.starts_with("md99_disk_finding{"))
            .unwrap();
        assert!(
            series.contains(r#"serial="Z1""#) && series.contains(r#"code="disk-worn""#),
            "{series}"
        );
    }
}
