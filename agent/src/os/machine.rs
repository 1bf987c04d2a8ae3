//! The CPUs, memory and operating system of the host, or of its part in a Slurm allocation.

use std::sync::LazyLock;

use sysinfo::{CpuRefreshKind, MemoryRefreshKind, RefreshKind, System};

/// What sysinfo says of the host.
pub(crate) struct Machine {
    pub(crate) cpus: u32,
    pub(crate) memory_bytes: u64,
    pub(crate) os: String,
    pub(crate) kernel: String,
}

/// Reads only what is wanted: a full refresh would walk every process of the host.
pub(crate) fn machine() -> Machine {
    let wanted = RefreshKind::nothing()
        .with_cpu(CpuRefreshKind::nothing())
        .with_memory(MemoryRefreshKind::nothing().with_ram());
    // It fails only on systems other than Linux.
    let (cpus, memory_bytes) = System::new_with_specifics(wanted)
        .map(|system| (system.cpus().len(), system.total_memory()))
        .unwrap_or_default();
    let cpus = u32::try_from(cpus.max(1)).unwrap_or(u32::MAX);
    let allocated = crate::os::allocation::current();
    let memory_mib = allocated.map(|part| part.memory_mib).filter(|mib| *mib > 0);
    Machine {
        cpus: allocated.map_or(cpus, |part| part.cpus),
        memory_bytes: memory_mib.map_or(memory_bytes, |mib| mib.saturating_mul(1 << 20)),
        os: System::long_os_version().unwrap_or_else(|_| "Linux".to_owned()),
        kernel: System::kernel_version().unwrap_or_default(),
    }
}

/// Memory of the host. It is read once, because each task asks for it.
#[must_use]
pub fn memory_bytes() -> u64 {
    static BYTES: LazyLock<u64> = LazyLock::new(|| machine().memory_bytes);
    *BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_is_described() {
        let machine = machine();
        let info = std::fs::read_to_string("/proc/meminfo").unwrap();
        let total = info.lines().next().unwrap().split_whitespace().nth(1);
        let total_kib: u64 = total.unwrap().parse().unwrap();
        assert_eq!(machine.memory_bytes, total_kib * 1024);
        let stat = std::fs::read_to_string("/proc/stat").unwrap();
        let of_one = |line: &&str| {
            line.strip_prefix("cpu")
                .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
        };
        let cpus = stat.lines().filter(of_one).count();
        assert_eq!(usize::try_from(machine.cpus).unwrap(), cpus);
        let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        assert_eq!(machine.kernel, kernel.trim());
        assert!(machine.os.starts_with("Linux"), "{}", machine.os);
    }
}
