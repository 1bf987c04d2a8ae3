//! A daemon's own resource usage, under the metric names that the standard Prometheus clients use.

use std::fs;

use crate::daemon::prometheus::Page;
use crate::proc;

/// `USER_HZ`: `/proc` reports times in hundredths of a second, whatever the kernel's tick rate.
const TICKS: f64 = 100.0;

/// Writes this process's CPU time, memory, open files and start time. Unavailable values are
/// omitted.
pub fn write_process(page: &mut Page) {
    let number = |file, name| proc::number(&proc::text(file).ok()?, name);
    let stat = proc::stat("self");
    if let Some(stat) = &stat {
        page.counter(
            "process_cpu_seconds_total",
            "CPU time that the daemon has used.",
        )
        .is((stat.utime + stat.stime) as f64 / TICKS);
    }
    if let Some(memory) = number("self/status", "VmRSS:") {
        page.gauge(
            "process_resident_memory_bytes",
            "Resident memory of the daemon.",
        )
        .is(memory * 1024);
    }
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        page.gauge(
            "process_open_fds",
            "Files and connections that the daemon has open.",
        )
        .is(open.count());
    }
    if let Some(most) = number("self/limits", "Max open files") {
        page.gauge(
            "process_max_fds",
            "Maximum number of files and connections that the daemon can open.",
        )
        .is(most);
    }
    if let (Some(boot), Some(stat)) = (number("stat", "btime "), stat) {
        page.gauge(
            "process_start_time_seconds",
            "When the daemon started, in seconds since 1970.",
        )
        .is(boot as f64 + stat.starttime as f64 / TICKS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_reports_its_resource_usage() {
        let mut page = Page::default();
        write_process(&mut page);
        let text = page.into_text();
        let value = |name: &str| -> f64 {
            let mut lines = text.lines();
            let line = lines.find_map(|line| line.strip_prefix(&format!("{name} ")));
            line.unwrap().parse().unwrap()
        };
        assert!(value("process_resident_memory_bytes") > 1e6, "{text}");
        assert!(
            value("process_open_fds") <= value("process_max_fds"),
            "{text}"
        );
        assert!(value("process_start_time_seconds") > 1.6e9, "{text}");
        assert!(value("process_cpu_seconds_total") >= 0.0, "{text}");
    }
}
