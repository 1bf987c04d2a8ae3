//! Reads the NVIDIA driver's reports from the kernel log: Xid and SXid errors, and GPUs that fell
//! off the bus.
//!
//! Only messages from the kernel itself count, because a program can forge any other.
//! [`super::xid`] says what they mean.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

pub use super::xid::Culprit;
use super::xid::{self, Class, OFF_THE_BUS, RECOVERY_ACTION};
use crate::os::clock;

/// The log, a record for each read. Only root may see it on most hosts.
pub(super) const KERNEL_LOG: &str = "/dev/kmsg";
/// Longest record.
const RECORD_MAX: usize = 8_192;
/// Reports that are kept.
const REPORTS_MAX: usize = 256;

/// One Xid or SXid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// PCI address of the GPU or the switch, such as `0000:3b:00`.
    pub address: String,
    /// Its number.
    pub xid: u32,
    /// When, by the clock of [`clock::boottime_ns`].
    pub time_ns: u64,
    /// Whether it is an SXid, which concerns all GPUs of the host.
    pub of_switch: bool,
    /// Whether its text says that it is not fatal.
    pub is_harmless: bool,
}

impl Report {
    /// What follows from it, and what it means; `None`: nothing.
    pub(super) fn class(&self) -> Option<(Class, &'static str)> {
        if self.of_switch {
            xid::of_switch(self.xid, self.is_harmless)
        } else {
            xid::of_gpu(self.xid, self.is_harmless)
        }
    }

    /// Whose fault it is, and what it means; `None`: unknown.
    #[must_use]
    pub fn meaning(&self) -> Option<(Culprit, &'static str)> {
        self.class().map(|(class, meaning)| match class {
            Class::Hint => (Culprit::Program, meaning),
            Class::Fault | Class::Reset => (Culprit::Gpu, meaning),
        })
    }

    /// `Xid 79` or `SXid 20034`.
    #[must_use]
    pub fn name(&self) -> String {
        let prefix = if self.of_switch { "S" } else { "" };
        format!("{prefix}Xid {}", self.xid)
    }

    /// Whether it concerns the GPU at this address.
    pub(super) fn concerns(&self, address: &str) -> bool {
        self.of_switch || self.address == address
    }
}

/// The log, as far as it was read.
#[derive(Debug)]
pub(super) struct KernelLog {
    file: Option<File>,
    read_ns: u64,
    reports: VecDeque<Report>,
}

impl KernelLog {
    /// Starts at the oldest record. An unreadable log is empty.
    pub(super) fn open(path: &Path) -> KernelLog {
        let mut options = File::options();
        let file = options.read(true).custom_flags(libc::O_NONBLOCK).open(path);
        KernelLog {
            file: file.ok(),
            read_ns: 0,
            reports: VecDeque::new(),
        }
    }

