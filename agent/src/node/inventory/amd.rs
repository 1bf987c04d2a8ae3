//! Finds AMD GPUs in the topology of the kernel's KFD driver, without any ROCm library. Runs in the
//! NVML helper process, because reading the files of a hung GPU can block.
//!
//! A node offers the GPUs of one vendor, and NVIDIA's come first. The integrated graphics of a CPU
//! are never offered.

use std::fs;
use std::path::{Path, PathBuf};

use super::card::{AmdDevice, Kind};
use super::gpus::{Answer, FoundGpu, GpuLoad, Links, WithheldGpu};
use super::kernel::{self, PCI_DEVICES};
use crate::os::device_filter::{self, DeviceRange};

/// The compute interface, which all GPUs share. The kernel shows a process only the GPUs whose
/// render nodes it may open.
pub(super) const KFD: &str = "/dev/kfd";
/// Has the render nodes.
pub(super) const DRI: &str = "/dev/dri";
const DRM_MAJOR: u32 = 226;
const NODES: &str = "/sys/class/kfd/kfd/topology/nodes";
/// Lines such as `744C,<tab>C8,<tab>AMD Radeon RX 7900 XTX`: device ID, revision and name.
const NAMES: [&str; 2] = [
    "/opt/amdgpu/share/libdrm/amdgpu.ids",
    "/usr/share/libdrm/amdgpu.ids",
];
/// Values of `gfx_target_version` that only integrated graphics have.
const INTEGRATED_TARGETS: [u64; 14] = [
    70000, 80001, 90002, 90009, 90012, 100_303, 100_305, 100_306, 100_307, 110_003, 110_500,
    110_501, 110_502, 110_503,
];
/// The Instinct MI300 family, in which the MI300A shares its memory with CPUs and is a compute GPU
/// nevertheless.
const INSTINCT_TARGETS: std::ops::Range<u64> = 90400..90600;
/// A GPU with no more memory is integrated, or only good for a display.
const DISPLAY_MEMORY_MAX: u64 = 2 << 30;

impl AmdDevice {
    pub(super) fn path(&self) -> String {
        format!("{DRI}/renderD{}", self.render_minor)
    }
}

/// The rules that deny all DRM devices except the render nodes of `own`, and `/dev/kfd` too if
/// there is none.
pub(super) fn ranges(offered: &[FoundGpu], own: &[&AmdDevice]) -> Vec<DeviceRange> {
    let minors = offered.iter().filter_map(|gpu| match &gpu.kind {
        Kind::Amd(device) => Some(device.render_minor),
        Kind::Nvidia | Kind::Mig(_) => None,
    });
    let Some(highest) = minors.max() else {
        return Vec::new();
    };
    let drm = DeviceRange {
        major: DRM_MAJOR,
        first: 0,
        last: highest.max(255),
        allowed: own.iter().map(|it| it.render_minor).collect(),
    };
    let kfd = device_filter::numbers(Path::new(KFD)).filter(|_| own.is_empty());
    let kfd = kfd.map(|(major, minor)| DeviceRange {
        major,
        first: minor,
        last: minor,
        allowed: Vec::new(),
    });
    [drm].into_iter().chain(kfd).collect()
}

/// Adds the host's AMD GPUs to the answer of NVIDIA's driver, unless the host has NVIDIA GPUs.
pub(super) fn add_to(answer: &mut Answer) {
    add_from(Path::new("/"), answer);
}

