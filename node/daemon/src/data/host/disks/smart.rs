//! Runs `smartctl --json` with a time limit, and judges its output for SATA, SAS and NVMe disks.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

/// A `smartctl` that runs for longer is killed.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Longer output is cut off, and is then invalid.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// Most characters that are kept of a text from the disk.
const MAX_TEXT_CHARS: usize = 64;
/// A disk is worn once it has used this much of its rated endurance.
const WORN_PERCENT: u64 = 90;
/// A disk is worn once it has remapped this many sectors. Many sound disks have a few.
const WORN_REMAPPED_SECTORS: u64 = 100;
/// The bits of NVMe's Critical Warning, from bit 0 (NVM Express Base Specification, SMART / Health
/// Information).
const NVME_WARNINGS: [&str; 5] = [
    "its spare blocks are running out",
    "its temperature is out of range",
    "its reliability is degraded",
    "it has become read-only",
    "its power-loss protection has failed",
];
/// That bit of the Critical Warning calls for cooling, and not for a new disk.
const NVME_TEMPERATURE: u64 = 1 << 1;
/// The bits of `smartctl`'s exit status for a device that cannot be opened, and for a command that
/// failed.
const EXIT_UNANSWERED: u64 = 0b110;
/// WD's and SanDisk's Media_Wearout_Indicator has this number, and counts up from 0.
const ATA_WEAR_COUNTING_UP: u64 = 230;
/// The ATA attributes whose normalised value is the percentage of endurance that is left. Their
/// numbers vary by vendor.
const ATA_LIFE_LEFT: [&str; 4] = [
    "Wear_Leveling_Count",
    "Media_Wearout_Indicator",
    "SSD_Life_Left",
    "Percent_Lifetime_Remain",
];

/// What a disk says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Smart {
    pub serial: Option<String>,
    /// Why it is failing.
    pub failure: Option<String>,
    /// Why it is worn.
    pub wear: Option<String>,
    /// The part of its rated endurance that it has used. It can exceed 100.
    pub used_percent: Option<u64>,
    pub has_temperature_warning: bool,
}

/// Why a disk's health is unknown, although `smartctl` is installed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unread {
    #[error("smartctl does not finish in time")]
    Slow,
    #[error("smartctl prints no valid report; version 7.0 or later is needed")]
    Invalid,
    #[error(
        "smartctl gets no data from it; the node needs root, with CAP_SYS_RAWIO and CAP_SYS_ADMIN"
    )]
    Denied,
    #[error("it no longer answers smartctl")]
    Unanswered,
    #[error("smartctl cannot be run: {0}")]
    NotRun(String),
}

/// `None` if there is nothing to read: the disk has no SMART or sleeps, or `smartctl` is not
/// installed.
pub(super) type Reading = Result<Option<Smart>, Unread>;

/// Reads one disk.
#[derive(Debug, Default)]
pub(super) struct Reader {
    /// A process that was killed. A hung disk can keep it alive, and gets no further one meanwhile.
    killed: Option<Child>,
}

impl Reader {
    pub(super) async fn read(&mut self, device: &str) -> Reading {
        let mut command = Command::new("smartctl");
        command.args([
            "--json",
            "--info",
            "--health",
            "--attributes",
            "--nocheck=standby,0",
            device,
        ]);
        match self.run(command, TIMEOUT).await {
            // A development cluster is not expected to read its host's disks.
            Err(Unread::Denied) if !rustix::process::geteuid().is_root() => Ok(None),
            reading => reading,
        }
    }

    async fn run(&mut self, mut command: Command, timeout: Duration) -> Reading {
        if self
            .killed
            .as_mut()
            .is_some_and(|child| matches!(child.try_wait(), Ok(None)))
        {
            return Err(Unread::Slow);
        }
        command
            .env("LC_ALL", "C")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true);
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Unread::NotRun(error.to_string())),
        };
        let mut output = Vec::new();
        // The exit status is a set of flags that the report repeats.
        let finish = async {
            if let Some(stdout) = child.stdout.take() {
                stdout
                    .take(MAX_OUTPUT_BYTES)
                    .read_to_end(&mut output)
                    .await?;
            }
            child.wait().await
        };
        let finished = tokio::time::timeout(timeout, finish).await;
        match finished {
            Ok(Ok(_)) => parse(&output),
            Ok(Err(error)) => Err(Unread::NotRun(error.to_string())),
            Err(_) => {
                let _ = child.start_kill();
                self.killed = Some(child);
                Err(Unread::Slow)
            }
        }
    }
}