    /// Reads new records without blocking, and returns all reports.
    pub(super) fn reports(&mut self) -> &VecDeque<Report> {
        let now = clock::boottime_ns();
        let mut record = [0; RECORD_MAX];
        while let Some(file) = &mut self.file {
            match file.read(&mut record) {
                Ok(0) => break,
                Ok(length) => {
                    let text = String::from_utf8_lossy(&record[..length]).into_owned();
                    let found = text.lines().filter_map(report);
                    let found = found.filter(|report| report.class().is_some());
                    // The kernel's clock goes a little wrong over months.
                    let found = found.map(|report| Report {
                        time_ns: report.time_ns.clamp(self.read_ns, now),
                        ..report
                    });
                    self.reports.extend(found);
                }
                // Older records were overwritten; the next read continues after them.
                Err(error) if error.raw_os_error() == Some(libc::EPIPE) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
        self.read_ns = now;
        let surplus = self.reports.len().saturating_sub(REPORTS_MAX);
        // Programs can cause any number of hints, which must not displace the faults.
        let mut hints = 0;
        self.reports.retain(|report| {
            let is_hint = matches!(report.class(), Some((Class::Hint, _)));
            hints += usize::from(is_hint);
            !is_hint || hints > surplus
        });
        let surplus = self.reports.len().saturating_sub(REPORTS_MAX);
        self.reports.drain(..surplus);
        &self.reports
    }
}

/// What a record such as `4,1234,98765432,-;NVRM: Xid (PCI:0000:3b:00): 79, pid=7, GPU has fallen
/// off the bus.` reports.
fn report(record: &str) -> Option<Report> {
    let (head, message) = record.split_once(';')?;
    let mut head = head.split(',').map(|number| number.parse::<u64>().ok());
    let priority = head.next()??;
    let time_us = head.nth(1)??;
    // Above are the facilities of programs.
    let (driver, message) = message.split_once(": ").filter(|_| priority < 8)?;
    let of_switch = driver.starts_with("nvidia-nvswitch");
    let prefix = match driver {
        "NVRM" => "Xid (",
        _ if of_switch => "SXid (",
        _ => return None,
    };
    let (address, xid) = match message.strip_prefix(prefix) {
        Some(rest) => {
            let (address, rest) = rest.split_once("): ")?;
            let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
            (address, digits.parse().ok()?)
        }
        None if !of_switch && message.contains("fallen off the bus") => {
            let mut words = message.split([' ', '(', ')']);
            (words.find(|word| is_address(word))?, OFF_THE_BUS)
        }
        None => return None,
    };
    let is_harmless = match xid {
        // An error has further lines with its number, which state no severity.
        _ if of_switch => !message.contains(", Fatal"),
        // Action 5 concerns the IMEX domain, not the GPU.
        RECOVERY_ACTION => message.contains(" to 0x0 ") || message.contains(" to 0x5 "),
        _ => message.contains(" Nonfatal "),
    };
    // A part of a split GPU has a name of its own behind.
    let address = address.split(' ').next()?.trim_start_matches("PCI:");
    is_address(address).then(|| Report {
        // Without the function of the device.
        address: address
            .split('.')
            .next()
            .unwrap_or_default()
            .to_ascii_lowercase(),
        xid,
        time_ns: time_us.saturating_mul(1_000),
        of_switch,
        is_harmless,
    })
}

/// `0000:3b:00`, with or without `.0` behind and `PCI:` before it.
fn is_address(word: &str) -> bool {
    let word = word.trim_start_matches("PCI:");
    let word = word.split('.').next().unwrap_or_default();
    let parts: Vec<&str> = word.split(':').collect();
    let is_hex = |part: &&str| !part.is_empty() && part.chars().all(|c| c.is_ascii_hexdigit());
    parts.len() == 3 && parts.iter().all(is_hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(message: &str) -> Option<(String, u32)> {
        let report = report(&format!("4,1234,98765432,-;{message}"))?;
        assert_eq!(report.time_ns, 98_765_432_000);
        Some((report.address, report.xid))
    }

    #[test]
    fn the_drivers_words_name_gpu_and_error() {
        let of = |address: &str, xid| Some((address.to_owned(), xid));
        for (message, expected) in [
            (
                "NVRM: Xid (PCI:0000:3b:00): 94, pid=7, name=python, Contained: SM (0x1).",
                of("0000:3b:00", 94),
            ),
            (
                "NVRM: Xid (0000:01:00): 13, 0005 00000000",
                of("0000:01:00", 13),
            ),
            (
                "NVRM: GPU 0000:AF:00.0: GPU has fallen off the bus.",
                of("0000:af:00", 79),
            ),
            ("NVRM: GPU at PCI:0000:3b:00: GPU-0bd4", None),
            // Names of programs stand in other messages.
            ("NVRM: Xid (PCI:[12]: segfault at 0 ip 0 sp 0 error 4", None),
            ("python[12]: NVRM: Xid (PCI:0000:3b:00): 79, x", None),
        ] {
            assert_eq!(found(message), expected, "{message}");
        }
    }

    #[test]
    fn the_severity_that_a_line_states_decides_its_class() {
        let (gpu, switch) = (
            "NVRM: Xid (PCI:0000:3b:00):",
            "nvidia-nvswitch1: SXid (PCI:0000:06:00.0):",
        );
        let action = "154, GPU recovery action changed from";
        for (message, expected) in [
            (
                format!("{gpu} 149, NETIR_LINK_EVT Fatal XC0 i0 Link 00"),
                Some(Class::Reset),
            ),
            (format!("{gpu} 145, RLW_RX Nonfatal XC0 i0 Link 00"), None),
            (
                format!("{gpu} {action} 0x0 (None) to 0x1 (GPU Reset Required)"),
                Some(Class::Reset),
            ),
            (
                format!("{gpu} {action} 0x1 (GPU Reset Required) to 0x0 (None)"),
                None,
            ),
            (
                format!("{gpu} 109, pid=7, name=python, CTX SWITCH TIMEOUT"),
                Some(Class::Hint),
            ),
            (format!("{gpu} 63, Row Remapper"), None),
            (
                format!("{switch} 20034, Fatal, Link 30 LTSSM Fault Up"),
                Some(Class::Fault),
            ),
            (
                format!("{switch} 22003, Fatal, host priv error"),
                Some(Class::Reset),
            ),
            (
                format!("{switch} 12028, Non-fatal, Link 32 egress error"),
                None,
            ),
            (
                format!("{switch} 12028, Severity 0 Engine instance 32"),
                None,
            ),
        ] {
            let report = report(&format!("4,1,1,-;{message}")).unwrap();
            assert_eq!(report.class().map(|it| it.0), expected, "{message}");
        }
    }

    #[test]
    fn a_flood_of_hints_displaces_no_fault() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kmsg");
        let line = |xid| format!("4,2,6,-;NVRM: Xid (PCI:0000:3b:00): {xid}, x\n");
        std::fs::write(&path, line(119) + &line(13).repeat(2 * REPORTS_MAX)).unwrap();
        let mut log = KernelLog::open(&path);
        assert_eq!(
            (log.reports().len(), log.reports()[0].xid),
            (REPORTS_MAX, 119)
        );
    }

    #[test]
    fn what_a_program_wrote_into_the_log_does_not_count() {
        let message = "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus.";
        assert!(report(&format!("12,1,1,-;{message}")).is_none());
        assert!(report(&format!("3,1,1,-;{message}")).is_some());
        assert!(report(" SUBSYSTEM=pci").is_none());
    }

    #[test]
    fn new_records_are_read_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kmsg");
        std::fs::write(
            &path,
            "6,1,5,-;boot\n4,2,6,-;NVRM: Xid (PCI:0000:3b:00): 48, x\n",
        )
        .unwrap();
        let mut log = KernelLog::open(&path);
        assert_eq!(log.reports().len(), 1);
        assert_eq!(log.reports().len(), 1);
        assert_eq!(log.reports()[0].time_ns, 6_000);
        assert_eq!(log.reports()[0].meaning().unwrap().0, Culprit::Gpu);
        assert!(
            KernelLog::open(&directory.path().join("none"))
                .reports()
                .is_empty()
        );
    }
}
