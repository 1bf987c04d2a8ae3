//! The names by which the setting `exclude_gpus` refers to GPUs.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, de};

/// One GPU of the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GpuName {
    /// Its index on the node.
    Index(u32),
    /// Its UUID.
    Uuid(String),
    /// Its PCI address without the function, as the kernel writes it.
    Address(String),
}

impl GpuName {
    /// Whether it names this GPU.
    #[must_use]
    pub fn matches(&self, index: u32, uuid: &str, address: &str) -> bool {
        match self {
            Self::Index(own) => *own == index,
            Self::Uuid(own) => own.eq_ignore_ascii_case(uuid),
            Self::Address(own) => own == address,
        }
    }
}

impl fmt::Display for GpuName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Index(index) => write!(f, "{index}"),
            Self::Uuid(text) | Self::Address(text) => f.write_str(text),
        }
    }
}

/// `lspci` may omit the domain, and `nvidia-smi` writes it with eight digits.
fn address(text: &str) -> Option<String> {
    let parts = text.strip_suffix(".0").unwrap_or(text).split(':');
    let parts = parts.map(|part| u32::from_str_radix(part, 16).ok());
    let (domain, bus, device) = match parts.collect::<Option<Vec<u32>>>()?[..] {
        [bus, device] => (0, bus, device),
        [domain, bus, device] => (domain, bus, device),
        _ => return None,
    };
    Some(format!("{domain:04x}:{bus:02x}:{device:02x}"))
}

impl FromStr for GpuName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let uuid = || {
            let (prefix, rest) = text.split_once('-')?;
            let is_known = ["GPU", "AMD"]
                .iter()
                .any(|it| it.eq_ignore_ascii_case(prefix));
            (is_known && !rest.is_empty()).then(|| Self::Uuid(text.to_owned()))
        };
        let index = text.parse().ok().map(Self::Index);
        let name = index
            .or_else(uuid)
            .or_else(|| address(text).map(Self::Address));
        name.ok_or_else(|| {
            format!(
                "{text:?} names no GPU; give an index such as 3, a UUID that starts with GPU-, or a PCI address such as 0000:3b:00.0"
            )
        })
    }
}

impl<'de> Deserialize<'de> for GpuName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "a GPU's index, UUID or PCI address")]
        enum Written {
            Number(u32),
            Text(String),
        }
        match Written::deserialize(deserializer)? {
            Written::Number(index) => Ok(Self::Index(index)),
            Written::Text(text) => text.parse().map_err(de::Error::custom),
        }
    }
}