/// A text from a disk, fit for one line of a finding.
pub(super) fn plain(text: &str) -> String {
    proto_base::text::printable(text.trim())
        .chars()
        .take(MAX_TEXT_CHARS)
        .collect()
}

fn parse(output: &[u8]) -> Reading {
    let report: Value = serde_json::from_slice(output).map_err(|_| Unread::Invalid)?;
    if !report["smartctl"].is_object() {
        return Err(Unread::Invalid);
    }
    let serial = report["serial_number"]
        .as_str()
        .map(plain)
        .filter(|serial| !serial.is_empty());
    let has_passed = match &report["smart_status"]["passed"] {
        Value::Bool(has_passed) => *has_passed,
        // Some controllers pass on the attributes, but not the verdict.
        Value::Null if attributes(&report).next().is_some() => true,
        Value::Null if is_denied(&report) => return Err(Unread::Denied),
        Value::Null
            if report["smartctl"]["exit_status"].as_u64().unwrap_or(0) & EXIT_UNANSWERED != 0 =>
        {
            return Err(Unread::Unanswered);
        }
        Value::Null => return Ok(None),
        _ => return Err(Unread::Invalid),
    };
    let used_percent = used_percent(&report);
    Ok(Some(Smart {
        serial,
        failure: failure(&report, has_passed),
        wear: wear(&report, used_percent),
        used_percent,
        has_temperature_warning: critical_warning(&report) & NVME_TEMPERATURE != 0,
    }))
}

fn critical_warning(report: &Value) -> u64 {
    report["nvme_smart_health_information_log"]["critical_warning"]
        .as_u64()
        .unwrap_or(0)
}

/// Without CAP_SYS_RAWIO, `smartctl` opens the device and then says nothing, not even why.
fn is_denied(report: &Value) -> bool {
    let Some(messages) = report["smartctl"]["messages"].as_array() else {
        return ["model_name", "scsi_model_name", "serial_number"]
            .iter()
            .all(|key| report[*key].is_null());
    };
    let mut texts = messages
        .iter()
        .filter_map(|message| message["string"].as_str());
    texts.any(|text| text.contains("Permission denied") || text.contains("Operation not permitted"))
}

fn attributes(report: &Value) -> impl Iterator<Item = &Value> {
    report["ata_smart_attributes"]["table"]
        .as_array()
        .into_iter()
        .flatten()
}

fn failure(report: &Value, has_passed: bool) -> Option<String> {
    let warning = critical_warning(report);
    if warning == NVME_TEMPERATURE {
        return None;
    }
    if let Some(cause) = NVME_WARNINGS.get((warning & !NVME_TEMPERATURE).trailing_zeros() as usize)
    {
        return Some((*cause).to_owned());
    }
    let has_failed = |attribute: &&Value| {
        attribute["when_failed"] == "now" && attribute["flags"]["prefailure"] == true
    };
    if let Some(attribute) = attributes(report).find(has_failed) {
        let name = plain(attribute["name"].as_str().unwrap_or("?"));
        return Some(format!("its attribute {name} has reached its threshold"));
    }
    let cause = report["smart_status"]["scsi"]["ie_string"].as_str();
    (!has_passed).then(|| cause.map_or_else(|| "its own health check fails".to_owned(), plain))
}