fn add_from(root: &Path, answer: &mut Answer) {
    if !(answer.gpus.is_empty() && answer.withheld.is_empty() && answer.fault.is_empty()) {
        return;
    }
    let nodes = Node::all(root);
    let compute = (0..).zip(&nodes).filter(|(_, node)| !node.is_integrated());
    for (index, (ordinal, node)) in (0..).zip(compute) {
        let device = AmdDevice {
            render_minor: node.small("drm_render_minor"),
            ordinal,
        };
        let mut paths = [KFD.to_owned(), device.path()].into_iter();
        let missing = paths.find(|path| !below(root, path).exists());
        let gpu = FoundGpu {
            index,
            number: Some(index),
            minor: Some(device.render_minor),
            uuid: node.uuid(&nodes),
            model: node.model(root),
            memory_bytes: node.memory_bytes(),
            address: node.address.clone(),
            links: Links {
                numa_node: kernel::numa_node(&node.device, ""),
                ..Links::default()
            },
            kind: Kind::Amd(device),
            ..FoundGpu::default()
        };
        if let Some(path) = missing {
            answer.withheld.push(WithheldGpu {
                index: Some(index),
                uuid: gpu.uuid,
                model: gpu.model,
                address: gpu.address,
                reason: format!("{path} does not exist; check the amdgpu driver and udev"),
                ..WithheldGpu::default()
            });
        } else {
            answer.loads.extend(node.load(&gpu.uuid));
            answer.gpus.push(gpu);
        }
    }
}