fn used_percent(report: &Value) -> Option<u64> {
    let nvme = report["nvme_smart_health_information_log"]["percentage_used"].as_u64();
    let counting_down = attributes(report)
        .filter(|attribute| attribute["id"].as_u64() != Some(ATA_WEAR_COUNTING_UP));
    let mut life = counting_down
        .filter(|attribute| ATA_LIFE_LEFT.iter().any(|name| attribute["name"] == *name));
    // Some disks that do not count give 0.
    let ata = life.find_map(|attribute| {
        attribute["value"]
            .as_u64()
            .filter(|left| (1..=100).contains(left))
    });
    nvme.or(report["scsi_percentage_used_endurance_indicator"].as_u64())
        .or(ata.map(|left| 100 - left))
}

fn wear(report: &Value, used_percent: Option<u64>) -> Option<String> {
    // Some vendors keep other counters in the upper bytes of a raw value.
    let count = |name: &str| {
        let attribute = attributes(report).find(|attribute| attribute["name"] == name)?;
        Some(attribute["raw"]["value"].as_u64()? & 0xffff)
    };
    let remapped = count("Reallocated_Sector_Ct")
        .or(report["scsi_grown_defect_list"].as_u64())
        .unwrap_or(0);
    if count("Current_Pending_Sector").is_some_and(|sectors| sectors > 0) {
        Some("it has unreadable sectors".to_owned())
    } else if remapped >= WORN_REMAPPED_SECTORS {
        Some(format!(
            "it has remapped at least {WORN_REMAPPED_SECTORS} sectors"
        ))
    } else {
        let used = used_percent.filter(|used| *used >= WORN_PERCENT)?;
        Some(format!("it has used {used} % of its rated endurance"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    // The output of smartctl 7.3 for qemu's disks.
    const SATA: &str = include_str!("reports/qemu-sata.json");
    const NVME: &str = include_str!("reports/qemu-nvme.json");
    const VIRTIO: &str = include_str!("reports/qemu-virtio.json");
    const WITHOUT_RAWIO: &str = include_str!("reports/qemu-sata-without-rawio.json");

    /// The verdict on a report in which one value was replaced.
    fn verdict(report: &str, pointer: &str, value: Value) -> String {
        let mut report: Value = serde_json::from_str(report).unwrap();
        *report.pointer_mut(pointer).unwrap() = value;
        let Smart { failure, wear, .. } = parse(report.to_string().as_bytes()).unwrap().unwrap();
        match (failure, wear) {
            (Some(failure), _) => format!("failing: {failure}"),
            (None, Some(wear)) => format!("worn: {wear}"),
            (None, None) => "sound".to_owned(),
        }
    }

    #[test]
    fn qemus_disks_are_sound() {
        let sound = |serial: &str| Smart {
            serial: Some(serial.into()),
            ..Smart::default()
        };
        assert_eq!(parse(SATA.as_bytes()), Ok(Some(sound("sata"))));
        assert_eq!(
            parse(NVME.as_bytes()),
            Ok(Some(Smart {
                used_percent: Some(0),
                ..sound("nvme")
            }))
        );
        assert_eq!(parse(VIRTIO.as_bytes()), Ok(None));
        assert_eq!(parse(WITHOUT_RAWIO.as_bytes()), Err(Unread::Denied));
    }

    #[test]
    fn each_kind_of_disk_can_be_failing_or_worn() {
        let sas = r#"{"smartctl": {}, "smart_status": {"passed": true}, "scsi_grown_defect_list": 3,
            "scsi_percentage_used_endurance_indicator": 5}"#;
        let predicted = json!({"passed": false, "scsi": {"ie_string": "FAILURE PREDICTION\nTHRESHOLD EXCEEDED"}});
        let first = "/ata_smart_attributes/table/0";
        let log = "/nvme_smart_health_information_log";
        let attribute = |name: &str, value: u64, raw: u64| json!({"name": name, "value": value, "raw": {"value": raw}});
        for (report, pointer, value, expected) in [
            (
                SATA,
                "/smart_status/passed",
                json!(false),
                "failing: its own health check fails",
            ),
            (
                SATA,
                "/ata_smart_attributes/table/0/when_failed",
                json!("now"),
                "failing: its attribute Raw_Read",
            ),
            (
                SATA,
                "/ata_smart_attributes/table/0/when_failed",
                json!("past"),
                "sound",
            ),
            (
                SATA,
                first,
                attribute("Current_Pending_Sector", 100, 1),
                "worn: it has unreadable sectors",
            ),
            (
                SATA,
                first,
                attribute("Reallocated_Sector_Ct", 100, 100),
                "worn: it has remapped",
            ),
            (
                SATA,
                first,
                attribute("Reallocated_Sector_Ct", 100, 0x7_0000_0008),
                "sound",
            ),
            (
                SATA,
                first,
                attribute("Wear_Leveling_Count", 4, 2900),
                "worn: it has used 96 %",
            ),
            (
                NVME,
                log,
                json!({"critical_warning": 4}),
                "failing: its reliability is degraded",
            ),
            (
                SATA,
                first,
                attribute("Wear_Leveling_Count", 1, 2981),
                "worn: it has used 99 %",
            ),
            (SATA, first, attribute("SSD_Life_Left", 0, 0), "sound"),
            (
                SATA,
                first,
                attribute("Seek_Error_Rate", 78, 66_939_600),
                "sound",
            ),
            (
                SATA,
                first,
                json!({"id": 230, "name": "Media_Wearout_Indicator", "value": 1}),
                "sound",
            ),
            (
                NVME,
                log,
                json!({"critical_warning": 6}),
                "failing: its reliability is degraded",
            ),
            (
                NVME,
                log,
                json!({"percentage_used": 90}),
                "worn: it has used 90 %",
            ),
            (
                NVME,
                log,
                json!({"percentage_used": 89, "critical_warning": "strange"}),
                "sound",
            ),
            (
                sas,
                "/smart_status",
                predicted,
                "failing: FAILURE PREDICTION?THRESHOLD",
            ),
            (
                sas,
                "/scsi_grown_defect_list",
                json!(500),
                "worn: it has remapped",
            ),
            (
                sas,
                "/scsi_percentage_used_endurance_indicator",
                json!(120),
                "worn: it has used 120 %",
            ),
        ] {
            let found = verdict(report, pointer, value);
            assert!(found.starts_with(expected), "{expected}: {found}");
        }
    }

    #[test]
    fn a_hot_disk_is_not_failing() {
        let hot = br#"{"smartctl": {"exit_status": 8}, "smart_status": {"passed": false},
            "nvme_smart_health_information_log": {"critical_warning": 2}}"#;
        assert_eq!(
            parse(hot),
            Ok(Some(Smart {
                has_temperature_warning: true,
                ..Smart::default()
            }))
        );
    }

    #[test]
    fn a_failed_command_differs_from_a_sleeping_disk() {
        let exited = |status: u8| {
            let report = json!({"smartctl": {"exit_status": status, "messages": [{"string": "no verdict"}]}});
            parse(report.to_string().as_bytes())
        };
        assert_eq!(
            [exited(0), exited(2), exited(4)],
            [Ok(None), Err(Unread::Unanswered), Err(Unread::Unanswered)]
        );
    }

    #[test]
    fn strange_output_is_no_verdict() {
        let strange_verdict = r#"{"smartctl": {}, "smart_status": {"passed": "no"}}"#;
        for output in [
            "",
            "UNRECOGNIZED OPTION: json",
            "[]",
            "{}",
            &SATA[..SATA.len() / 2],
            strange_verdict,
        ] {
            assert_eq!(parse(output.as_bytes()), Err(Unread::Invalid), "{output}");
        }
    }

    #[tokio::test]
    async fn an_absent_endless_or_hung_program_ends_the_reading() {
        let mut reader = Reader::default();
        assert_eq!(
            reader
                .run(Command::new("/nonexistent/smartctl"), TIMEOUT)
                .await,
            Ok(None)
        );
        assert_eq!(
            reader.run(Command::new("yes"), TIMEOUT).await,
            Err(Unread::Invalid)
        );
        let mut hung = Command::new("sleep");
        hung.arg("600");
        assert_eq!(
            reader.run(hung, Duration::from_millis(50)).await,
            Err(Unread::Slow)
        );
    }
}