fn below(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

fn read(file: &Path) -> String {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.trim().to_owned()
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// A value of a `properties` file; 0 if it is missing.
fn property(properties: &str, name: &str) -> u64 {
    let mut values =
        (properties.lines()).filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    values
        .next()
        .and_then(|it| it.trim().parse().ok())
        .unwrap_or(0)
}

/// A GPU of the KFD topology. Each compute partition of a card is one.
struct Node {
    directory: PathBuf,
    properties: String,
    address: String,
    /// The directory of its PCI device.
    device: PathBuf,
}

impl Node {
    /// In the order in which ROCm counts them.
    fn all(root: &Path) -> Vec<Self> {
        let numbered = entries(&below(root, NODES))
            .filter_map(|path| Some((path.file_name()?.to_str()?.parse::<u32>().ok()?, path)));
        let mut numbered: Vec<(u32, PathBuf)> = numbered.collect();
        numbered.sort();
        let node = |(_, directory): (u32, PathBuf)| {
            let properties = read(&directory.join("properties"));
            // A CPU has no render node.
            let render = property(&properties, "drm_render_minor");
            if !(1..4096).contains(&render) {
                return None;
            }
            let [domain, location] = ["domain", "location_id"].map(|it| property(&properties, it));
            let address = format!(
                "{domain:04x}:{:02x}:{:02x}",
                location >> 8,
                location >> 3 & 31
            );
            let mut device = below(root, PCI_DEVICES).join(format!("{address}.0"));
            if !device.exists() {
                device = root.join(format!("sys/class/drm/renderD{render}/device"));
            }
            Some(Self {
                directory,
                properties,
                address,
                device,
            })
        };
        numbered.into_iter().filter_map(node).collect()
    }

    fn property(&self, name: &str) -> u64 {
        property(&self.properties, name)
    }

    fn small(&self, name: &str) -> u32 {
        u32::try_from(self.property(name)).unwrap_or(0)
    }

    fn number(&self, file: &str) -> Option<u64> {
        read(&self.device.join(file)).parse().ok()
    }

    fn sensor(&self, file: &str) -> Option<PathBuf> {
        let mut files = entries(&self.device.join("hwmon")).map(|it| it.join(file));
        files.find(|it| it.exists())
    }

    /// The kernel has no single flag for it. Only integrated graphics have a sensor for the
    /// northbridge voltage.
    fn is_integrated(&self) -> bool {
        let target = self.property("gfx_target_version");
        let dedicated = self.number("mem_info_vram_total");
        let dedicated = dedicated.unwrap_or_else(|| self.memory_bytes());
        !INSTINCT_TARGETS.contains(&target)
            && (INTEGRATED_TARGETS.contains(&target)
                || self.property("cpu_cores_count") > 0
                || self.sensor("in1_input").is_some()
                || dedicated <= DISPLAY_MEMORY_MAX)
    }

    fn memory_bytes(&self) -> u64 {
        let banks = entries(&self.directory.join("mem_banks"));
        let sizes = banks.map(|bank| property(&read(&bank.join("properties")), "size_in_bytes"));
        match sizes.fold(0, u64::saturating_add) {
            0 => self.number("mem_info_vram_total").unwrap_or(0),
            bytes => bytes,
        }
    }

    /// As `rocminfo` prints it, if the card has a serial number. Partitions may share their card's.
    fn uuid(&self, all: &[Self]) -> String {
        let base = |node: &Self| match node.property("unique_id") {
            0 => format!("AMD-{}", node.address),
            serial => format!("GPU-{serial:016x}"),
        };
        let own = base(self);
        let earlier = all.iter().take_while(|it| it.directory != self.directory);
        match earlier.filter(|it| base(it) == own).count() {
            0 => own,
            partition => format!("{own}-{partition}"),
        }
    }

    fn model(&self, root: &Path) -> String {
        let id = self.property("device_id");
        let revision = read(&self.device.join("revision"));
        let revision = u64::from_str_radix(revision.trim_start_matches("0x"), 16).ok();
        let listed = |file: &&str| {
            read(&below(root, file)).lines().find_map(|line| {
                let mut fields = line.splitn(3, ',').map(str::trim);
                let mut number = || u64::from_str_radix(fields.next()?, 16).ok();
                let is_this = number()? == id && number() == revision;
                fields.next().filter(|_| is_this).map(str::to_owned)
            })
        };
        let product = read(&self.device.join("product_name"));
        let name = Some(product).filter(|it| !it.is_empty());
        match name.or_else(|| NAMES.iter().find_map(listed)) {
            Some(name) if name.starts_with("AMD") => name,
            Some(name) => format!("AMD {name}"),
            None => {
                let target = self.property("gfx_target_version");
                let (major, minor, step) = (target / 10_000, target / 100 % 100, target % 100);
                format!("AMD gfx{major}{minor:x}{step:x} (device {id:04x})")
            }
        }
    }

    fn load(&self, uuid: &str) -> Option<GpuLoad> {
        // The edge sensor, or the junction's where there is none.
        let mut sensors = ["temp1_input", "temp2_input"].into_iter();
        let millidegrees = sensors.find_map(|it| read(&self.sensor(it)?).parse::<u32>().ok());
        Some(GpuLoad {
            uuid: uuid.to_owned(),
            busy_percent: u32::try_from(self.number("gpu_busy_percent")?.min(100)).ok()?,
            memory_busy_percent: u32::try_from(
                self.number("mem_busy_percent").unwrap_or(0).min(100),
            )
            .ok()?,
            memory_bytes: self.number("mem_info_vram_used").unwrap_or(0),
            temperature: millidegrees.map(|it| it / 1000),
            processes: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        /// A host with one CPU.
        fn new() -> Self {
            let host = Self(tempfile::tempdir().unwrap());
            host.write(KFD, "");
            let cpu = "cpu_cores_count 16\ndrm_render_minor 0\n";
            host.write(&format!("{NODES}/0/properties"), cpu);
            host
        }

        fn write(&self, path: &str, text: &str) {
            let path = below(self.0.path(), path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        /// Node N is on bus N, and has the render node 127 + N.
        fn gpu(&self, node: u32, properties: &str, bytes: u64, files: &[(&str, &str)]) {
            let (render, location) = (127 + node, node << 8);
            let common = format!("drm_render_minor {render}\nlocation_id {location}\ndomain 0");
            let directory = format!("{NODES}/{node}");
            self.write(
                &format!("{directory}/properties"),
                &format!("{properties}\n{common}\n"),
            );
            let bank = format!("heap_type 1\nsize_in_bytes {bytes}\n");
            self.write(&format!("{directory}/mem_banks/0/properties"), &bank);
            self.write(&format!("{DRI}/renderD{render}"), "");
            for (name, text) in files {
                self.write(&format!("{PCI_DEVICES}/0000:{node:02x}:00.0/{name}"), text);
            }
        }

        fn answer(&self, mut nvidia: Answer) -> Answer {
            add_from(self.0.path(), &mut nvidia);
            nvidia
        }
    }

    #[test]
    fn gpus_are_described_in_the_order_of_rocm() {
        let host = Sysfs::new();
        host.gpu(1, "gfx_target_version 100306", GIB / 2, &[]);
        let files = [
            ("product_name", "AMD Instinct MI300X OAM\n"),
            ("numa_node", "1\n"),
            ("gpu_busy_percent", "97\n"),
            ("mem_info_vram_used", "1024\n"),
            ("hwmon/hwmon4/temp2_input", "61000\n"),
        ];
        host.gpu(
            2,
            "gfx_target_version 90402\nunique_id 255",
            192 * GIB,
            &files,
        );
        host.gpu(10, "device_id 29772", 24 * GIB, &[("revision", "0xc8\n")]);
        host.gpu(
            11,
            "gfx_target_version 90010\nunique_id 255\ndevice_id 29711",
            64 * GIB,
            &[],
        );
        host.write(
            NAMES[1],
            "1.0.0\n744C,\tCC,\tOther\n744C,\tC8,\tAMD Radeon RX 7900 XTX\n",
        );
        let answer = host.answer(Answer::default());
        let line = |it: &FoundGpu| format!("{} {} {} {}", it.index, it.address, it.uuid, it.model);
        assert_eq!(
            answer.gpus.iter().map(line).collect::<Vec<_>>(),
            [
                "0 0000:02:00 GPU-00000000000000ff AMD Instinct MI300X OAM",
                "1 0000:0a:00 AMD-0000:0a:00 AMD Radeon RX 7900 XTX",
                "2 0000:0b:00 GPU-00000000000000ff-1 AMD gfx90a (device 740f)"
            ]
        );
        let first = &answer.gpus[0];
        assert_eq!(
            (first.memory_bytes, first.links.numa_node),
            (192 * GIB, Some(1))
        );
        let device = AmdDevice {
            render_minor: 129,
            ordinal: 1,
        };
        assert_eq!(first.kind, Kind::Amd(device));
        let [load] = &answer.loads[..] else {
            panic!("{:?}", answer.loads)
        };
        assert_eq!(
            (load.busy_percent, load.memory_bytes, load.temperature),
            (97, 1024, Some(61))
        );
    }

    #[test]
    fn integrated_graphics_are_neither_offered_nor_reported() {
        let host = Sysfs::new();
        host.gpu(1, "gfx_target_version 110501", 96 * GIB, &[]);
        host.gpu(
            2,
            "gfx_target_version 130000",
            16 * GIB,
            &[("hwmon/hwmon0/in1_input", "900")],
        );
        host.gpu(3, "", 64 * GIB, &[("mem_info_vram_total", "536870912")]);
        host.gpu(4, "cpu_cores_count 4", 8 * GIB, &[]);
        assert_eq!(host.answer(Answer::default()), Answer::default());
        host.gpu(
            5,
            "gfx_target_version 90402",
            128 * GIB,
            &[("mem_info_vram_total", "0")],
        );
        assert_eq!(host.answer(Answer::default()).gpus.len(), 1, "an MI300A");
    }

    #[test]
    fn a_host_with_nvidia_gpus_offers_only_those() {
        let host = Sysfs::new();
        host.gpu(1, "", 24 * GIB, &[]);
        let nvidia = Answer {
            gpus: vec![FoundGpu::default()],
            ..Answer::default()
        };
        for nvidia in [nvidia, Answer::fault("not loaded")] {
            assert_eq!(host.answer(nvidia.clone()), nvidia);
        }
    }

    #[test]
    fn a_gpu_without_its_render_node_is_withheld() {
        let host = Sysfs::new();
        host.gpu(1, "", 24 * GIB, &[]);
        fs::remove_file(host.0.path().join("dev/dri/renderD128")).unwrap();
        let answer = host.answer(Answer::default());
        assert_eq!(answer.gpus, []);
        assert!(
            answer.withheld[0]
                .reason
                .starts_with("/dev/dri/renderD128 does not")
        );
    }
}
